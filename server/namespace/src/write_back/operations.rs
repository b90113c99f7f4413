//! Runs a client's operation in a write-back tree, and builds its reply.

use std::rc::Rc;

use bb_bfs::XattrCall;
use bb_bfs::anchor::{anchored, is_name};
use bb_context::authorize::check_sync;
use bb_partition::names::records::{Inode, ROOT, Rare};
use bb_proto::meta::{
    Done, FileTimes, FoundEntry, LOOKUP_NAMES_MAX, Namespace as Request, NamespaceOp as Op,
    NamespaceReply, NewTime, OpSetAttributes,
};
use bb_proto::write_back::{OpPublish, PublishState, TreeDetail};
use bb_proto::{Code, Failure, Kind};
use futures_util::stream::{self, StreamExt};

use super::attributes::{xattr_names, xattr_value};
use super::messages::{FileAction, Job, Node, Scope};
use super::names::NewFile;
use super::permissions::{READ, Rules};
use super::routing::Place;
use super::transaction::{Committed, Operation, Planned};
use super::view::View;
use super::{WriteBack, errno};
use crate::access::{FileAccess, handle_without_rights, unsupported_operation, with_type};
use crate::duplicates::is_retryable;

/// The lookups of one request in flight. They wait for other servers and need no thread.
const LOOKUPS_IN_FLIGHT: usize = 32;
/// A longer list of extended attributes is left out of an entry.
const XATTR_NAMES_BYTES_MAX: usize = 256;

/// An operation whose places are in one tree.
pub(super) struct InTree<'a> {
    pub access: &'a FileAccess,
    pub request: &'a Request,
    pub operation: Operation<'a>,
    pub place: Place,
    /// The target of a rename or link.
    to: Option<Place>,
    /// The result of an attempt that an earlier coordinator has committed.
    pub earlier: Option<u64>,
}

/// The places of an operation in one tree.
pub(crate) struct Places {
    pub place: Place,
    /// The target of a rename or link.
    pub to: Option<Place>,
    /// The result of an attempt that an earlier coordinator has committed.
    pub earlier: Option<u64>,
}

impl WriteBack {
    /// Runs an operation that the front has routed into a tree.
    pub(crate) async fn perform(
        &self,
        operation: Operation<'_>,
        places: Places,
    ) -> Result<NamespaceReply, Failure> {
        let Places { place, to, earlier } = places;
        let request = operation.request;
        let op = request.op.as_ref().ok_or_else(unsupported_operation)?;
        let in_tree = InTree { access: operation.access, request, operation, place, to, earlier };
        let mut reply = if op.is_read_only() {
            Box::pin(in_tree.read(op)).await?
        } else {
            Box::pin(in_tree.change(op)).await?
        };
        let tree = &in_tree.place.view.tree;
        reply.scratch_tree = tree.scratch().map_or(0, |_| tree.id);
        Ok(reply)
    }

    /// Gives the entries of roots their attributes in the tree, which differ from those on the BFS.
    pub(crate) async fn describe_roots(
        self: &Rc<Self>,
        access: &FileAccess,
        request: &Request,
        reply: &mut NamespaceReply,
    ) -> Result<(), Failure> {
        let entries = reply.found.iter_mut().chain(reply.entry.as_deref_mut());
        for entry in entries.filter(|entry| entry.attributes.mode & libc::S_IFMT == libc::S_IFDIR) {
            if let Some((tree, _)) = self.inode_of(&entry.handle.bfs_handle)?
                && tree.is_active()
            {
                let view = self.view(tree);
                let root = access.tree_entry(request, &view, &view.node(ROOT).await?).await?;
                *entry = FoundEntry { index: entry.index, ..root };
            }
        }
        Ok(())
    }
}

impl FileAccess {
    /// Describes an inode for the request's caller.
    pub(crate) async fn tree_entry(
        &self,
        request: &Request,
        view: &View,
        node: &Node,
    ) -> Result<FoundEntry, Failure> {
        let names =
            request.with_xattr_names.then(|| xattr_names(&node.inode, &request.credentials));
        Ok(FoundEntry {
            attributes: view.attributes(node).await?,
            handle: self.sign_handle(request, &view.handle(node.number)),
            xattr_names: names.filter(|names| names.len() <= XATTR_NAMES_BYTES_MAX),
            index: 0,
        })
    }
}

/// A reply with only these details.
pub(super) fn with_detail(detail: TreeDetail) -> NamespaceReply {
    NamespaceReply { tree: Some(Box::new(detail)), ..NamespaceReply::default() }
}

impl InTree<'_> {
    async fn read(&self, op: &Op) -> Result<NamespaceReply, Failure> {
        let (view, caller) = (&self.place.view, &self.request.credentials);
        let mut reply = NamespaceReply::default();
        if let Op::Fstat(proof) = op {
            if self.access.proven_rights(self.request, proof).is_some() {
                reply.attributes =
                    view.node(self.place.inode).await.ok().map(|node| node.attributes);
                reply.path_rule = self.path_rule(self.place.inode).await;
            }
            return Ok(reply);
        }
        if let Op::Statvfs(_) = op {
            reply.space = Some(Box::pin(view.space()).await?);
            return Ok(reply);
        }
        let node = self.place.node(caller).await?;
        let (inode, rules) = (&node.inode, Rules::from(&node.inode));
        match op {
            Op::Stat(_) => {
                let attributes = view.attributes(&node).await?;
                let file = || handle_without_rights(view.fid(node.number), &Default::default());
                reply.file = (inode.kind() == libc::S_IFREG).then(|| Box::new(file()));
                (reply.attributes, reply.backing_ctime_ns) =
                    (Some(attributes), Some(attributes.ctime_ns));
                reply.backing_birth_ns = inode.birth_ns;
            }
            Op::Lookup(_) if self.request.opens_ahead => {
                reply = Box::pin(self.open_ahead(&node)).await?;
            }
            Op::Lookup(_) => reply.entry = Some(Box::new(self.entry(&node).await?)),
            Op::Readlink(_) if inode.kind() == libc::S_IFLNK => {
                reply.bytes.clone_from(&inode.rare().link);
            }
            Op::Readlink(_) => return Err(errno(libc::EINVAL)),
            Op::GetXattr(op) => reply.bytes = xattr_value(inode, caller, &op.name)?,
            Op::ListXattr(_) => reply.bytes = xattr_names(inode, caller),
            Op::Access(op) if op.mode > 7 => return Err(errno(libc::EINVAL)),
            Op::Access(op) => {
                rules.check(caller, op.mode)?;
                reply.path_rule = self.path_rule(node.number).await;
            }
            Op::Publish(op) if op.finds_backing => {
                if let Some(backing) = &inode.backing {
                    reply.attributes = view.backing_attributes(backing).await?;
                }
                if op.finds_path {
                    reply.bytes = view.path_of(node.number).await?.unwrap_or_default();
                }
            }
            Op::Publish(op) => reply = with_detail(self.publish(&node, op).await?),
            _ if !inode.is_directory() => return Err(errno(libc::ENOTDIR)),
            // Every change is durable before its reply.
            Op::SyncDirectory(_) => {}
            Op::LookupNames(op) => reply.found = self.lookup_names(node.number, &op.names).await?,
            Op::Readdir(list) | Op::ReaddirPlus(list) => {
                rules.check(caller, READ)?;
                let page = view.list(node.number, &list.after).await?;
                if matches!(op, Op::ReaddirPlus(_)) {
                    let names: Vec<_> = page.entries.iter().map(|it| it.name.clone()).collect();
                    reply.found = self.lookup_names(node.number, &names).await?;
                }
                (reply.entries, reply.last) = (page.entries, page.last);
            }
            _ => return Err(unsupported_operation()),
        }
        Ok(reply)
    }

    pub async fn entry(&self, node: &Node) -> Result<FoundEntry, Failure> {
        self.access.tree_entry(self.request, &self.place.view, node).await
    }

    pub async fn path_rule(&self, inode: u64) -> u32 {
        if !self.access.has_path_rules() {
            return 0;
        }
        let handle = self.place.view.handle(inode);
        Box::pin(self.access.path_rule(&anchored(&handle, b""), &handle)).await
    }

    async fn lookup_names(
        &self,
        directory: u64,
        names: &[Vec<u8>],
    ) -> Result<Vec<FoundEntry>, Failure> {
        if names.len() > LOOKUP_NAMES_MAX || !names.iter().all(|name| is_name(name)) {
            return Err(Failure::new(
                Code::Invalid,
                "a lookup takes at most 1,000 names without slashes",
            ));
        }
        let lookup = async |(index, name): (u32, &Vec<u8>)| {
            let place = Place { inode: directory, name: name.clone(), ..self.place.clone() };
            let node = place.node(&self.request.credentials).await?;
            Ok::<_, Failure>(FoundEntry { index, ..self.entry(&node).await? })
        };
        let results = stream::iter((0..).zip(names)).map(lookup).buffered(LOOKUPS_IN_FLIGHT);
        let results =
            results.take_while(|it| std::future::ready(!it.as_ref().is_err_and(is_retryable)));
        Ok(results.filter_map(async |result| result.ok()).collect().await)
    }

    async fn publish(&self, node: &Node, op: &OpPublish) -> Result<TreeDetail, Failure> {
        let (view, caller) = (&self.place.view, &self.request.credentials);
        let mut state = PublishState::default();
        if op.id == 0 {
            state.ended = true;
            if view.tree.scratch().is_some() {
                return Ok(TreeDetail { publishing: Some(state), ..TreeDetail::default() });
            }
            state.names = view.count_unpublished(node.number).await?;
            if view.tree.details().moved_at != 0 {
                state.has_unsynced_files = view.has_unsynced_files(node.number).await?;
            }
            return Ok(TreeDetail { publishing: Some(state), ..TreeDetail::default() });
        }
        check_sync(&view.trees.ctx.shared)?;
        if view.tree.scratch().is_some() {
            return Err(bb_proto::scratch::sync_refusal());
        }
        // As for the sync of a file, any access permits it.
        let rules = Rules::from(&node.inode);
        rules.check_owner(caller).or_else(|_| rules.check(caller, READ))?;
        let scope = if node.inode.is_directory() { Scope::Below } else { Scope::File };
        // Another user cannot ask for this job.
        let id = xxhash_rust::xxh3::xxh3_64_with_seed(&op.id.to_le_bytes(), self.request.session);
        state = view
            .poll(Job {
                id,
                caller: Some(caller.clone()),
                payer: op.payer,
                ..view.job(scope, node.number)
            })
            .await?;
        let failures = state.failures.iter_mut();
        for hidden in failures.filter(|failed| caller.uid != 0 && caller.uid != failed.uid) {
            hidden.path.clone_from(&view.tree.path);
            let why = format!("a name of user {} was not published", hidden.uid);
            hidden.failure = Failure::errno(libc::EIO, why);
        }
        Ok(TreeDetail { publishing: Some(state), ..TreeDetail::default() })
    }

    async fn change(&self, op: &Op) -> Result<NamespaceReply, Failure> {
        let (place, view, caller) = (&self.place, &self.place.view, &self.request.credentials);
        view.tree.check_active()?;
        let to = self.to.as_ref().unwrap_or(place);
        let attributes = OpSetAttributes::default();
        let time = |ns: Option<i64>| ns.map(|ns| NewTime { ns: Some(ns) });
        let committed = match op {
            Op::Open(op) => return self.open(op, None).await,
            Op::Create(op) => return self.create_deferred(op).await,
            Op::Truncate(op) => return self.truncate(op.size).await,
            Op::Mkdir(op) => return self.make(libc::S_IFDIR | op.mode & 0o7777, None).await,
            Op::Mknod(op) => {
                let mode = with_type(op.mode) & (libc::S_IFMT | 0o7777);
                return match mode & libc::S_IFMT {
                    libc::S_IFREG | libc::S_IFIFO | libc::S_IFSOCK => self.make(mode, None).await,
                    libc::S_IFCHR | libc::S_IFBLK => {
                        self.make(mode, Some(Rare { number: op.rdev, ..Rare::default() })).await
                    }
                    _ => Err(errno(libc::EINVAL)),
                };
            }
            Op::Symlink(op) => {
                return match op.target.len() {
                    0 => Err(errno(libc::ENOENT)),
                    4_096.. => Err(errno(libc::ENAMETOOLONG)),
                    _ if op.target.contains(&0) => Err(errno(libc::EINVAL)),
                    _ => {
                        self.make(
                            libc::S_IFLNK | 0o777,
                            Some(Rare { link: op.target.clone(), ..Rare::default() }),
                        )
                        .await
                    }
                };
            }
            Op::SetAttributes(op) => return self.set_attributes(op).await,
            Op::Chmod(op) => {
                return self
                    .set_attributes(&OpSetAttributes { mode: Some(op.mode), ..attributes })
                    .await;
            }
            Op::Chown(op) => {
                let (uid, gid) = (op.uid.or(Some(u32::MAX)), op.gid);
                return self.set_attributes(&OpSetAttributes { uid, gid, ..attributes }).await;
            }
            Op::Utimens(op) => {
                let (atime, mtime) = (time(op.atime_ns), time(op.mtime_ns));
                return self.set_attributes(&OpSetAttributes { atime, mtime, ..attributes }).await;
            }
            Op::Link(op) => {
                let plan = async || {
                    view.plan_link(caller, place, to, op.is_temporary).await.map(Planned::Steps)
                };
                return self.reply_about(&self.commit(plan).await?).await;
            }
            Op::Unlink(_) | Op::Rmdir(_) => {
                let is_directory = matches!(op, Op::Rmdir(_));
                self.commit(async || {
                    view.plan_remove(caller, place, is_directory).await.map(Planned::Steps)
                })
                .await?
            }
            Op::Rename(op) => {
                let plan = async || {
                    let plan = view.plan_rename(caller, (place, to), op.flags).await?;
                    Ok(plan.map_or_else(|| Planned::Done(Committed::default()), Planned::Steps))
                };
                self.commit(plan).await?
            }
            Op::SetXattr(xattr) | Op::RemoveXattr(xattr) => {
                let (name, value, flags) = (xattr.name.clone(), xattr.value.clone(), xattr.flags);
                let call = match op {
                    Op::SetXattr(_) => XattrCall::Set { name, value, flags },
                    _ => XattrCall::Remove { name },
                };
                self.commit(async || {
                    view.plan_xattr(caller, place, &call).await.map(Planned::Steps)
                })
                .await?;
                return Ok(NamespaceReply::default());
            }
            _ => return Err(unsupported_operation()),
        };
        Ok(with_detail(committed.detail()))
    }

    /// Commits the operation, unless an earlier attempt has.
    pub async fn commit(
        &self,
        plan: impl AsyncFn() -> Result<Planned, Failure>,
    ) -> Result<Committed, Failure> {
        match self.earlier {
            Some(result) => Ok(Committed { result, is_earlier: true, ..Committed::default() }),
            None => self.operation.run(&self.place, plan).await,
        }
    }

    async fn make(&self, mode: u32, rare: Option<Rare>) -> Result<NamespaceReply, Failure> {
        let (place, caller) = (&self.place, &self.request.credentials);
        let new = NewFile { mode, rare: rare.map(Box::new), number: None };
        let plan = async || {
            let slot = place.slot_to_fill(caller).await?;
            place.view.plan_create(caller, &slot, &new).map(Planned::Steps)
        };
        let committed = self.commit(plan).await?;
        let mut reply = self.reply_about(&committed).await?;
        let detail = reply.tree.get_or_insert_default();
        // An earlier attempt may have had another holder.
        // For a directory, this grants the exclusive lease.
        let is_leased = mode & libc::S_IFMT != libc::S_IFDIR || !place.view.tree.evicts();
        detail.is_created = !committed.is_earlier && is_leased;
        if mode & libc::S_IFMT == libc::S_IFDIR {
            self.add_spares(detail, place.view.home(committed.result), 2);
        }
        Ok(reply)
    }

    /// The reply of an operation, with its inode as it is now.
    async fn reply_about(&self, committed: &Committed) -> Result<NamespaceReply, Failure> {
        let view = &self.place.view;
        let node = match &committed.created {
            Some(created) => Node::of_new(committed.result, created.clone()),
            // The operation has succeeded, even if another has removed the file since.
            None => match view.node(committed.result).await {
                Err(failure) if failure.kind() == Code::StaleFile => {
                    Node::of_new(committed.result, Inode::default())
                }
                node => node?,
            },
        };
        self.reply_with(&node, committed).await
    }

    async fn reply_with(
        &self,
        node: &Node,
        committed: &Committed,
    ) -> Result<NamespaceReply, Failure> {
        let entry = self.entry(node).await?;
        let attributes = Some(entry.attributes);
        Ok(NamespaceReply {
            attributes,
            entry: Some(Box::new(entry)),
            ..with_detail(committed.detail())
        })
    }

    async fn set_attributes(&self, op: &OpSetAttributes) -> Result<NamespaceReply, Failure> {
        let (place, view, caller) = (&self.place, &self.place.view, &self.request.credentials);
        let read = std::cell::RefCell::new(None);
        let plan = async || {
            let unchanged = |node: Node| {
                let result = node.number;
                read.replace(Some(node));
                Planned::Done(Committed { result, ..Committed::default() })
            };
            Ok(view
                .plan_attributes(caller, place, op)
                .await?
                .map_or_else(unchanged, Planned::Steps))
        };
        let committed = Committed { now_ns: 0, ..self.commit(plan).await? };
        let reply = match read.into_inner() {
            Some(node) => self.reply_with(&node, &committed).await?,
            None => self.reply_about(&committed).await?,
        };
        if op.mtime.is_none() || !reply.attributes.as_ref().is_some_and(crate::access::is_regular) {
            return Ok(reply);
        }
        let (bfs_handle, credentials) = (view.handle(committed.result), caller.clone());
        let times =
            FileTimes { bfs_handle, credentials, atime: op.atime, mtime: op.mtime, before: None };
        let ctx = &self.access.ctx;
        let set = async {
            ctx.call_file::<_, Done>(Kind::FileTimes, view.fid(committed.result), &times).await?;
            view.call_file(committed.result, FileAction::EndLoan(())).await
        };
        match set.await {
            Err(failure) if failure.kind() == Code::StaleFile => Ok(reply),
            node => self.reply_with(&node?, &committed).await,
        }
    }
}
