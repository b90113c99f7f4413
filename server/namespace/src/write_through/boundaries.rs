//! Keeps trees in place: no rename or link crosses a boundary, and no root or ancestor moves.

use bb_bfs::anchor;
use bb_cluster::Annex;
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_files::holds::has_other_names;
use bb_partition::session::NamespaceIntent;
use bb_proto::Failure;
use bb_proto::meta::{Credentials, NamespaceOp};

use super::WriteThrough;
use crate::access::crosses_boundary;

impl WriteThrough {
    /// Fails with `EBUSY` or `EXDEV` if a tree forbids the operation.
    pub(super) async fn check_boundaries(&self, intent: &NamespaceIntent) -> Result<(), Failure> {
        let (annex, caller) = (self.ctx.shared.annex(), &intent.request.credentials);
        let (from, to) = match (&intent.request.op, &intent.source) {
            _ if annex.trees.is_empty() || intent.source == intent.victim => return Ok(()),
            (Some(NamespaceOp::Rmdir(_)), _) => return check_movable(&annex, intent),
            (Some(NamespaceOp::Rename(op)), _) => {
                check_movable(&annex, intent)?;
                if directory_of(&op.from) == directory_of(&op.to) {
                    return Ok(());
                }
                (self.real_directory(caller, &op.from).await?, &op.to)
            }
            (Some(NamespaceOp::Link(op)), _) if op.no_follow && op.from.contains(&b'/') => {
                (self.real_directory(caller, &op.from).await?, &op.to)
            }
            (Some(NamespaceOp::Link(op)), Some(file)) => match self.ctx.locate(file).await {
                Some((path, found)) if !has_other_names(&found) => (path, &op.to),
                // The caller's name for the file is unknown, so a refusal could hit any link. Each
                // change of such a file recalls it in all trees.
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        if annex.tree_of(&from) == annex.tree_of(&self.real_directory(caller, to).await?) {
            return Ok(());
        }
        Err(crosses_boundary())
    }

    /// The directory of the last name in `path`, which may be anchored or have symbolic links.
    async fn real_directory(&self, caller: &Credentials, path: &[u8]) -> Result<Vec<u8>, Failure> {
        let directory = match anchor::split(path) {
            Ok(Some((base, _))) => base,
            _ => {
                let found = self.ctx.bfs.lookup(caller, directory_of(path), false).await;
                self.check_found(found).await?.bfs_handle
            }
        };
        let path = self.ctx.retry_if_stale(|| self.ctx.bfs.path_of(&directory)).await;
        path.map(Option::unwrap_or_default).map_err(|error| to_failure(&error))
    }
}

fn check_movable(annex: &Annex, intent: &NamespaceIntent) -> Result<(), Failure> {
    let mut changed = intent.source.iter().chain(&intent.victim);
    changed.find_map(|file| annex.trees_through(fid_of(file)).next()).map_or(Ok(()), |tree| {
        let tree = tree.name_for(intent.request.credentials.uid);
        let why = format!("turn off {tree} first, with `bbctl tree off`");
        Err(Failure::errno(libc::EBUSY, why))
    })
}

/// The directory that holds the last name of `path`.
fn directory_of(mut path: &[u8]) -> &[u8] {
    while let Some(shorter) = path.strip_suffix(b"/").or_else(|| path.strip_suffix(b"/.")) {
        path = shorter;
    }
    path.iter().rposition(|byte| *byte == b'/').map_or(b"/", |at| &path[..at.max(1)])
}
