//! Syncs, prestages, purges and pins. The servers move the data, and the mover sets their pace.

use std::cell::Cell;

use bb_client::File;
use bb_proto::meta::{OperationState, Residency as Kind};
use bb_runtime::sync::Semaphore;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::residency::operation::{Request, with_file};
use bb_staging::residency::publish::Manner;
use bb_staging::residency::visit::{Interruption, Listed, Processed, Work};
use bb_staging::residency::{self, SyncOptions};
use bb_staging::store::location::Location;
use bb_staging::store::tree::{self, Entries};
use futures_util::stream::StreamExt;

use super::attempt::Attempt;
use super::data::selected_bytes;
use super::place::{FileName, Place, is_missing, is_temporary};
use super::tree::with_totals;
use crate::plan::{Action, Residency};

/// A sync moves at least this much at a time.
const SLICE_BYTES_MIN: u64 = 1 << 20;
/// Without a limit. A limit that is set later applies after this much of a file.
const SLICE_BYTES_MAX: u64 = 16 << 30;

const fn kind(action: Action) -> Kind {
    match action {
        Action::Prestage => Kind::Prestage,
        Action::Sync => Kind::Sync,
        Action::Purge => Kind::Purge,
        Action::Pin => Kind::Pin,
        Action::Unpin => Kind::Unpin,
    }
}

/// Runs an action on a range, which reaches the end if `len` is 0. Returns the bytes that it moved.
pub async fn act(
    attempt: &Attempt<'_>,
    file: &File,
    action: Action,
    offset: u64,
    len: u64,
    progress: impl FnMut(&OperationState),
) -> Result<u64> {
    let request = Request { keep: true, offset, len, ..Request::new(kind(action)) };
    let bytes = request.run(file, attempt.interruption(), progress).await?;
    if attempt.is_stopped() { Err(Error::from_errno(libc::ECANCELED)) } else { Ok(bytes) }
}

/// Runs actions on a whole file.
pub async fn act_on_name(attempt: &Attempt<'_>, name: &FileName, actions: &[Action]) -> Result<()> {
    if actions.is_empty() || name.cluster.is_scratch {
        return Ok(());
    }
    with_file(&name.session().client, name.at.as_bytes(), false, async |file| {
        for action in actions {
            act(attempt, file, *action, 0, 0, |_| ()).await?;
        }
        Ok(())
    })
    .await
}

struct Run<'a> {
    attempt: &'a Attempt<'a>,
    step: &'a Residency,
    root: &'a FileName,
    /// The servers report the moved bytes afterwards, so under a limit the slices take turns.
    turn: Semaphore,
}

impl Run<'_> {
    /// Moves `start..end` in slices, and advances the progress by as much.
    async fn move_range(
        &self,
        file: &File,
        action: Action,
        mut start: u64,
        end: u64,
        is_rest: bool,
    ) -> Result<()> {
        let attempt = self.attempt;
        loop {
            let _turn = self.turn.acquire(attempt.bandwidth().is_some().into()).await;
            let slice = attempt.bandwidth().map_or(SLICE_BYTES_MAX, |rate| rate / 2);
            let len = slice
                .next_multiple_of(SLICE_BYTES_MIN)
                .clamp(SLICE_BYTES_MIN, SLICE_BYTES_MAX)
                .min(end - start);
            let (is_last, counted) = (start + len == end, Cell::new(0));
            let count = |done: u64| {
                let done = done.min(len).max(counted.get());
                let more = if self.step.is_optional { 0 } else { done - counted.replace(done) };
                attempt.count(|progress| progress.bytes_done += more);
            };
            // Only an operation on the whole file sets its size and time on the backing file system.
            let (offset, asked) = if is_last && is_rest { (0, 0) } else { (start, len) };
            let moved =
                act(attempt, file, action, offset, asked, |state| count(state.bytes_done)).await?;
            count(len);
            attempt.admit(moved).await?;
            if is_last {
                return Ok(());
            }
            start += len;
        }
    }

    async fn file(&self, file: &File, size: u64) -> Result<Processed> {
        let (attempt, Residency { ranges, actions, .. }) = (self.attempt, self.step);
        if ranges.iter().any(|range| range.end > size) {
            return Err(invalid(format!("a range exceeds its {size} bytes")));
        }

        // One action counts as the progress: the one that moves the data.
        let main = actions.iter().rposition(|it| matches!(it, Action::Sync | Action::Prestage));
        for (index, action) in actions.iter().enumerate() {
            if Some(index) != main {
                act(attempt, file, *action, 0, 0, |_| ()).await?;
            } else if ranges.is_empty() {
                self.move_range(file, *action, 0, size, true).await?;
            } else {
                for range in ranges {
                    self.move_range(file, *action, range.start, range.end, false).await?;
                }
            }
        }
        Ok(Processed { inode: file.inode_number(), bytes: size })
    }

    /// The action that moves the data.
    fn main_action(&self) -> Option<&Action> {
        self.step.actions.iter().rfind(|action| matches!(action, Action::Sync | Action::Prestage))
    }
}

impl Work for Run<'_> {
    fn walk(&self, root: &[u8], _: bool) -> Entries<'_> {
        let root_bytes = root.len();
        let is_own = move |entry: &tree::Entry| is_temporary(&entry.node.path[root_bytes..]);
        let entries = tree::walk_buffer(self.root.session(), root, true);
        entries
            .filter(move |entry| std::future::ready(!entry.as_ref().is_ok_and(is_own)))
            .boxed_local()
    }

    async fn process(&self, listed: &Listed) -> Result<Processed> {
        let size = listed.attributes.unwrap_or_default().size;
        if !self.step.is_optional {
            let bytes = self.main_action().map_or(0, |_| selected_bytes(&self.step.ranges, size));
            self.attempt.count(|progress| {
                progress.files_total += 1;
                progress.bytes_total = progress.bytes_total.saturating_add(bytes);
            });
        }
        if self.attempt.is_too_young(listed.attributes.unwrap_or_default().mtime_ns) {
            return Ok(Processed { inode: listed.inode, bytes: 0 });
        }
        let action = self.main_action().or(self.step.actions.first()).unwrap_or(&Action::Prestage);
        let place = Place::File(self.root.with(Location::Buffer(listed.path.clone())));
        let work = async |file: &File| self.file(file, size).await;
        with_file(&self.root.session().client, &listed.path, false, work)
            .await
            .map_err(place.cannot(residency::verb(kind(*action))))
    }

    fn finished(&self, file: &Listed, result: Result<Option<u64>>) {
        // A skipped file has no bytes.
        let is_moved = |bytes| {
            self.main_action().is_some() && Some(bytes) == file.attributes.map(|found| found.size)
        };
        match result {
            _ if !self.step.is_optional => {
                self.attempt.count_file(result.map(|bytes| bytes.is_some_and(is_moved)));
            }
            Err(why) if !is_missing(&why) => self.fail(why),
            _ => {}
        }
    }

    fn fail(&self, error: Error) {
        self.attempt.fail(&error);
    }

    async fn interruption(&self) -> Interruption {
        self.attempt.interruption().await
    }
}

/// Runs a step on all regular files of a tree.
pub async fn run(attempt: &Attempt<'_>, step: &Residency) -> Result<()> {
    let root = match Place::open(attempt, &step.root).await {
        // The instance has ended, with its pins and its data.
        Err(why) if step.is_optional && is_missing(&why) => return Ok(()),
        root => root?,
    };
    let Place::File(name) = &root else { return Ok(()) };
    if name.cluster.is_scratch {
        if !step.is_optional && step.actions.contains(&Action::Sync) {
            // A hint describes a dataset in any tier, and ADMIRE's outputs are saved by transfers.
            let why = "the instance has no backing directory, so the data still ends with it";
            attempt.note(format!("{why}; copy it elsewhere"));
        }
        return Ok(());
    }
    if !step.ranges.is_empty()
        && matches!(name.find(true).await, Ok(Some((tree::Kind::Directory, _))))
    {
        return Err(root.cannot("take ranges of")(Error::from_errno(libc::EISDIR)));
    }
    if step.is_optional && name.find(true).await?.is_none() {
        return Ok(());
    }
    // A flush of old files is repeated, and the last one has no age.
    let is_whole = step.ranges.is_empty() && attempt.request.min_age_seconds.is_none();
    let run = Run { attempt, step, root: name, turn: Semaphore::new(1) };
    let roots = [root.path()];
    let work = async {
        if is_whole && step.actions.contains(&Action::Sync) {
            let manner = Manner { recursive: true, waits: true, has_bar: false };
            let options = SyncOptions { manner, files_first: attempt.bandwidth().is_some() };
            residency::sync(name.session(), &roots, options, &run).await;
        } else {
            residency::apply(&roots, &run).await;
        }
    };
    if step.is_optional || !step.ranges.is_empty() {
        work.await;
    } else {
        with_totals(attempt, &root, work).await;
    }

    Ok(())
}

/// Publishes the names of write-back trees at and below `name`.
pub async fn publish(attempt: &Attempt<'_>, name: &FileName, is_tree: bool) -> Result<()> {
    let (session, place) = (name.session(), bb_client::Place::NoFollow(name.at.as_bytes()));
    // A tree that was copied into a link lies in the directory behind it.
    let target = session.client.lookup(bb_client::Place::Path(name.at.as_bytes())).await;
    let directory = target.iter().find(|_| is_tree);
    let place = directory.map_or(place, |entry| bb_client::Place::Handle(&entry.handle));
    let published = async { Ok(Box::pin(session.client.publish(place, |_| ())).await?) };
    let state = attempt.until_stopped(published).await?;
    bb_staging::residency::publish::failures(session, &state)
        .iter()
        .for_each(|why| attempt.fail(why));
    Ok(())
}
