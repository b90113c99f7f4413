//! One page: its buffer, and which of its bytes are known and dirty.

use std::ops::Range;

/// The alignment of buffers, which suits `O_DIRECT` on any device.
pub const ALIGNMENT: usize = 4_096;
/// A page with more separate dirty ranges is stored, so that a write stays cheap.
const RANGES_MAX: usize = 512;

pub struct Buffer {
    bytes: Vec<u8>,
    used: Range<usize>,
}

impl Buffer {
    pub fn new(len: usize) -> Self {
        let bytes = vec![0_u8; len + ALIGNMENT];
        let start = bytes.as_ptr().addr().next_multiple_of(ALIGNMENT) - bytes.as_ptr().addr();
        Self { bytes, used: start..start + len }
    }

    pub fn bytes(&mut self) -> &mut [u8] {
        &mut self.bytes[self.used.clone()]
    }
}

#[derive(Default)]
pub struct Page {
    /// `None` while the page is loaded or stored.
    pub buffer: Option<Buffer>,
    /// If the whole page is known: the length of its data. Zeros follow, which the buffer lacks.
    pub loaded: Option<usize>,
    /// Sorted, and not touching each other.
    pub dirty: Vec<Range<usize>>,
    /// The page's key in the order of use.
    pub used: u64,
}

impl Page {
    /// Copies the bytes at `start` into `out`. Returns false if they are not known, or are in flight.
    pub fn read(&mut self, start: usize, out: &mut [u8]) -> bool {
        let end = start + out.len();
        let written =
            || self.dirty.iter().find(|it| it.start <= start && end <= it.end).map(|it| it.end);
        let (Some(known), Some(buffer)) = (self.loaded.or_else(written), &mut self.buffer) else {
            return false;
        };
        let (data, zeros) = out.split_at_mut(known.clamp(start, end) - start);
        data.copy_from_slice(&buffer.bytes()[start..start + data.len()]);
        zeros.fill(0);
        true
    }

    /// Copies `data` to `start`. Returns false if the page is in flight, or must be stored first.
    pub fn write(&mut self, start: usize, data: &[u8]) -> bool {
        let Some(buffer) = self.buffer.as_mut().filter(|_| self.dirty.len() < RANGES_MAX) else {
            return false;
        };
        let (bytes, mut new) = (buffer.bytes(), start..start + data.len());
        if let Some(known) = &mut self.loaded {
            bytes[start.min(*known)..start].fill(0);
            *known = new.end.max(*known);
        }
        bytes[new.clone()].copy_from_slice(data);
        let first = self.dirty.partition_point(|it| it.end < new.start);
        let last = self.dirty.partition_point(|it| it.start <= new.end);
        if first < last {
            new = new.start.min(self.dirty[first].start)..new.end.max(self.dirty[last - 1].end);
        }
        if new.len() == bytes.len() {
            self.loaded = Some(new.end);
        }
        if first + 1 == last {
            self.dirty[first] = new;
        } else {
            self.dirty.splice(first..last, [new]);
        }
        true
    }
}
