//! The front of the namespace: checks a request, detects duplicates, and chooses its back end.

use std::rc::Rc;

use bb_bfs::anchor::{anchored, is_anchored};
use bb_files::FileContext;
use bb_files::context::was_acknowledged;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::session::OperationRecord;
use bb_proto::meta::{Namespace as Request, NamespaceOp as Op, NamespaceReply, OpOpen, OpPath};
use bb_proto::write_back::synthetic;
use bb_proto::{ClientSequence, Code, Failure, Fid, SessionId};
use bb_runtime::boxed;

use super::write_through::WriteThrough;
use super::write_through::directory_leases::is_directory;
use super::{NamespaceFuture, NamespaceService};
use crate::access::{FileAccess, crosses_boundary, split_last};
use crate::duplicates::{Duplicates, OperationId, check_tenure, no_session};
use crate::set_id;
use crate::write_back::WriteBack;
use crate::write_back::operations::Places;
use crate::write_back::routing::{Place, Target, Walker};
use crate::write_back::transaction::Operation;

/// The namespace of one shard.
pub struct Namespace {
    pub(crate) access: FileAccess,
    pub(crate) write_through: Rc<WriteThrough>,
    pub(crate) write_back: Rc<WriteBack>,
    duplicates: Rc<Duplicates>,
}

/// The back end of an operation.
enum Route {
    /// A path that has passed through a write-back tree has a replacement.
    Through([Option<Vec<u8>>; 2]),
    Back(Places),
}

impl Namespace {
    /// Creates the namespace with no operation in flight.
    pub fn new(ctx: FileContext, write_back: Rc<WriteBack>) -> Rc<Self> {
        let duplicates = Rc::<Duplicates>::default();
        let write_through = WriteThrough::new(ctx.clone(), duplicates.clone());
        Rc::new(Self { access: FileAccess::new(ctx), write_through, write_back, duplicates })
    }

    async fn read(
        &self,
        partition: &Rc<Partition>,
        mut request: Request,
    ) -> Result<NamespaceReply, Failure> {
        partition.state().sessions.get(SessionId(request.session)).ok_or_else(no_session)?;
        if let Some(reply) = self.try_write_back(partition, None, &mut request).await? {
            return Ok(reply);
        }
        match request.leases.take() {
            Some(directory) => {
                boxed(|| self.lookup_with_lease(&request, (*directory).into())).await
            }
            None => self.read_through(&request).await,
        }
    }

    /// Runs a read-only operation for the caller of `request`, in preparation for that request.
    pub(crate) async fn probe(
        &self,
        partition: &Rc<Partition>,
        request: &Request,
        op: Op,
    ) -> Result<NamespaceReply, Failure> {
        assert!(op.is_read_only(), "a probe changes nothing");
        let probe = Request { op: Some(op), opens_ahead: false, leases: None, ..request.clone() };
        boxed(|| self.read(partition, probe)).await
    }

    /// Runs a lookup that asks for a lease on `expected`.
    async fn lookup_with_lease(
        &self,
        request: &Request,
        expected: Fid,
    ) -> Result<NamespaceReply, Failure> {
        let is_granted = self.write_through.take_leases(request, expected).await;
        let mut reply = self.read_through(request).await?;
        // The changes of a write-back tree's root take no hold.
        reply.is_leased = is_granted
            && reply.entry.as_ref().is_some_and(|entry| {
                Fid::from(entry.handle.fid) == expected
                    && is_directory(&entry.attributes)
                    && matches!(self.write_back.inode_of(&entry.handle.bfs_handle), Ok(None))
            });
        Ok(reply)
    }

    async fn read_through(&self, request: &Request) -> Result<NamespaceReply, Failure> {
        let mut reply = self.write_through.run_read_only(request).await?;
        if self.write_back.is_in_use() {
            boxed(|| self.write_back.describe_roots(&self.access, request, &mut reply)).await?;
        }
        Ok(reply)
    }

    pub(crate) async fn change(
        &self,
        partition: &Rc<Partition>,
        mut request: Request,
    ) -> Result<NamespaceReply, Failure> {
        if request.sequence == 0 {
            return Err(Failure::new(
                Code::Invalid,
                "a namespace change requires a sequence number",
            ));
        }
        let op_id = (SessionId(request.session), ClientSequence(request.sequence));
        let tenure = partition.tenure();
        let _claim = self.duplicates.claim(op_id).await;
        check_tenure(partition, tenure)?;
        let logged = logged_record(partition, op_id)?;
        if let Some(reply) =
            self.duplicates.cached_reply(op_id, ClientSequence(request.acknowledged))?
        {
            return reply.into();
        }
        match logged {
            Some(OperationRecord::Ended(_)) if Mutant::RetryTwice.is_active() => {}
            Some(record) => {
                return self.write_through.retry(partition, op_id, &request, record).await;
            }
            None => {}
        }
        if let Some(result) = self.try_write_back(partition, tenure, &mut request).await.transpose()
        {
            self.duplicates.cache_reply(op_id, &result);
            return result;
        }
        if request.opens_ahead {
            let result = boxed(|| self.read_through(&request)).await;
            self.duplicates.cache_reply(op_id, &result);
            return result;
        }
        let lookup =
            std::mem::take(&mut request.with_directory).then(|| lookup_of_parent(&request));
        let is_open = matches!(request.op, Some(Op::Open(_)));
        let mut reply = self.write_through.change(partition, tenure, op_id, request).await?;
        if let Some(lookup) = lookup.flatten() {
            // The change has taken effect. Without the entry, the client sends a lookup.
            let described = boxed(|| self.read_through(&lookup)).await;
            let field = if is_open { &mut reply.directory } else { &mut reply.entry };
            *field = described.ok().and_then(|described| described.entry);
        }
        Ok(reply)
    }

    /// Runs the operation if it concerns a write-back tree. Otherwise its paths may be replaced.
    async fn try_write_back(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        request: &mut Request,
    ) -> Result<Option<NamespaceReply>, Failure> {
        // The handles of a tree that has ended need their error too.
        if !self.access.ctx.shared.annex().has_format_14 {
            return Ok(None);
        }
        let operation =
            Operation { request, access: &self.access, session: Some((partition, tenure)) };
        match boxed(|| self.route(&operation)).await? {
            Route::Back(places) => {
                boxed(|| self.write_back.perform(operation, places)).await.map(Some)
            }
            Route::Through(replacements) => {
                for paths in request.op.iter_mut().flat_map(Op::paths_mut).zip(replacements) {
                    if let (Some(path), Some(replacement)) = paths {
                        *path = replacement;
                    }
                }
                Ok(None)
            }
        }
    }

    async fn route(&self, operation: &Operation<'_>) -> Result<Route, Failure> {
        let request = operation.request;
        let Some(op) = &request.op else { return Ok(Route::Through([None, None])) };
        let [mut path, to_path] = paths_of(op);
        if let Op::Open(open) = op
            && let Some((proof, _)) = self.access.valid_reopen(request, open)
        {
            path = Some(anchored(&proof.bfs_handle, b""));
        }
        let [follows, to_follows] = op.follows();
        let walker = Walker { caller: &request.credentials, holder: Some(request.holder), follows };
        let target = self.resolve(path.as_deref(), walker).await;
        let to = self.resolve(to_path.as_deref(), Walker { follows: to_follows, ..walker }).await;
        // An earlier attempt may be the reason why a path no longer resolves.
        if request.is_retry && !op.is_read_only() {
            let is_by_path = request.follows || path.is_some_and(|path| !is_anchored(&path));
            let place = target.as_ref().ok().and_then(Target::place);
            let earlier = Box::pin(operation.earlier(&self.write_back, place, is_by_path)).await?;
            if let Some((view, inode)) = earlier {
                let place = Place { view, inode, name: Vec::new(), is_anchored: true };
                return Ok(Route::Back(Places { place, to: None, earlier: Some(inode) }));
            }
        }
        let mut target = target?;
        if let Target::Tree(place) = &target
            && request.follows
            && follows == Some(true)
            && !place.name.is_empty()
            && let Some(followed) = self.write_back.follow(place, walker).await?
        {
            target = followed;
        }
        match (target, to?) {
            (Target::Bfs(from), Target::Bfs(to)) => Ok(Route::Through([from, to])),
            (Target::Tree(place), _) if to_path.is_none() => {
                Ok(Route::Back(Places { place, to: None, earlier: None }))
            }
            (Target::Tree(place), Target::Tree(to)) if place.view.tree.id == to.view.tree.id => {
                Ok(Route::Back(Places { place, to: Some(to), earlier: None }))
            }
            _ => Err(crosses_boundary()),
        }
    }

    async fn resolve(&self, path: Option<&[u8]>, walker: Walker<'_>) -> Result<Target, Failure> {
        match path {
            Some(path) => self.write_back.route(path, walker).await,
            None => Ok(Target::Bfs(None)),
        }
    }
}

impl NamespaceService for Namespace {
    fn perform(
        self: Rc<Self>,
        partition: Rc<Partition>,
        mut request: Request,
    ) -> NamespaceFuture<NamespaceReply> {
        Box::pin(async move {
            for handle in self.access.anchor_paths(&mut request)? {
                boxed(|| self.check_handle(&partition, &request, &handle)).await?;
            }
            if self.has_invalid_proof(&request) {
                Box::pin(self.renew_proof(&partition, &mut request)).await?;
            }
            request.opens_ahead &= matches!(&request.op, Some(Op::Lookup(op)) if op.no_follow);
            // A delayed duplicate of an open would never be closed.
            if request.op.as_ref().is_some_and(Op::is_read_only) && !request.opens_ahead {
                self.read(&partition, request).await
            } else if let Some(target) = request.op.as_ref().and_then(set_id::target_of) {
                boxed(|| self.change_to_set_id(&partition, request, target)).await
            } else {
                self.change(&partition, request).await
            }
        })
    }

    fn drain_changes(&self) -> NamespaceFuture<()> {
        let drained = self.duplicates.drained();
        Box::pin(async move {
            drained.await;
            Ok(())
        })
    }

    fn session_ended(&self, session: SessionId) {
        self.duplicates.forget_session(session);
    }

    fn resume(self: Rc<Self>, partition: &Rc<Partition>) {
        self.write_through.resume(partition);
    }
}

/// The logged intent or result of an operation that the client has not acknowledged.
fn logged_record(
    partition: &Partition,
    op_id: OperationId,
) -> Result<Option<OperationRecord>, Failure> {
    let state = partition.state();
    let session = state.sessions.get(op_id.0).ok_or_else(no_session)?;
    if op_id.1 <= session.acknowledged {
        return Err(was_acknowledged());
    }
    Ok(session.operation(op_id.1).cloned())
}

/// For an unlink or an open, the request that looks up its directory.
fn lookup_of_parent(request: &Request) -> Option<Box<Request>> {
    let Some(Op::Unlink(OpPath { path, .. }) | Op::Open(OpOpen { path, .. })) = &request.op else {
        return None;
    };
    let path = match split_last(path).0 {
        b"" => b"/".to_vec(),
        directory => directory.to_vec(),
    };
    let op = Some(Op::Lookup(OpPath { path, no_follow: false }));
    Some(Box::new(Request { op, ..request.clone() }))
}

/// The paths of an operation.
fn paths_of(op: &Op) -> [Option<Vec<u8>>; 2] {
    match op {
        Op::Fstat(proof) => {
            [synthetic(&proof.bfs_handle).map(|_| anchored(&proof.bfs_handle, b"")), None]
        }
        Op::Statvfs(op) if op.path == b"/" => [None, None],
        Op::Create(op) => [Some(op.path.clone()), None],
        op => op.clone().paths_mut().map(|path| path.cloned()),
    }
}
