//! Residency operations: sync, prestage and purge.

use bb_client::{Error, File};
use bb_proto::meta::Residency;

use super::driver::{OpenHandle, Worker};
use crate::check::model::Actor;

/// A client that has written nothing.
pub const OBSERVER: Actor = Actor(0);

/// Runs an operation on a whole file, and waits for its end.
pub(crate) async fn run_to_end(file: &File, kind: Residency) -> Result<(), Error> {
    file.start(kind, 0, 0, 0).await?.wait(|_| {}).await.map(drop)
}

impl Worker {
    pub(super) async fn residency(&self, handle: &OpenHandle) {
        let kind = match self.draw(10) {
            0..=2 => Residency::Sync,
            3..=4 => Residency::Prestage,
            5..=6 => Residency::Purge,
            7..=8 => return self.write_behind_queued_operations().await,
            _ => return self.statistics(handle).await,
        };
        let (ctx, actor) = (&self.ctx, self.process.actor);
        // The operation first flushes this client's writes, as fsync does.
        let before = ctx.next_moment();
        ctx.log_event(|| format!("c{} {kind:?} f{}", actor.0, handle.id));
        let ok = self.run_residency(&handle.file, kind, handle.id).await;
        ctx.log_event(|| format!("c{} {kind:?} f{} succeeded: {ok}", actor.0, handle.id));
        // The backing file must now look like a read that began before the sync.
        if !ok || kind != Residency::Sync {
            return;
        }
        let slots = (0..ctx.names.len()).map(|at| ctx.names.get(at));
        let same = |slot: &super::NameEntry| slot.file == Some(handle.id) && !slot.is_locked();
        let Some(slot) = slots.into_iter().find(same) else { return };
        let Some(bytes) = ctx.world.bfs.files().remove(slot.path.as_bytes()) else {
            return ctx.violation(format!("{} is not on the backing file system", slot.path));
        };
        let checked = {
            let model = ctx.model.borrow();
            model.check_read(handle.id, OBSERVER, before, before, 0, &bytes).and_then(|()| {
                model.check_size(handle.id, OBSERVER, before, before, bytes.len() as u64)
            })
        };
        ctx.record_check("BFS check after sync", OBSERVER, checked);
    }

    /// Runs one residency operation and returns whether it is known to have succeeded. Some
    /// are left running, so that the operations that follow overtake them.
    pub(super) async fn run_residency(&self, file: &File, kind: Residency, id: u64) -> bool {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let what = match kind {
            Residency::Sync => "sync",
            Residency::Prestage => "prestage",
            _ => "purge",
        };
        let waits = self.draw(4) != 0;
        let result: Result<(), Error> = async {
            let (offset, len) = match self.draw(4) {
                0 if kind != Residency::Sync => (self.draw(1 << 20), 1 + self.draw(1 << 20)),
                _ => (0, 0),
            };
            let operation = file.start(kind, offset, len, 0).await?;
            if self.draw(20) == 0 {
                operation.cancel().await?;
            }
            if waits { operation.wait(|_| {}).await.map(drop) } else { Ok(()) }
        }
        .await;
        match &result {
            Ok(()) => ctx.count(what, "ok"),
            Err(error) if error.errno() == libc::ECANCELED => ctx.count(what, "ECANCELED"),
            Err(error) => {
                // The flush that precedes the operation may have failed too.
                ctx.model.borrow_mut().writes_failed(id, actor);
                self.failed(what, error, ctx.names.may_be_unlinked(id));
            }
        }
        waits && result.is_ok()
    }

    async fn statistics(&self, handle: &OpenHandle) {
        let ctx = &self.ctx;
        match handle.file.fragment_statistics().await {
            Ok(_) => ctx.count("frag-stat", "ok"),
            Err(error) => self.failed("frag-stat", &error, ctx.names.may_be_unlinked(handle.id)),
        }
    }
}
