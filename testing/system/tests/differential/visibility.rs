//! The consistency of one file: which client must see which change.

use std::collections::BTreeSet;
use std::ops::Range;

/// The whole file, and its size.
pub const ALL: Range<usize> = 0..usize::MAX;
/// Only changes of the size affect this range.
pub const SIZE: Range<usize> = usize::MAX - 1..usize::MAX;

/// An owner of buffered writes and cached data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    Mount(usize),
    /// A preloaded process, by a number that is never reused.
    Process(usize),
}

/// An open file description, as one client has it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct View {
    pub client: Client,
    pub description: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Write,
    Append,
    /// A write through a mapping, into the page cache of this mount.
    Store(usize),
    /// A truncate, which the client does not buffer.
    Resize,
}

#[derive(Clone)]
pub struct Change {
    pub author: View,
    pub kind: Kind,
    written: Range<usize>,
    /// The bytes whose read depends on the change. It has no end if the size changed.
    affected: Range<usize>,
    /// True once the servers must have the change.
    is_flushed: bool,
    /// The views of other clients that must show it.
    seen_by: BTreeSet<View>,
}

impl Change {
    pub fn is_seen_by(&self, view: View) -> bool {
        self.author.client == view.client || self.seen_by.contains(&view)
    }

    pub fn affects(&self, range: &Range<usize>) -> bool {
        overlap(&self.affected, range)
    }
}

fn overlap(one: &Range<usize>, other: &Range<usize>) -> bool {
    one.start < other.end && other.start < one.end
}

/// The changes of a file, in order.
#[derive(Clone, Default)]
pub struct History {
    pub size: usize,
    pub changes: Vec<Change>,
}

impl History {
    /// The changes that may still be buffered in a client other than `client`.
    fn buffered_elsewhere(&self, client: Client) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(move |c| !c.is_flushed && c.author.client != client)
    }

    pub fn is_flushed(&self) -> bool {
        self.changes.iter().all(|change| change.is_flushed)
    }

    pub fn is_flushed_by(&self, client: Client) -> bool {
        self.changes.iter().all(|change| change.is_flushed || change.author.client != client)
    }

    /// True if a new open by `client` must show everything.
    pub fn is_current_at_open(&self, client: Client) -> bool {
        self.buffered_elsewhere(client).next().is_none()
    }

    pub fn is_current(&self, view: View, range: &Range<usize>) -> bool {
        self.changes.iter().all(|change| !change.affects(range) || change.is_seen_by(view))
    }

    /// Like [`Self::is_current`], for a read or a seek through a view that may write. Claims show it
    /// all changes but those through a mapping.
    pub fn is_current_for_writer(&self, view: View, range: &Range<usize>) -> bool {
        let stores = self.changes.iter().filter(|change| matches!(change.kind, Kind::Store(_)));
        stores.filter(|store| store.affects(range)).all(|store| store.is_seen_by(view))
    }

    /// Records a change. Returns `None` if it races with a change that another client buffers. Claims
    /// order all changes but those through a mapping.
    pub fn record(&mut self, author: View, kind: Kind, written: Range<usize>) -> Option<()> {
        let races = |other: &Change| match (kind, other.kind) {
            (Kind::Store(_), _) if other.kind == kind => false,
            (Kind::Resize, Kind::Store(_)) => true,
            (Kind::Store(_), _) | (_, Kind::Store(_)) => overlap(&other.written, &written),
            _ => false,
        };
        if self.buffered_elsewhere(author.client).any(races) {
            return None;
        }
        let size = match kind {
            Kind::Resize => written.start,
            Kind::Store(_) => self.size,
            Kind::Write | Kind::Append => self.size.max(written.end),
        };
        let end = if size == self.size { written.end } else { usize::MAX };
        let (affected, is_flushed) = (written.start.min(self.size)..end, kind == Kind::Resize);
        let seen_by = BTreeSet::new();
        self.changes.push(Change { author, kind, written, affected, is_flushed, seen_by });
        self.size = size;
        Some(())
    }

    pub fn flush(&mut self, is_sent: impl Fn(&Change) -> bool) {
        self.changes.iter_mut().for_each(|change| change.is_flushed |= is_sent(change));
    }

    /// Requires `view` to show the flushed changes that `is_shown` selects.
    pub fn reveal(&mut self, view: View, is_shown: impl Fn(&Change) -> bool) {
        for change in self.changes.iter_mut().filter(|c| c.is_flushed && is_shown(c)) {
            change.seen_by.insert(view);
        }
    }
}
