//! Publishes for the syncs and flushes of the residency service.

use std::cell::RefCell;
use std::rc::Rc;

use bb_partition::names::records::ROOT;
use bb_proto::engine::{FlushFailure, FlushProgress};
use bb_proto::meta::BfsHandle;
use bb_proto::write_back::PublishState;
use bb_proto::{Failure, PartitionId};
use bb_residency::publishing::Publisher;
use futures_util::future::LocalBoxFuture;

use crate::write_back::WriteBack;
use crate::write_back::messages::{FileAction, Scope};
use crate::write_back::view::View;

impl Publisher for WriteBack {
    fn claim_file<'a>(self: Rc<Self>, file: BfsHandle) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let Some((tree, inode)) = self.inode_of(&file)? else { return Ok(()) };
            let view = self.view(tree);
            let claimed = view.clone().change_file(inode, FileAction::Claim(())).await;
            claimed.inspect_err(|failure| view.free_space_after(failure.errno))
        })
    }

    fn publish_file<'a>(
        self: Rc<Self>,
        file: BfsHandle,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let Some((tree, inode)) = self.inode_of(&file)? else { return Ok(()) };
            let view = self.view(tree);
            let state = view.publish(view.job(Scope::File, inode)).await?;
            state.failures.into_iter().next().map_or(Ok(()), |first| Err(first.failure))
        })
    }

    fn publish_trees(
        self: Rc<Self>,
        partition: PartitionId,
        progress: &RefCell<FlushProgress>,
    ) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let ids: Vec<u64> =
                self.ctx.shared.annex().listed_trees().map(|tree| tree.id).collect();
            let views = ids.into_iter().filter_map(|id| self.tree(id)).map(|tree| self.view(tree));
            for view in views.filter(|view| view.publisher() == partition && view.tree.is_active())
            {
                view.publish_for_flush(progress).await;
            }
        })
    }
}

impl View {
    async fn publish_for_flush(&self, progress: &RefCell<FlushProgress>) {
        let (job, mut seen) = (self.job(Scope::Below, ROOT), PublishState::default());
        let fid = self.tree.root().into();
        while !seen.ended {
            let now = self.poll(job.clone()).await;
            let mut progress = progress.borrow_mut();
            match now {
                Ok(now) => {
                    progress.names += now.names.saturating_sub(seen.names);
                    progress.bytes += now.bytes.saturating_sub(seen.bytes);
                    seen = now;
                }
                Err(failure) => {
                    progress.failed_files += 1;
                    let path = self.tree.path.clone();
                    progress.failures.push(FlushFailure { fid, path, failure });
                    break;
                }
            }
        }
        let mut progress = progress.borrow_mut();
        progress.failed_files += seen.failed;
        let failures = seen.failures.into_iter();
        progress.failures.extend(failures.map(|it| FlushFailure {
            fid,
            path: it.path,
            failure: it.failure,
        }));
    }
}
