//! Resolves paths, and builds the replies to read-only namespace operations.

use std::sync::Arc;

use bb_proto::lease::{Answer, Question};
use bb_proto::meta::{
    Credentials, FileHandle, FoundEntry, NamespaceOp, NamespaceReply, SignedHandle,
};

use super::TreeClient;
use super::own_changes::is_change;
use super::query::Resolver;
use super::routes::{Route, Step, components, is_about, kind_of};
use super::store::{Cached, Key, Topic};
use crate::error::{Error, Result};
use crate::namespace::ReplyDetail;

/// A path with more symbolic links is left to the server, which detects loops.
const LINKS_MAX: u32 = 16;
const ACL_PREFIX: &[u8] = b"system.posix_acl_";

/// The end of a path, or the name at which it failed.
pub struct Resolved {
    pub step: Step,
    pub cached: Arc<Cached>,
}

/// Converts the errno of an answer.
pub fn verdict(answer: &Answer) -> Result<()> {
    if answer.errno == 0 { Ok(()) } else { Err(Error::errno_of(answer.errno, "")) }
}

impl Resolver<'_> {
    /// Looks up a place in a tree. A link is followed only at the end of an absolute path.
    pub async fn resolve(
        &self,
        base: Option<&SignedHandle>,
        path: &[u8],
        follows: bool,
    ) -> Option<Resolved> {
        let route = self.cache.lock().route(base, path)?;
        let tree = route.tree();
        self.client.take_lease(&self.cache, tree).await;
        match route {
            Route::Walk { root_depth, .. } => self.walk(tree, root_depth, path, follows).await,
            Route::Step(step, expected) => {
                let cached = self.look_up(&step, true).await?;
                is_about(&cached, expected).then_some(Resolved { step, cached })
            }
        }
    }

    /// Gives up if the path leaves the tree, or if the result depends on the server's kernel.
    async fn walk(
        &self,
        tree: u64,
        root_depth: usize,
        path: &[u8],
        follows: bool,
    ) -> Option<Resolved> {
        let mut rest: Vec<Vec<u8>> = components(path).rev().map(<[u8]>::to_vec).collect();
        let mut parents: Vec<Resolved> = Vec::new();
        let (mut links, mut may_search) = (0, false);
        let mut needs_directory = path.ends_with(b"/");
        while let Some(name) = rest.pop() {
            match &name[..] {
                b"." if may_search || !rest.is_empty() => continue,
                b".." if may_search && parents.len() > root_depth => {
                    parents.pop();
                    continue;
                }
                b"." | b".." => return None,
                _ => {}
            }
            let parent = parents.last().and_then(|parent| parent.cached.answer.entry.as_ref());
            let directory = parent.map(|parent| Arc::new(parent.handle.clone()));
            let step = Step { tree, directory, name, is_outside: parents.len() + 1 < root_depth };
            let cached = self.look_up(&step, rest.is_empty()).await?;
            let Answer { errno: 0, entry, link, .. } = &cached.answer else {
                return Some(Resolved { step, cached });
            };
            match kind_of(entry.as_ref()?) {
                libc::S_IFDIR => {
                    parents.push(Resolved { step, cached });
                    may_search = false;
                }
                libc::S_IFLNK if follows || !rest.is_empty() => {
                    // `fs.protected_symlinks` applies in a sticky directory.
                    let is_sticky = parent?.attributes.mode & libc::S_ISVTX != 0;
                    if *link.first()? == b'/' || is_sticky || links == LINKS_MAX {
                        return None;
                    }
                    needs_directory |= rest.is_empty() && link.ends_with(b"/");
                    rest.extend(components(link).rev().map(<[u8]>::to_vec));
                    (links, may_search) = (links + 1, true);
                }
                _ if rest.is_empty() && !needs_directory => return Some(Resolved { step, cached }),
                _ => return None,
            }
        }
        parents.pop()
    }

    /// False if a file of a write-back tree is unlikely to be lent, so that a server should open it
    /// without a query.
    pub async fn may_open_locally(&self, base: Option<&SignedHandle>, path: &[u8]) -> bool {
        let Some(Ok((tree, directory, name))) = self.parent(base, path).await else { return true };
        let directory = directory.fid.into();
        let now = self.client.rpc.rt().now();
        let mut state = self.cache.lock();
        let known = state.valid_answer(&Key::of_name(tree, directory, &name, self.caller), now);
        known.is_some_and(|known| known.answer.places.is_some() || known.answer.errno != 0)
            || !state.leases.of(tree).pages.is_unlent(directory, now)
    }

    /// Counts a change in a cached tree, or a lookup that an open for reading will follow.
    fn count_call(&self, base: Option<&SignedHandle>, op: &NamespaceOp) {
        let mut copy = op.clone();
        let [Some(path), _] = copy.paths_mut() else { return };
        let mut state = self.cache.lock();
        match state.burst_at(base, path) {
            Some(burst) if is_change(op) => burst.note_change(self.client.rpc.rt().now()),
            Some(burst) => burst.note_read(),
            None => {}
        }
    }

    /// Looks up the subject of an operation that the cache may be able to answer.
    async fn subject(&self, base: Option<&SignedHandle>, op: &NamespaceOp) -> Option<Resolved> {
        use NamespaceOp as Op;
        let (path, follows) = match op {
            Op::Stat(op) | Op::Lookup(op) => (&op.path, !op.no_follow),
            Op::GetXattr(op) | Op::ListXattr(op) => (&op.path, !op.no_follow),
            Op::Readlink(op) => (&op.path, false),
            Op::Access(op) => (&op.path, true),
            Op::Readdir(op) => (&op.path, true),
            _ => return None,
        };
        match self.resolve(base, path, follows).await {
            None if matches!(op, Op::Lookup(_) | Op::GetXattr(_)) => {
                let step =
                    self.cache.lock().ancestor_step(base, path, self.client.rpc.rt().now())?;
                Some(Resolved { cached: self.look_up(&step, false).await?, step })
            }
            resolved => resolved,
        }
    }

    async fn reply(
        &self,
        Resolved { step, cached }: &Resolved,
        op: &NamespaceOp,
        detail: ReplyDetail,
    ) -> Option<Result<NamespaceReply>> {
        let (entry, mut reply) = (cached.answer.entry.as_ref()?, NamespaceReply::default());
        match op {
            NamespaceOp::Lookup(_) => {
                let found = reply.entry.insert(Box::new(entry.clone()));
                found.xattr_names.take_if(|_| !detail.has_xattr_names());
            }
            NamespaceOp::Stat(_) => {
                reply.attributes = Some(entry.attributes);
                reply.file.insert(Box::<FileHandle>::default()).capability.fid = entry.handle.fid;
            }
            NamespaceOp::Readlink(_) if kind_of(entry) == libc::S_IFLNK => {
                reply.bytes.clone_from(&cached.answer.link);
            }
            NamespaceOp::Readlink(_) => return Some(Err(Error::errno_of(libc::EINVAL, ""))),
            NamespaceOp::Access(op) if op.mode == 0 => {}
            NamespaceOp::Access(_) if !cached.is_cacheable() => return None,
            NamespaceOp::Access(op) => {
                let access = self.ask(step, Topic::Asked(Question::Access(op.mode))).await?;
                // The name may have gone to another file since the lookup.
                return self
                    .is_valid(step, cached)
                    .then(|| verdict(&access.answer).map(|()| reply));
            }
            NamespaceOp::Readdir(op) if kind_of(entry) == libc::S_IFDIR => {
                let directory = Some(Arc::new(entry.handle.clone()));
                let step = Step { directory, name: Vec::new(), ..*step };
                let page = self.ask(&step, Topic::Asked(Question::List(op.after.clone()))).await?;
                (reply.entries, reply.last) = (page.answer.entries.clone(), page.answer.last);
                return Some(verdict(&page.answer).map(|()| reply));
            }
            NamespaceOp::ListXattr(_) => reply.bytes = entry.xattr_names.clone()?,
            // A write-back tree has neither of these.
            NamespaceOp::GetXattr(op)
                if [b"security.", ACL_PREFIX].iter().any(|it| op.name.starts_with(it))
                    && self.cache.lock().is_write_back(step.tree)
                    && !step.is_outside =>
            {
                return Some(Err(Error::errno_of(libc::ENODATA, "")));
            }
            NamespaceOp::GetXattr(op) => {
                let value = self.ask(step, Topic::Xattr(op.name.clone())).await?;
                reply.bytes.clone_from(&value.data);
                return self.is_valid(step, cached).then(|| verdict(&value.answer).map(|()| reply));
            }
            _ => return None,
        }
        Some(Ok(self.client.session.identity.reply(reply)))
    }

    fn is_valid(&self, step: &Step, cached: &Cached) -> bool {
        let state = self.cache.lock();
        let now = self.client.rpc.rt().now();
        let lease = state.leases.by_tree().get(&step.tree).filter(|_| cached.is_cacheable());
        lease.is_some_and(|lease| lease.covers(cached, now))
    }

    /// Keeps the reply to an ordinary request for an extended attribute. It is valid as long as the
    /// entry, which was looked up before.
    fn keep_xattr(&self, subject: &Resolved, name: &[u8], reply: &Result<NamespaceReply>) {
        let (errno, data) = match reply.as_ref().map_err(Error::errno) {
            Ok(reply) => (0, reply.bytes.clone()),
            Err(errno @ (libc::ENODATA | libc::EACCES)) => (errno, Vec::new()),
            Err(_) => return,
        };
        let Answer { version, keys, .. } = &subject.cached.answer;
        let answer = Answer { errno, version: *version, keys: keys.clone(), ..Answer::default() };
        let key = Key::new(&subject.step, Topic::Xattr(name.to_vec()), self.caller);
        self.cache.lock().store.add_answer(
            key,
            &Arc::new(Cached { answer, data, own: subject.cached.own, expires: None }),
        );
    }
}

/// False for the attributes that a file system computes, which change without a recall.
fn is_stored_xattr(name: &[u8]) -> bool {
    [&b"user."[..], b"security.", ACL_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// Makes an operation act on the file that was looked up, whatever its path names by now.
fn by_handle(entry: &FoundEntry, mut op: NamespaceOp) -> NamespaceOp {
    op.paths_mut().into_iter().flatten().for_each(Vec::clear);
    crate::Place::Handle(&crate::Entry::new(entry.clone()).handle).wrap(None, op)
}

impl TreeClient {
    /// Runs a namespace operation in a cluster that has trees.
    pub(crate) async fn namespace_op_with_trees(
        &self,
        caller: &Credentials,
        op: NamespaceOp,
        detail: ReplyDetail,
        registers: bool,
    ) -> Result<NamespaceReply> {
        let (bases, plain) = match &op {
            NamespaceOp::At(at) => ([&at.base, &at.to_base], at.op.as_ref().unwrap_or(&op)),
            op => ([&None, &None], op),
        };
        let will_read = detail == ReplyDetail::EntryAndOpen;
        let resolver = Resolver { registers, will_read, ..Resolver::new(self, caller).await };
        if is_change(plain) || will_read {
            resolver.count_call(bases[0].as_ref(), plain);
        }
        let may_query = match plain {
            NamespaceOp::Lookup(op) if will_read => {
                Box::pin(resolver.may_open_locally(bases[0].as_ref(), &op.path)).await
            }
            _ => true,
        };
        if may_query && let Some(subject) = resolver.subject(bases[0].as_ref(), plain).await {
            verdict(&subject.cached.answer)?;
            if let Some(reply) = resolver.reply(&subject, plain, detail).await {
                return reply;
            }
            if let (NamespaceOp::GetXattr(get), Some(entry)) = (plain, &subject.cached.answer.entry)
                && is_stored_xattr(&get.name)
            {
                let op = by_handle(entry, plain.clone());
                let reply = self.send_tracked(&resolver, op, detail).await;
                if !reply.as_ref().is_err_and(|error| error.errno() == libc::ESTALE) {
                    resolver.keep_xattr(&subject, &get.name, &reply);
                    return reply;
                }
            }
        }
        for base in bases.into_iter().flatten() {
            self.verify_ancestor(caller, base.fid.into()).await?;
        }
        // For a lookup: the tree of its place.
        let looked_up = match plain {
            NamespaceOp::Lookup(op) | NamespaceOp::Stat(op) => Some(
                resolver.cache.lock().route(bases[0].as_ref(), &op.path).map(|route| route.tree()),
            ),
            _ => None,
        };
        let reply = self.send_tracked(&resolver, op, detail).await?;
        let entry = reply.entry.as_deref();
        let is_file =
            reply.file.is_some() || entry.is_some_and(|entry| kind_of(entry) == libc::S_IFREG);
        match (looked_up, entry) {
            (Some(Some(tree)), _) if is_file => {
                resolver.cache.lock().leases.of(tree).burst.note_lookup();
            }
            // The file may have left a tree.
            (Some(None), Some(entry)) => {
                resolver.cache.lock().store.origins.remove(&entry.handle.fid.into());
            }
            _ => {}
        }
        Ok(reply)
    }
}
