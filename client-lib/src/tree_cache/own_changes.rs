//! Sends operations in write-back trees so that the cache's exclusive leases continue. Any other
//! request counts as that of another client, and ends the leases that it meets.

use std::sync::Arc;
use std::time::Duration;

use bb_proto::lease::{EVERYTHING, LEASE, Version, file_key, listing_key, name_key};
use bb_proto::meta::{FoundEntry, NamespaceOp as Op, NamespaceReply, OpAt, OpOpen, SignedHandle};
use bb_proto::write_back::synthetic;
use bb_proto::{Code, Fid, RegionIndex, partition_of};

use super::exclusive::{Directory, Exclusive};
use super::query::Resolver;
use super::resolve::verdict;
use super::routes::{Step, components, kind_of};
use super::store::{Key, Topic};
use super::{State, TreeCache, TreeClient};
use crate::error::{Error, Result};
use crate::namespace::{ReplyDetail, Tracking};

/// How long the times and link count of a directory that others may change are cached.
pub const DIRECTORY_TIME: Duration = Duration::from_secs(1);

/// A directory and a name in it, or a file and no name.
type Subject = (Fid, Vec<u8>);

/// A change of the cache's own that is in flight. Its keys are held until it is dropped.
pub struct OwnChange {
    cache: TreeCache,
    tree: u64,
    keys: Vec<u64>,
    /// The versions of the tree's recalls and of the cache's own at its start.
    pub began: (Version, Version),
    is_alone: bool,
    has_ended: bool,
}

impl OwnChange {
    pub fn begin(cache: &TreeCache, tree: u64, keys: Vec<u64>) -> Self {
        let mut state = cache.lock();
        let lease = state.lease(tree);
        let is_alone = lease.own.hold(&keys);
        let began = (lease.version(), lease.own.version());
        Self { cache: cache.clone(), tree, keys, began, is_alone, has_ended: false }
    }

    /// Ends the change, and calls `apply` with the reply of one that has succeeded. The flag is
    /// true if no other change of its keys has overlapped with it.
    pub fn end<T>(
        mut self,
        result: &Result<NamespaceReply>,
        apply: impl FnOnce(&mut State, &NamespaceReply, bool) -> T,
    ) -> Option<T> {
        if result.as_ref().is_err_and(is_in_doubt) {
            return None;
        }
        self.has_ended = true;
        let mut state = self.cache.lock();
        let was_alone = state.lease(self.tree).own.release(self.began.1, &self.keys);
        result.as_ref().ok().map(|reply| apply(&mut state, reply, was_alone && self.is_alone))
    }
}

impl Drop for OwnChange {
    fn drop(&mut self) {
        if !self.has_ended {
            let mut state = self.cache.lock();
            state.lease(self.tree).own.release(self.began.1, &self.keys);
            state.lease(self.tree).give_up();
        }
    }
}

/// True if the operation may have taken effect, or still may.
fn is_in_doubt(error: &Error) -> bool {
    let is_lost = [libc::ETIMEDOUT, libc::EIO, libc::EINTR, libc::ENOTCONN, libc::EPROTO];
    is_lost.contains(&error.errno())
        || matches!(error, Error::Rejected(_))
        || error.is(Code::NoSession)
}

impl State {
    pub fn exclusive(&mut self, tree: u64) -> &mut Exclusive {
        &mut self.leases.of(tree).exclusive
    }

    pub fn is_write_back(&self, tree: u64) -> bool {
        self.trees.iter().any(|known| known.id == tree && known.is_write_back)
    }

    /// The write-back tree of a handle.
    pub fn write_back_tree(&self, handle: &SignedHandle) -> Option<u64> {
        let (id, fid) = (synthetic(&handle.bfs_handle).map(|(id, _)| id), handle.fid.into());
        let has_it =
            |tree: &&super::Tree| id.map_or(tree.fids.last() == Some(&fid), |id| id == tree.id);
        self.trees.iter().filter(|tree| tree.is_write_back).find(has_it).map(|tree| tree.id)
    }

    /// Takes the spare handles, the stripes and the time from the reply to a change in `directory`.
    pub fn note_detail(
        &mut self,
        tree: u64,
        directory: Fid,
        reply: &NamespaceReply,
        partitions: u32,
    ) {
        let (Some(detail), lease) = (&reply.tree, self.leases.of(tree)) else {
            return;
        };
        for spare in &detail.spares {
            let partition = partition_of(spare.handle.fid.into(), RegionIndex(0), partitions);
            lease.exclusive.add_spare(partition, spare.clone());
        }
        if let Some(leased) = lease.leased(directory).filter(|_| !detail.stripes.is_empty()) {
            leased.stripes.clone_from(&detail.stripes);
        }
        if detail.changed_ns != 0 {
            lease.own.note_time(directory, detail.changed_ns);
        }
    }
}

/// The name that an operation may create.
fn created<'a>(op: &Op, subjects: &'a [Subject]) -> Option<&'a Subject> {
    match op {
        Op::Open(open) if open.flags & libc::O_CREAT == 0 => None,
        Op::Open(_)
        | Op::Mkdir(_)
        | Op::Mknod(_)
        | Op::Symlink(_)
        | Op::Link(_)
        | Op::Rename(_) => subjects.last(),
        _ => None,
    }
}

fn key_of((fid, name): &Subject) -> u64 {
    if name.is_empty() { file_key(*fid) } else { name_key(*fid, name) }
}

/// True for the changes of a directory that its lease outlasts.
const fn leaves_permissions(op: &Op) -> bool {
    match op {
        Op::SetAttributes(op) => op.mode.is_none() && op.uid.is_none() && op.gid.is_none(),
        Op::Open(op) => op.is_temporary(),
        _ => false,
    }
}

/// True unless an operation leaves all cached answers right.
pub fn is_change(op: &Op) -> bool {
    const CHANGES: i32 = libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC;
    !op.is_read_only() && !matches!(op, Op::Open(open) if open.flags & CHANGES == 0)
}

impl Resolver<'_> {
    /// The tree, the directory and the last name of a place below the root of a write-back tree.
    pub async fn parent(
        &self,
        base: Option<&SignedHandle>,
        path: &[u8],
    ) -> Option<Result<(u64, SignedHandle, Vec<u8>)>> {
        if let Some(base) = base {
            return Some(Ok((
                self.cache.lock().write_back_tree(base)?,
                base.clone(),
                path.to_vec(),
            )));
        }
        let mut names: Vec<&[u8]> = components(path).collect();
        let name = names.pop().filter(|name| *name != b".")?;
        let is_above = |tree: &&super::Tree| {
            tree.is_write_back && names.iter().take(tree.names.len()).eq(&tree.names)
        };
        let tree = self.cache.lock().trees.iter().find(is_above)?.id;
        let found = self.resolve(None, &[b"/", &names.join(&b'/')[..]].concat(), true).await?;
        if let Err(error) = verdict(&found.cached.answer) {
            return Some(Err(error));
        }
        let entry = found.cached.answer.entry.as_ref().filter(|it| kind_of(it) == libc::S_IFDIR)?;
        Some(Ok((tree, entry.handle.clone(), name.to_vec())))
    }

    /// For a rename of a closed, cached file within its directory: its new place and its entry. The
    /// file then needs no lookup under that name.
    fn renamed_file(&self, tree: u64, op: &Op, subjects: &[Subject]) -> Option<(Step, FoundEntry)> {
        let (Op::At(at), [from, to]) = (op, subjects) else { return None };
        if from.0 != to.0
            || !matches!(&at.op, Some(Op::Rename(op)) if op.flags & libc::RENAME_EXCHANGE == 0)
        {
            return None;
        }
        let step = Step {
            tree,
            directory: at.base.clone().map(Arc::new),
            name: from.1.clone(),
            is_outside: false,
        };
        let mut state = self.cache.lock();
        let cached = state.valid_answer(
            &Key::new(&step, Topic::Entry, self.caller),
            self.client.rpc.rt().now(),
        )?;
        let entry = cached.answer.entry.clone().filter(|entry| kind_of(entry) == libc::S_IFREG)?;
        let file = file_key(entry.handle.fid.into());
        let is_open = state.exclusive(tree).uses.values().any(|local| local.keys[1] == file);
        (!is_open).then(|| (Step { name: to.1.clone(), ..step }, entry))
    }

    /// Has the servers learn of the local opens that an operation on `keys` must see. A change must
    /// see all of them, and a read only those of files that are not created yet.
    pub async fn settle(&self, tree: u64, keys: &[u64], is_change: bool) {
        {
            let mut state = self.cache.lock();
            let lease = state.leases.of(tree);
            let concerned = lease.exclusive.uses.values().filter(|local| {
                let has_key = |key: &u64| keys.contains(key) || keys == [EVERYTHING];
                local.is_uncreated && local.keys.iter().any(has_key)
                    || is_change && (local.is_stale || local.keys[..2].iter().any(has_key))
            });
            let files: Vec<u64> = concerned.map(|local| local.keys[1]).collect();
            if files.is_empty() {
                return;
            }
            lease.own.recall(&files);
        }
        let _ = self.client.rpc.rt().timeout(LEASE, self.cache.sweep()).await;
    }
}

impl TreeClient {
    /// Sends an operation. In a write-back tree, its paths start at handles where possible.
    pub(super) async fn send_tracked(
        &self,
        resolver: &Resolver<'_>,
        op: Op,
        detail: ReplyDetail,
    ) -> Result<NamespaceReply> {
        if resolver.cache.lock().trees.iter().any(|tree| tree.is_write_back)
            && let Some(result) = Box::pin(self.try_tracked(resolver, &op, detail)).await
        {
            return result;
        }
        self.files.send_namespace_op(resolver.caller, op, detail).await
    }

    async fn try_tracked(
        &self,
        resolver: &Resolver<'_>,
        op: &Op,
        detail: ReplyDetail,
    ) -> Option<Result<NamespaceReply>> {
        let (mut bases, mut plain) = match op {
            Op::At(at) => ([at.base.clone(), at.to_base.clone()], at.op.clone()?),
            Op::Statvfs(_) => return None,
            op => ([None, None], op.clone()),
        };
        if let Op::Fstat(proof) | Op::Open(OpOpen { reopen: Some(proof), .. }) = &plain {
            let (tree, _) = synthetic(&proof.bfs_handle)?;
            let (subjects, tracking) = ([(proof.capability.fid.into(), Vec::new())], (tree, false));
            return Some(
                self.send_own(resolver, (op.clone(), &plain), &subjects, tracking, detail).await,
            );
        }
        let (follows, is_by_path) = (bases[0].is_none(), bases.iter().all(Option::is_none));
        let (mut subjects, mut trees) = (Vec::new(), Vec::new());
        for (path, base) in plain.paths_mut().into_iter().flatten().zip(&mut bases) {
            let (tree, directory, name) = match resolver.parent(base.as_ref(), path).await? {
                Ok(parent) => parent,
                // The server knows which error of two paths comes first.
                Err(error) => return subjects.is_empty().then_some(Err(error)),
            };
            subjects.push((directory.fid.into(), name.clone()));
            trees.push(tree);
            (*path, *base) = (name, Some(directory));
        }
        let tree = trees.first().copied().filter(|first| trees.iter().all(|tree| tree == first))?;
        let [base, to_base] = bases;
        let anchored = Op::At(Box::new(OpAt { base, to_base, op: Some(plain.clone()) }));
        let result =
            self.send_own(resolver, (anchored, &plain), &subjects, (tree, follows), detail).await;
        // The directory was removed after its lookup, so the server resolves the path.
        Some(result).filter(|it| {
            !is_by_path || !it.as_ref().is_err_and(|error| error.errno() == libc::ESTALE)
        })
    }

    async fn send_own(
        &self,
        resolver: &Resolver<'_>,
        (op, plain): (Op, &Op),
        subjects: &[Subject],
        (tree, follows): (u64, bool),
        detail: ReplyDetail,
    ) -> Result<NamespaceReply> {
        let (cache, caller) = (&resolver.cache, resolver.caller);
        self.take_lease(cache, tree).await;
        let mut keys: Vec<u64> = subjects.iter().map(key_of).collect();
        let tracking = Tracking { holder: cache.lock().id, follows, lease: None };
        if !is_change(plain) {
            if matches!(
                plain,
                Op::Readdir(_)
                    | Op::ReaddirPlus(_)
                    | Op::LookupNames(_)
                    | Op::SyncDirectory(_)
                    | Op::Publish(_)
            ) {
                // A directory that is named by its parent may be any.
                let (fid, name) = &subjects[0];
                keys = vec![if name.is_empty() { listing_key(*fid) } else { EVERYTHING }];
            }
            if !resolver.registers {
                resolver.settle(tree, &keys, false).await;
            }
            return self.files.send_with(caller, &|| op.clone(), detail, tracking).await;
        }
        if let [(directory, name)] = subjects
            && name.is_empty()
            && leaves_permissions(plain)
            && cache
                .lock()
                .leases
                .get_mut(tree)
                .and_then(|lease| lease.leased(*directory))
                .is_some()
        {
            keys = vec![listing_key(*directory)];
        }
        let renamed = resolver.renamed_file(tree, &op, subjects);
        let file = renamed.iter().map(|(_, entry)| file_key(entry.handle.fid.into()));
        let change = OwnChange::begin(cache, tree, keys.iter().copied().chain(file).collect());
        if !resolver.registers {
            // The open of a renamed file needs no server yet. Its close is usually on its way. In
            // another directory, its registration could wait for a recall that waits for it.
            let (moved, others) = keys.split_at(usize::from(matches!(plain, Op::Rename(_))));
            resolver
                .settle(tree, moved, subjects.iter().any(|(fid, _)| *fid != subjects[0].0))
                .await;
            resolver.settle(tree, others, true).await;
        }
        {
            let (mut state, source) = (cache.lock(), key_of(&subjects[0]));
            let bytes_max = state.store.bytes_max();
            let lease = state.leases.of(tree);
            for local in lease.exclusive.uses.values_mut() {
                local.is_stale |= local.keys[0] == source;
            }
            created(plain, subjects).inspect(|(fid, name)| lease.add_name(*fid, name, bytes_max));
        }
        // The lease on a new directory needs its handle.
        let is_mkdir = matches!(plain, Op::Mkdir(_)) && detail == ReplyDetail::Attributes;
        let detail = if is_mkdir { ReplyDetail::Entry } else { detail };
        let (result, began) =
            (self.files.send_with(caller, &|| op.clone(), detail, tracking).await, change.began);
        let partitions = self.rpc.map().partition_count();
        self.note_put_right(&result);
        change.end(&result, |state, reply, is_alone| {
            subjects.iter().for_each(|(fid, _)| state.note_detail(tree, *fid, reply, partitions));
            state.apply_change(tree, (plain, &subjects[0]), reply, (began, is_alone), partitions);
            let changed_ns = reply.tree.as_ref().map_or(0, |detail| detail.changed_ns);
            if let Some((step, mut entry)) = renamed.filter(|_| is_alone && changed_ns != 0) {
                entry.attributes.ctime_ns = entry.attributes.ctime_ns.max(changed_ns);
                state.remember(caller, &step, entry, Vec::new());
            }
        });
        result
    }
}

impl State {
    /// Updates the names and the leases after a successful change of `subject`.
    fn apply_change(
        &mut self,
        tree: u64,
        (op, (directory, name)): (&Op, &Subject),
        reply: &NamespaceReply,
        (since, is_alone): ((Version, Version), bool),
        partitions: u32,
    ) {
        let (bytes_max, detail) = (self.store.bytes_max(), reply.tree.clone().unwrap_or_default());
        let lease = self.leases.of(tree);
        let removes = match op {
            Op::Unlink(_) | Op::Rmdir(_) => true,
            // A rename between two names of one file changes nothing.
            Op::Rename(op) => op.flags & libc::RENAME_EXCHANGE == 0 && detail.changed_ns != 0,
            _ => false,
        };
        if removes && is_alone {
            lease.exclusive.remove_name(*directory, name);
        }
        let is_new_directory = matches!(op, Op::Mkdir(_));
        // The reply to a retry lacks the time of the change.
        if is_new_directory || detail.changed_ns == 0 && (removes || detail.is_created) {
            lease.own.recall(&[listing_key(*directory)]);
        }
        if let Some(entry) = reply.entry.as_ref().filter(|_| is_new_directory && detail.is_created)
        {
            let fid = entry.handle.fid.into();
            let stripes = vec![partition_of(fid, RegionIndex(0), partitions).0];
            let leased = Directory {
                since,
                attributes: entry.attributes,
                stripes,
                names: Default::default(),
            };
            lease.add_directory(fid, leased, bytes_max);
        }
    }
}
