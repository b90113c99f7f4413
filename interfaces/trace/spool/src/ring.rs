//! A ring with many writers and one reader. A writer takes no lock and allocates nothing, so it may
//! run in a signal handler.
//!
//! An event fills one slot of eight words, and its name fills further slots. The first word of an
//! event's slot is its position plus one, and is written last. That of a name's slot is 0.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::{Event, Operation};

/// The longest name.
pub const PATH_BYTES_MAX: usize = 4_096;
/// The size of a spool: about 16,000 events, or some milliseconds of the fastest program.
pub const LARGE_BYTES: usize = HEADER_BYTES + (1 << 20);
/// The size for a process that only reports the programs that it starts.
pub const SMALL_BYTES: usize = HEADER_BYTES + (16 << 10);

const HEADER_BYTES: usize = 8_192;
const SLOT_WORDS: usize = 8;
const NAME_BYTES_PER_SLOT: usize = 56;
/// The last byte is the version of the layout.
const MAGIC: u64 = u64::from_le_bytes(*b"bbspool1");

/// The words of the header. The writers' and the reader's are in different cache lines.
const MAGIC_AT: usize = 0;
const IDENTITY_AT: usize = 1;
const HEAD_AT: usize = 16;
const DROPPED_AT: usize = 17;
const TAIL_AT: usize = 32;
const STORED_AT: usize = 33;
const PROGRAM_AT: usize = 48;

/// The process that a spool belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Its id.
    pub pid: u32,
    /// Its parent's id.
    pub parent: u32,
    /// Its MPI rank.
    pub rank: Option<u32>,
    /// False if the icf file does not trace this program.
    pub is_traced: bool,
    /// True for the start of a program, and false for a forked child.
    pub is_exec: bool,
    /// By `CLOCK_MONOTONIC`.
    pub start_ns: u64,
}

/// A view of a mapped spool. The reader does not trust its contents.
#[derive(Clone, Copy)]
pub struct Ring<'a> {
    header: &'a [AtomicU64],
    slots: &'a [[AtomicU64; SLOT_WORDS]],
}

fn pack(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

#[expect(clippy::cast_possible_truncation, reason = "takes the halves of a word")]
const fn unpack(word: u64) -> (u32, u32) {
    (word as u32, (word >> 32) as u32)
}

fn store_text(words: &[AtomicU64], text: &[u8]) {
    for (word, part) in words.iter().zip(text.chunks(8)) {
        let mut bytes = [0; 8];
        bytes[..part.len()].copy_from_slice(part);
        word.store(u64::from_le_bytes(bytes), Relaxed);
    }
}

fn load_text(words: &[AtomicU64]) -> impl Iterator<Item = u8> {
    words.iter().flat_map(|word| word.load(Relaxed).to_le_bytes())
}

impl<'a> Ring<'a> {
    /// `None` unless `words` has the size of a spool.
    #[inline]
    pub fn new(words: &'a [AtomicU64]) -> Option<Self> {
        let (header, slots) = words.split_at_checked(HEADER_BYTES / 8)?;
        let is_spool = [LARGE_BYTES, SMALL_BYTES].contains(&size_of_val(words));
        is_spool.then_some(Self { header, slots: slots.as_chunks().0 })
    }

    /// Fills the header of a new spool.
    pub fn initialize(&self, identity: &Identity, program: &[u8]) {
        let program = &program[..program.len().min(PATH_BYTES_MAX)];
        let words = [
            pack(identity.pid, identity.parent),
            identity.rank.map_or(0, |rank| pack(rank, 1)),
            pack(identity.is_traced.into(), identity.is_exec.into()),
            identity.start_ns,
            program.len() as u64,
        ];
        self.header[IDENTITY_AT..].iter().zip(words).for_each(|(to, word)| to.store(word, Relaxed));
        store_text(&self.header[PROGRAM_AT..], program);
        self.header[MAGIC_AT].store(MAGIC, Release);
    }

    /// The process and the path of its program. `None` until the header is filled.
    pub fn identity(&self) -> Option<(Identity, Vec<u8>)> {
        if self.header[MAGIC_AT].load(Acquire) != MAGIC {
            return None;
        }
        let [ids, rank, flags, start_ns, len] =
            std::array::from_fn(|at| self.header[IDENTITY_AT + at].load(Relaxed));
        let ((pid, parent), (rank, has_rank), flags) = (unpack(ids), unpack(rank), unpack(flags));
        let (rank, is_traced, is_exec) =
            ((has_rank == 1).then_some(rank), flags.0 == 1, flags.1 == 1);
        let program = load_text(&self.header[PROGRAM_AT..]).take(unpack(len).0 as usize).collect();
        Some((Identity { pid, parent, rank, is_traced, is_exec, start_ns }, program))
    }

    /// The number of slots, which is a power of two.
    #[inline]
    pub const fn capacity(&self) -> u64 {
        self.slots.len() as u64
    }

    #[inline]
    fn slot(&self, position: u64) -> &[AtomicU64; SLOT_WORDS] {
        &self.slots[unpack(position & (self.capacity() - 1)).0 as usize]
    }

    /// Adds an event. Returns `None` if the ring is full, and true if the reader should be woken.
    #[inline]
    pub fn push(&self, event: &Event, name: &[u8]) -> Option<bool> {
        let name = &name[..name.len().min(PATH_BYTES_MAX)];
        let count = 1 + name.len().div_ceil(NAME_BYTES_PER_SLOT) as u64;
        let reserve = |head: u64| {
            (head + count <= self.header[TAIL_AT].load(Acquire) + self.capacity())
                .then_some(head + count)
        };
        let position = self.header[HEAD_AT].try_update(Relaxed, Relaxed, reserve).ok()?;
        for (part, at) in name.chunks(NAME_BYTES_PER_SLOT).zip(position + 1..) {
            self.slot(at)[0].store(0, Relaxed);
            store_text(&self.slot(at)[1..], part);
        }
        let words = [
            pack(event.operation as u32 | u32::from(event.errno) << 16, event.thread),
            pack(event.file, unpack(name.len() as u64).0),
            event.start_ns,
            event.duration_ns,
            event.offset,
            event.requested,
            event.bytes,
        ];
        let [mark, rest @ ..] = self.slot(position);
        rest.iter().zip(words).for_each(|(to, word)| to.store(word, Relaxed));
        mark.store(position + 1, Release);
        Some((position ^ (position + count)) >= self.capacity() / 4)
    }

    /// Passes each complete event and its name to `visit`, and frees their slots. With `skips`, it
    /// also passes over events whose writer has not finished, and counts them as dropped.
    pub fn drain(&self, skips: bool, mut visit: impl FnMut(&Event, &[u8])) {
        let (mut at, mut name, mut is_skipping) = (self.tail(), Vec::new(), false);
        let end = self.head().min(at.saturating_add(self.capacity()));
        while at < end {
            let [mark, rest @ ..] = self.slot(at);
            if mark.load(Acquire) != at + 1 {
                if !skips {
                    break;
                }
                if !std::mem::replace(&mut is_skipping, true) {
                    self.count_dropped();
                }
                at += 1;
                continue;
            }
            let [kind, file, start_ns, duration_ns, offset, requested, bytes] =
                rest.each_ref().map(|word| word.load(Relaxed));
            let ((kind, thread), (file, len)) = (unpack(kind), unpack(file));
            let len = (len as usize).min(PATH_BYTES_MAX);
            name.clear();
            for _ in 0..len.div_ceil(NAME_BYTES_PER_SLOT) {
                at = at.saturating_add(1);
                name.extend(load_text(&self.slot(at)[1..]));
            }
            (at, is_skipping) = (at.saturating_add(1), false);
            if let Some(operation) = Operation::from_number(kind & 0xffff) {
                let errno = (kind >> 16) as u16;
                let event = Event {
                    operation,
                    errno,
                    thread,
                    file,
                    start_ns,
                    duration_ns,
                    offset,
                    requested,
                    bytes,
                };
                visit(&event, &name[..len]);
            }
        }
        self.header[TAIL_AT].store(at, Release);
    }

    /// The position of the next event.
    pub fn head(&self) -> u64 {
        self.header[HEAD_AT].load(Acquire)
    }

    /// The position up to which the reader has come.
    pub fn tail(&self) -> u64 {
        self.header[TAIL_AT].load(Acquire)
    }

    /// Counts an event that was not added.
    pub fn count_dropped(&self) {
        self.header[DROPPED_AT].fetch_add(1, Relaxed);
    }

    /// The events that were dropped since the last call.
    pub fn take_dropped(&self) -> u64 {
        self.header[DROPPED_AT].swap(0, Relaxed)
    }

    /// Tells the process that all drained events are in the trace.
    pub fn mark_stored(&self) {
        self.header[STORED_AT].store(self.tail(), Release);
    }

    /// The position up to which the events are in the trace.
    pub fn stored(&self) -> u64 {
        self.header[STORED_AT].load(Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory() -> Vec<AtomicU64> {
        (0..SMALL_BYTES / 8).map(|_| AtomicU64::new(0)).collect()
    }

    fn name_of(offset: u64) -> Vec<u8> {
        (0..offset % 130).map(|at| (at + offset).to_le_bytes()[0]).collect()
    }

    #[test]
    fn events_of_concurrent_writers_arrive_whole_and_in_order() {
        let words = memory();
        let (ring, mut next) = (Ring::new(&words).unwrap(), [0; 3]);
        std::thread::scope(|scope| {
            for thread in 0..3 {
                scope.spawn(move || {
                    for offset in 0..2_000 {
                        let event = Event { thread, offset, errno: 2, ..Event::default() };
                        while ring.push(&event, &name_of(offset)).is_none() {
                            std::thread::yield_now();
                        }
                    }
                });
            }
            while next != [2_000; 3] {
                ring.drain(false, |event, name| {
                    let expected = &mut next[event.thread as usize];
                    assert_eq!(
                        (event.offset, event.errno, name),
                        (*expected, 2, &name_of(*expected)[..])
                    );
                    *expected += 1;
                });
                std::thread::yield_now();
            }
        });
    }

    #[test]
    fn unfinished_event_of_a_killed_writer_hides_no_later_one() {
        let words = memory();
        let (ring, mut seen) = (Ring::new(&words).unwrap(), Vec::new());
        words[HEAD_AT].store(3, Relaxed);
        ring.push(&Event::default(), b"later").unwrap();
        ring.drain(false, |_, name| seen.push(name.to_vec()));
        assert!(seen.is_empty());
        ring.drain(true, |_, name| seen.push(name.to_vec()));
        assert_eq!((seen, ring.take_dropped()), (vec![b"later".to_vec()], 1));
    }

    #[test]
    fn identity_appears_with_the_header() {
        let words = memory();
        let ring = Ring::new(&words).unwrap();
        assert_eq!(ring.identity(), None);
        let identity = Identity { pid: 7, rank: Some(0), is_exec: true, ..Identity::default() };
        ring.initialize(&identity, b"/bin/program");
        assert_eq!(ring.identity(), Some((identity, b"/bin/program".to_vec())));
    }
}
