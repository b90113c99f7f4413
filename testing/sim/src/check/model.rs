//! The consistency model: decides which bytes a read may return, given the history of writes,
//! truncates and acknowledgements.
//!
//! Each write is an interval in the order of events. It starts with the `pwrite` call and ends when
//! the `fsync` or `close` that covers it returns; until then it is open-ended. The write takes
//! effect for all clients at one point in that interval. A read may return a byte of write `a`
//! unless another write `b` of that byte is entirely after `a` and entirely before the read. A
//! truncate is a write of zeros from the new size to infinity. A new file starts with a write of
//! zeros that precedes all others.

use std::collections::BTreeMap;

/// A position in the order in which the test observed events.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Moment(u64);

/// Identifies a write or truncate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WriteId(u64);

/// One incarnation of a client process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Actor(pub u64);

#[derive(Clone, Debug)]
struct Write {
    id: WriteId,
    actor: Actor,
    from: u64,
    /// The end offset, exclusive; `u64::MAX` for a truncate.
    to: u64,
    /// Truncates write zeros and set the size.
    truncate: bool,
    begun: Moment,
    /// When `pwrite` returned. From then on, the writing client must see the data.
    returned: Option<Moment>,
    /// When the write was acknowledged as durable.
    durable: Option<Moment>,
}

/// The history of one file.
#[derive(Clone, Debug)]
pub struct FileModel {
    writes: Vec<Write>,
    /// When the file was created.
    created: Moment,
}

/// The model of all files of a run.
#[derive(Default)]
pub struct Model {
    now: u64,
    next_write: u64,
    files: BTreeMap<u64, FileModel>,
    writes_may_fail: bool,
}

/// A result that the model does not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The test's number for the file.
    pub file: u64,
    /// Offset of the first wrong byte.
    pub offset: u64,
    /// A description of the violation.
    pub text: String,
}

/// The byte that write `id` stores at `offset`. It is never 0, so that holes differ from data.
pub fn pattern(id: WriteId, offset: u64) -> u8 {
    let mut value = id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ (offset / 8);
    value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    value ^= value >> 27;
    let byte = value.to_le_bytes()[usize::try_from(offset % 8).unwrap_or(0)];
    if byte == 0 { 0xA5 } else { byte }
}

/// Fills `bytes`, which begin at `offset`, with the [`pattern`] of `id`.
pub fn fill_pattern(id: WriteId, offset: u64, bytes: &mut [u8]) {
    for (at, byte) in (offset..).zip(bytes) {
        *byte = pattern(id, at);
    }
}

impl Model {
    /// A model for runs that exhaust space, in which a write can be discarded before it is durable.
    /// Until it is durable, not even its writer is required to see it.
    pub fn with_writes_that_fail() -> Self {
        Self { writes_may_fail: true, ..Self::default() }
    }

    /// Makes this such a model from now on.
    pub const fn let_writes_fail(&mut self) {
        self.writes_may_fail = true;
    }

    /// Advances the event counter and returns the new moment.
    pub fn next_moment(&mut self) -> Moment {
        self.now += 1;
        Moment(self.now)
    }

    /// Adds an empty file.
    pub fn create(&mut self, file: u64) {
        let created = self.next_moment();
        self.files.insert(file, FileModel { writes: Vec::new(), created });
    }

    /// Removes a file.
    pub fn remove(&mut self, file: u64) {
        self.files.remove(&file);
    }

    /// All files that exist.
    pub fn files(&self) -> Vec<u64> {
        self.files.keys().copied().collect()
    }

    /// Records the start of a write. The caller must write the [`pattern`] of the returned id.
    pub fn begin_write(&mut self, file: u64, actor: Actor, offset: u64, len: u64) -> WriteId {
        self.begin(file, actor, offset, offset.saturating_add(len), false)
    }

    /// Records the start of a truncate.
    pub fn begin_truncate(&mut self, file: u64, actor: Actor, size: u64) -> WriteId {
        self.begin(file, actor, size, u64::MAX, true)
    }

    fn begin(&mut self, file: u64, actor: Actor, from: u64, to: u64, truncate: bool) -> WriteId {
        let begun = self.next_moment();
        self.next_write += 1;
        let id = WriteId(self.next_write);
        let write = Write { id, actor, from, to, truncate, begun, returned: None, durable: None };
        if let Some(model) = self.files.get_mut(&file) {
            model.writes.push(write);
        }
        id
    }

    /// Records that the write returned successfully. Its client must see it from now on.
    pub fn returned(&mut self, file: u64, id: WriteId) {
        let now = self.next_moment();
        self.with(file, id, |write| write.returned = Some(now));
    }

    /// Records that the write was acknowledged as durable.
    pub fn durable(&mut self, file: u64, id: WriteId) {
        let now = self.next_moment();
        self.with(file, id, |write| {
            write.returned.get_or_insert(now);
            write.durable = Some(now);
        });
    }

    /// Records a successful fsync or close: all writes of `actor` that returned before `before` are
    /// durable. An open gets no error for a write that was lost before it was `opened`.
    pub fn synced(&mut self, file: u64, actor: Actor, opened: Moment, before: Moment) {
        let now = self.next_moment();
        let since = if self.writes_may_fail { opened } else { Moment::default() };
        let Some(model) = self.files.get_mut(&file) else { return };
        for write in &mut model.writes {
            let covered = write.actor == actor && write.returned.is_some_and(|at| at < before);
            if covered && write.begun > since && write.durable.is_none() {
                write.durable = Some(now);
            }
        }
        model.prune(now);
    }

    /// Records that an error was reported for the writes of `actor` that are not durable yet. Each
    /// of them may have taken effect, may do so later, or may never do so.
    pub fn writes_failed(&mut self, file: u64, actor: Actor) {
        let Some(model) = self.files.get_mut(&file) else { return };
        for write in &mut model.writes {
            if write.actor == actor && write.durable.is_none() {
                write.returned = None;
            }
        }
    }

    fn with(&mut self, file: u64, id: WriteId, change: impl FnOnce(&mut Write)) {
        if let Some(model) = self.files.get_mut(&file)
            && let Some(write) = model.writes.iter_mut().rev().find(|w| w.id == id)
        {
            change(write);
        }
    }

    /// Checks the data that a read returned. `fresh_since` is when the reader last invalidated its
    /// caches (at open or fsync). It must see every write that was durable before then.
    ///
    /// # Errors
    /// Describes the first byte that no permitted write explains.
    pub fn check_read(
        &self,
        file: u64,
        reader: Actor,
        fresh_since: Moment,
        read_begun: Moment,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let Some(model) = self.files.get(&file) else { return Ok(()) };
        let end = offset + bytes.len() as u64;
        let mut cuts: Vec<u64> = vec![offset, end];
        for write in &model.writes {
            cuts.extend([write.from, write.to].iter().filter(|c| **c > offset && **c < end));
        }
        cuts.sort_unstable();
        cuts.dedup();
        for pair in cuts.windows(2) {
            let reader_sees = if self.writes_may_fail { NO_ACTOR } else { reader };
            let candidates = model.candidates(reader_sees, fresh_since, read_begun, pair[0]);
            let range = &bytes[index(pair[0] - offset)..index(pair[1] - offset)];
            if candidates.iter().any(|c| c.explains(pair[0], range)) {
                continue;
            }
            for at in pair[0]..pair[1] {
                let byte = bytes[usize::try_from(at - offset).unwrap_or(usize::MAX)];
                let explained = candidates.iter().any(|c| match c {
                    CandidateValue::Zero => byte == 0,
                    CandidateValue::Write(id) => byte == pattern(*id, at),
                });
                if !explained {
                    let text = format!(
                        "byte {byte:#04x} is explained by none of {candidates:?}; writes here: {}",
                        model.describe(at)
                    );
                    return Err(Violation { file, offset: at, text });
                }
            }
        }
        Ok(())
    }

    /// Checks a read at `end` that returned no data.
    ///
    /// # Errors
    /// The file must be larger than `end`.
    pub fn check_end(
        &self,
        file: u64,
        reader: Actor,
        fresh_since: Moment,
        requested: Moment,
        end: u64,
    ) -> Result<(), Violation> {
        let Some(model) = self.files.get(&file) else { return Ok(()) };
        let reader = if self.writes_may_fail { NO_ACTOR } else { reader };
        let (least, _) = model.size_bounds(reader, fresh_since, requested);
        if least <= end {
            return Ok(());
        }
        let text = format!("end of file at {end}, but the size is at least {least}");
        Err(Violation { file, offset: end, text })
    }

    /// Checks a file size that `stat` or a short read reported.
    ///
    /// # Errors
    /// The size is smaller than the durable data requires, or larger than any write allows.
    pub fn check_size(
        &self,
        file: u64,
        reader: Actor,
        fresh_since: Moment,
        requested: Moment,
        size: u64,
    ) -> Result<(), Violation> {
        let Some(model) = self.files.get(&file) else { return Ok(()) };
        let reader = if self.writes_may_fail { NO_ACTOR } else { reader };
        let (least, most) = model.size_bounds(reader, fresh_since, requested);
        if (least..=most).contains(&size) {
            return Ok(());
        }
        let text = format!("size {size} is not within {least}..={most}: {}", model.describe_all());
        Err(Violation { file, offset: size, text })
    }
}

/// An actor that matches no client.
const NO_ACTOR: Actor = Actor(u64::MAX);

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CandidateValue {
    Zero,
    Write(WriteId),
}

impl CandidateValue {
    fn explains(self, offset: u64, bytes: &[u8]) -> bool {
        match self {
            Self::Zero => bytes.iter().all(|byte| *byte == 0),
            Self::Write(id) => (offset..).zip(bytes).all(|(at, byte)| *byte == pattern(id, at)),
        }
    }
}

impl Write {
    fn covers(&self, offset: u64) -> bool {
        self.from <= offset && offset < self.to
    }

    /// Whether `reader` must see this write. A client sees its own writes immediately.
    fn is_visible_to(&self, reader: Actor, fresh_since: Moment, read_begun: Moment) -> bool {
        let own = self.actor == reader && self.returned.is_some_and(|at| at < read_begun);
        own || self.durable.is_some_and(|at| at < fresh_since)
    }
}

impl FileModel {
    fn candidates(
        &self,
        reader: Actor,
        fresh_since: Moment,
        read_begun: Moment,
        offset: u64,
    ) -> Vec<CandidateValue> {
        let here: Vec<&Write> = self.writes.iter().filter(|w| w.covers(offset)).collect();
        let over: Vec<&&Write> =
            here.iter().filter(|w| w.is_visible_to(reader, fresh_since, read_begun)).collect();
        let hidden = |a: &Write| {
            over.iter().any(|b| {
                b.id != a.id
                    && (a.durable.is_some_and(|end| end < b.begun)
                        // One client's writes take effect in the order in which it issued them.
                        || a.actor == b.actor && a.returned.is_some_and(|end| end < b.begun))
            })
        };
        let mut candidates: Vec<CandidateValue> = here
            .iter()
            .filter(|w| !hidden(w))
            .map(|w| if w.truncate { CandidateValue::Zero } else { CandidateValue::Write(w.id) })
            .collect();
        if over.is_empty() {
            candidates.push(CandidateValue::Zero);
        }
        candidates
    }

    fn size_bounds(&self, reader: Actor, fresh_since: Moment, requested: Moment) -> (u64, u64) {
        let over = |w: &Write| w.is_visible_to(reader, fresh_since, requested);
        // A write counts towards the lower bound if no truncate can be ordered after it.
        let least = self
            .writes
            .iter()
            .filter(|w| over(w))
            .filter(|w| {
                !self.writes.iter().any(|t| {
                    let before = t.durable.is_some_and(|end| end < w.begun)
                        || t.actor == w.actor && t.returned.is_some_and(|end| end < w.begun);
                    t.truncate && t.id != w.id && !before
                })
            })
            .map(|w| if w.truncate { w.from } else { w.to })
            .max()
            .unwrap_or(0);
        // A write counts towards the upper bound unless a truncate is entirely after it.
        let most = self
            .writes
            .iter()
            .filter(|w| {
                !self.writes.iter().any(|t| {
                    let behind = w.durable.is_some_and(|end| end < t.begun)
                        || t.actor == w.actor && w.returned.is_some_and(|end| end < t.begun);
                    t.truncate && t.id != w.id && over(t) && behind
                })
            })
            .map(|w| if w.truncate { w.from } else { w.to })
            .max()
            .unwrap_or(0);
        (least, most)
    }

    /// Discards writes that no read can return any more, so that checks stay fast.
    fn prune(&mut self, now: Moment) {
        if self.writes.len() < 64 {
            return;
        }
        let cover: Vec<(u64, u64, Moment)> = self
            .writes
            .iter()
            .filter(|w| !w.truncate && w.durable.is_some_and(|at| at < now))
            .map(|w| (w.from, w.to, w.begun))
            .collect();
        let horizon = Moment(now.0.saturating_sub(4_000));
        self.writes.retain(|w| {
            let covered = cover.iter().any(|(from, to, begun)| {
                *from <= w.from
                    && w.to <= *to
                    && w.durable.is_some_and(|end| end < *begun)
                    && *begun < horizon
            });
            w.truncate || !covered
        });
    }

    fn describe(&self, offset: u64) -> String {
        let lines: Vec<String> =
            self.writes.iter().filter(|w| w.covers(offset)).map(|w| format!("{w:?}")).collect();
        format!("created {:?}; {}", self.created, lines.join("; "))
    }

    fn describe_all(&self) -> String {
        let lines: Vec<String> = self.writes.iter().map(|w| format!("{w:?}")).collect();
        lines.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Actor = Actor(1);
    const B: Actor = Actor(2);

    fn read(model: &mut Model, reader: Actor, byte_of: Option<WriteId>) -> Result<(), Violation> {
        let now = model.next_moment();
        let bytes: Vec<u8> = (0..16).map(|at| byte_of.map_or(0, |id| pattern(id, at))).collect();
        model.check_read(1, reader, now, now, 0, &bytes)
    }

    #[test]
    fn acknowledged_write_must_be_visible() {
        let mut model = Model::default();
        model.create(1);
        let write = model.begin_write(1, A, 0, 16);
        model.returned(1, write);
        assert!(read(&mut model, B, None).is_ok(), "not durable yet");
        assert!(read(&mut model, B, Some(write)).is_ok(), "may already be visible");
        assert!(read(&mut model, A, None).is_err(), "its writer sees it");
        let before = model.next_moment();
        model.synced(1, A, Moment::default(), before);
        assert!(read(&mut model, B, None).is_err());
        assert!(read(&mut model, B, Some(write)).is_ok());
    }

    #[test]
    fn later_open_does_not_acknowledge_a_write_that_may_be_lost() {
        let mut model = Model::with_writes_that_fail();
        model.create(1);
        let first_open = model.next_moment();
        let write = model.begin_write(1, A, 0, 16);
        model.returned(1, write);
        let later_open = model.next_moment();
        model.synced(1, A, later_open, later_open);
        assert!(read(&mut model, B, None).is_ok());
        model.synced(1, A, first_open, later_open);
        assert!(read(&mut model, B, None).is_err());
    }

    #[test]
    fn overwritten_data_must_not_reappear() {
        let mut model = Model::default();
        model.create(1);
        let old = model.begin_write(1, A, 0, 16);
        model.durable(1, old);
        let new = model.begin_write(1, B, 0, 16);
        assert!(read(&mut model, A, Some(old)).is_ok(), "the new write is in flight");
        model.durable(1, new);
        assert!(read(&mut model, A, Some(old)).is_err());
        assert!(read(&mut model, A, Some(new)).is_ok());
    }

    #[test]
    fn either_concurrent_write_may_win_but_no_other_data() {
        let mut model = Model::default();
        model.create(1);
        let a = model.begin_write(1, A, 0, 16);
        let b = model.begin_write(1, B, 0, 16);
        model.durable(1, a);
        model.durable(1, b);
        assert!(read(&mut model, A, Some(a)).is_ok());
        assert!(read(&mut model, A, Some(b)).is_ok());
        assert!(read(&mut model, A, Some(WriteId(99))).is_err());
    }

    #[test]
    fn truncate_hides_earlier_writes_and_bounds_the_size() {
        let mut model = Model::default();
        model.create(1);
        let write = model.begin_write(1, A, 0, 16);
        model.durable(1, write);
        let cut = model.begin_truncate(1, B, 4);
        let now = model.next_moment();
        assert!(model.check_size(1, A, now, now, 16).is_ok(), "the truncate is in flight");
        model.durable(1, cut);
        let now = model.next_moment();
        assert!(model.check_size(1, A, now, now, 16).is_err());
        assert!(model.check_size(1, A, now, now, 4).is_ok());
        assert!(read(&mut model, A, Some(write)).is_err(), "truncated bytes read as zeros");
    }
}
