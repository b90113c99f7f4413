//! The events of one process, on their way into a chunk.

use std::rc::Rc;

use bb_spool::{Event, Operation};
use rustc_hash::FxHashMap;

use crate::format::{CallsWriter, Chunk, Spells, ThreadWalks, Totals, Walk};

/// These keep a chunk well below the reader's limit, and a truncated trace loses little.
const EVENTS_MAX: u64 = 16 << 10;
const NAMES_MAX: usize = 2 << 10;
const NAME_BYTES_MAX: usize = 512 << 10;

/// An open file of the process.
struct Open {
    name: Rc<[u8]>,
    /// The serial number of a chunk, and the name's index in it.
    index: (u64, u32),
    walk: Walk,
}

pub struct Batch {
    detail: u32,
    open: FxHashMap<u32, Open>,
    serial: u64,
    indices: FxHashMap<Rc<[u8]>, u32>,
    names: Vec<Vec<u8>>,
    name_bytes: usize,
    calls: CallsWriter,
    totals: Vec<Totals>,
    spells: Spells,
    walks: ThreadWalks,
    pub events: u64,
}

impl Batch {
    pub fn new(detail: u32, spells: Spells) -> Self {
        let (open, indices, names, calls, totals) = Default::default();
        Self {
            detail,
            open,
            serial: 1,
            indices,
            names,
            name_bytes: 0,
            calls,
            totals,
            spells,
            walks: ThreadWalks::default(),
            events: 0,
        }
    }

    fn index(&mut self, name: &[u8]) -> u32 {
        let name = if self.detail == 0 { b"" } else { name };
        self.indices.get(name).copied().unwrap_or_else(|| {
            let index = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
            self.indices.insert(name.into(), index);
            self.names.push(name.to_vec());
            self.name_bytes += name.len();
            self.totals.extend((self.detail < 2).then(Totals::default));
            index
        })
    }

    pub fn forget(&mut self, file: u32) {
        self.open.remove(&file);
    }

    /// Adds an event of the spool. Returns false if the event with its file's name was lost.
    pub fn add(&mut self, event: &Event, name: &[u8]) -> bool {
        if event.file != 0 && !name.is_empty() {
            self.open.insert(
                event.file,
                Open { name: name.into(), index: (0, 0), walk: Walk::default() },
            );
        }
        let file = match self.open.get(&event.file) {
            Some(open) if open.index.0 == self.serial => open.index.1,
            Some(open) => self.index(&open.name.clone()),
            None if event.file == 0 => self.index(name),
            None => return false,
        };
        let (mut open, mut unused) = (self.open.get_mut(&event.file), Walk::default());
        if let Some(open) = &mut open {
            open.index = (self.serial, file);
        }
        match self.totals.get_mut(file as usize) {
            Some(totals) => {
                self.spells.add(event, open.as_ref().map_or(name, |open| &open.name));
                let walk = open.map_or(&mut unused, |open| &mut open.walk);
                self.walks.switch(event, walk);
                totals.add(event, walk);
            }
            None => self.calls.push(&Event { file, ..*event }),
        }
        if event.operation == Operation::Close {
            self.forget(event.file);
        }
        self.events += 1;
        true
    }

    pub fn is_full(&self) -> bool {
        self.detail == 2 && self.events >= EVENTS_MAX
            || self.spells.is_full()
            || self.names.len() >= NAMES_MAX
            || self.name_bytes >= NAME_BYTES_MAX
    }

    /// Takes the events, and starts the next chunk.
    pub fn take(&mut self) -> Chunk {
        use std::mem::take;
        (self.serial, self.name_bytes, self.events) = (self.serial + 1, 0, 0);
        self.indices.clear();
        self.walks = ThreadWalks::default();
        let calls = (self.detail == 2).then(|| take(&mut self.calls).finish());
        Chunk {
            names: take(&mut self.names),
            calls,
            totals: take(&mut self.totals),
            spells: self.spells.take(),
            ..Chunk::default()
        }
    }
}
