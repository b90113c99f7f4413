//! The chmod that sets a setuid or setgid bit. The file's partition must learn of it, because users
//! may hold capabilities to write the file. See invariant 17 (client trust).

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_partition::Partition;
use bb_proto::meta::{
    FileStat, FileState, Namespace as Request, NamespaceOp as Op, NamespaceReply, OpPath, SetIdStep,
};
use bb_proto::{Failure, Fid, Kind};

use crate::access::is_regular;
use crate::front::Namespace;

/// The file to which an operation gives a setuid or setgid bit, if it does that.
pub(crate) fn target_of(op: &Op) -> Option<OpPath> {
    let has_bit = |mode: u32| mode & (libc::S_ISUID | libc::S_ISGID) != 0;
    match op {
        Op::Chmod(op) if has_bit(op.mode) => {
            Some(OpPath { path: op.path.clone(), no_follow: false })
        }
        Op::SetAttributes(op) if op.mode.is_some_and(has_bit) => {
            Some(OpPath { path: op.path.clone(), no_follow: op.no_follow })
        }
        _ => None,
    }
}

impl Namespace {
    /// Runs such an operation on `target`.
    pub(crate) async fn change_to_set_id(
        &self,
        partition: &Rc<Partition>,
        mut request: Request,
        target: OpPath,
    ) -> Result<NamespaceReply, Failure> {
        let found = self.probe(partition, &request, Op::Lookup(target)).await?.entry;
        let caller = request.credentials.uid;
        let Some(file) = found.filter(|file| is_regular(&file.attributes)) else {
            return self.change(partition, request).await;
        };
        // The path could lead to another file by now.
        for path in request.op.iter_mut().flat_map(Op::paths_mut).flatten() {
            *path = anchored(&file.handle.bfs_handle, b"");
        }
        let fid = Fid::from(file.handle.fid);
        let may_chmod = caller == 0 || caller == file.attributes.uid;
        if may_chmod {
            self.tell_partition(fid, SetIdStep::BeforeChmod).await?;
        }
        let result = self.change(partition, request).await;
        // A failed operation may have changed the mode before it set the times.
        if may_chmod || result.is_ok() {
            self.tell_partition(fid, SetIdStep::AfterChmod).await?;
        }
        result
    }

    async fn tell_partition(&self, fid: Fid, step: SetIdStep) -> Result<(), Failure> {
        let request = FileStat { fid: fid.into(), set_id: step.into(), ..FileStat::default() };
        self.access.ctx.call_file::<_, FileState>(Kind::FileStat, fid, &request).await.map(drop)
    }
}
