//! Reads a directory by numeric positions, as telldir(3) and `d_off` need.
//!
//! Servers list names in byte order and resume at a name. No number of 63 bits can preserve that
//! order, so each open directory numbers the names that it has seen. A position stands for the
//! name that is read next, and stays valid after that name or any other is removed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bb_proto::meta::DirEntry;

use super::entries::DirectoryCursor;
use crate::error::{Error, Result};

/// The position of the first name. "." and ".." precede it.
const FIRST: u64 = 2;
/// The position after the last entry. It fits the `off_t` of a 32-bit program. The names of a table
/// have at most 4 GiB and are distinct, so their positions stay below it.
const END: u64 = 0x7fff_ffff;
/// A rewind drops the table if it has grown by more names than this since the first rewind. A
/// program that polls a spool directory would otherwise collect names forever.
const GROWTH_MAX: usize = 100_000;
/// The most entries that one read returns. The kernel's buffer usually holds fewer.
const BATCH_ENTRIES: usize = 256;
/// The longest name on any Linux file system, in bytes.
const NAME_BYTES_MAX: usize = 1024;

/// Numbers names in the order of their first appearance. A name costs its length and 8 bytes.
#[derive(Debug, Default)]
struct Names {
    bytes: Vec<u8>,
    spans: Vec<Range<u32>>,
    /// The indexes of the names from the first one that appeared out of order. All earlier names
    /// are sorted, and need no index.
    unsorted: BTreeMap<Box<[u8]>, usize>,
}

impl Names {
    fn text(&self, span: &Range<u32>) -> &[u8] {
        &self.bytes[span.start as usize..span.end as usize]
    }

    fn at(&self, position: u64) -> Option<&[u8]> {
        let index = usize::try_from(position.checked_sub(FIRST)?).ok()?;
        self.spans.get(index).map(|span| self.text(span))
    }

    fn position_of(&mut self, name: &[u8]) -> Result<u64> {
        let count = self.spans.len();
        let sorted = &self.spans[..count - self.unsorted.len()];
        let found = sorted.binary_search_by(|span| self.text(span).cmp(name));
        if let Some(index) = found.ok().or_else(|| self.unsorted.get(name).copied()) {
            return Ok(FIRST + index as u64);
        }
        let end = u32::try_from(self.bytes.len() + name.len())
            .map_err(|_| Error::errno_of(libc::EOVERFLOW, "the listing has over 4 GiB of names"))?;
        if self.bytes.try_reserve(name.len()).and(self.spans.try_reserve(1)).is_err() {
            return Err(Error::errno_of(libc::ENOMEM, "no memory for the names of the listing"));
        }
        if found != Err(count) {
            self.unsorted.insert(name.into(), count);
        }
        self.bytes.extend_from_slice(name);
        self.spans.push(self.spans.last().map_or(0, |last| last.end)..end);
        Ok(FIRST + count as u64)
    }
}

/// The greatest name below `name`.
fn predecessor(name: &[u8]) -> Vec<u8> {
    let mut below = name.to_vec();
    if let Some(last @ 2..) = below.pop() {
        below.push(last - 1);
        below.resize(NAME_BYTES_MAX, u8::MAX);
    }
    below
}

/// The listing of one open directory. It sends no requests itself. A read calls [`Self::seek`],
/// then [`Self::add_page`] while [`Self::wanted_page`] returns a cursor, and then [`Self::entries`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DirectoryReader {
    names: Names,
    names_at_first_rewind: Option<usize>,
    position: u64,
    /// The fetched entries from `position` on, each with its own position.
    ahead: VecDeque<(u64, DirEntry)>,
    cursor: DirectoryCursor,
}

impl DirectoryReader {
    /// Moves to `position`, which is 0 for the start. Returns true if the listing starts afresh
    /// there. A position that this reader has not returned counts the entries from the start.
    pub fn seek(&mut self, position: u64) -> bool {
        self.position = position;
        if position == END {
            self.ahead.clear();
            return false;
        }
        if let Some(passed @ 1..) = self.ahead.iter().position(|(at, _)| *at == position) {
            self.ahead.drain(..passed);
            return false;
        }
        if let (0, count @ 1..) = (position, self.names.spans.len())
            && count - *self.names_at_first_rewind.get_or_insert(count) > GROWTH_MAX
        {
            *self = Self::default();
        }
        let dot = |name: &str| DirEntry { name: name.into(), inode: 0, kind: libc::DT_DIR.into() };
        self.ahead = (0..).zip([".", ".."].map(dot)).filter(|(at, _)| *at >= position).collect();
        self.cursor.restart(self.names.at(position).map(predecessor).unwrap_or_default());
        true
    }

    /// The cursor for [`crate::Client::read_directory`], if the read needs another page.
    pub fn wanted_page(&self) -> Option<DirectoryCursor> {
        // An entry can be returned only once its successor is known.
        let has_two_names = self.ahead.iter().filter(|(at, _)| *at >= FIRST).nth(1).is_some();
        let is_ready = has_two_names || self.position == END || self.cursor.is_done();
        (!is_ready).then(|| self.cursor.clone())
    }

    /// Adds a page, with the cursor as the request has left it.
    ///
    /// # Errors
    /// `ENOMEM`, or `EOVERFLOW` beyond 4 GiB of names.
    pub fn add_page(&mut self, entries: Vec<DirEntry>, cursor: DirectoryCursor) -> Result<()> {
        for entry in entries {
            let at = self.names.position_of(&entry.name).inspect_err(|_| self.ahead.clear())?;
            if self.position < FIRST || self.names.at(self.position).is_some() {
                self.ahead.push_back((at, entry));
            }
        }
        self.cursor = cursor;
        Ok(())
    }

    /// The next entries, each with the position that follows it. There are none at the end. The
    /// caller supplies the inode numbers of "." and "..".
    pub fn entries(&self) -> impl Iterator<Item = (&DirEntry, u64)> {
        let following = self.ahead.iter().skip(1).map(|(at, _)| *at);
        let following = following.chain(self.cursor.is_done().then_some(END));
        self.ahead.iter().map(|(_, entry)| entry).zip(following).take(BATCH_ENTRIES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_keeps_its_position_in_any_order_of_appearance() {
        let (mut names, mut model) = (Names::default(), BTreeMap::new());
        for number in (100..200).chain((0..2_000).map(|step| step * 37 % 500)) {
            let (name, next) = (number.to_string().into_bytes(), FIRST + model.len() as u64);
            let expected = *model.entry(number).or_insert(next);
            assert_eq!(names.position_of(&name).unwrap(), expected);
            assert_eq!(names.at(expected), Some(&name[..]));
        }
    }

    #[test]
    fn polling_a_changing_directory_takes_bounded_memory() {
        let mut reader = DirectoryReader::default();
        for round in 0..250 {
            reader.seek(0);
            let name = |number| format!("{round:03}{number:03}").into_bytes();
            let page = (0..1_000).map(|number| DirEntry { name: name(number), inode: 1, kind: 0 });
            reader.add_page(page.collect(), DirectoryCursor::default()).unwrap();
            assert!(reader.names.spans.len() <= GROWTH_MAX + 2_000);
        }
    }
}
