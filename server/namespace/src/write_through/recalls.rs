//! Finds the cached answers that an operation affects, and holds them while it runs. See invariant
//! 21 (cached trees).
//!
//! The operation's paths are first anchored at handles. Otherwise a concurrent rename could lead
//! it to a file that was not recalled. Without any tree, only the changes that may have to wait for
//! directory leases come here.

use std::cell::Cell;
use std::time::Duration;

use bb_bfs::anchor::{anchored, is_anchored, is_name, split};
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_files::holds::{Affected, Whereabouts, has_other_names};
use bb_files::stamp::stamp_of;
use bb_mutants::Mutant;
use bb_partition::session::NamespaceIntent;
use bb_proto::lease::{EVERYTHING, file_key, listing_key, name_key};
use bb_proto::meta::{
    BfsHandle, FileHandle, FileOpen, Namespace as Request, NamespaceOp, NamespaceReply,
};
use bb_proto::{Code, Failure, Fid, Kind, SessionId, partition_of_session};
use futures_util::future::{FutureExt, LocalBoxFuture};

use super::WriteThrough;
use crate::access::is_regular;
use crate::duplicates::is_retryable;

/// The changes in one directory share the search for its tree. Each has at least half of
/// [`bb_proto::lease::LOCATION_TIME`] left.
const LOCATION_REUSE_TIME: Duration = Duration::from_millis(500);

/// Runs an operation with the anchored form of its request.
type Run<'a, T> = &'a dyn Fn(Request) -> LocalBoxFuture<'a, Result<T, Failure>>;

/// The files that an operation on names removes, moves or links.
#[derive(Default)]
pub(super) struct NamedFiles<'a> {
    /// The source and the victim in its intent.
    handles: Vec<&'a BfsHandle>,
    /// True for the unlink of a file's only name.
    is_only_name: bool,
    /// The cached trees whose root it moves or removes.
    pub displaced_trees: Vec<u64>,
    /// Set if the operation has waited for a recall, so that its names may have other files.
    pub has_waited: Cell<bool>,
    /// Set if a holder may have missed that recall, and so may have the files open.
    pub has_absent_holder: Cell<bool>,
}

impl<'a> NamedFiles<'a> {
    pub fn of(intent: &'a NamespaceIntent, displaced_trees: Vec<u64>) -> Self {
        let is_unlink = matches!(intent.request.op, Some(NamespaceOp::Unlink(_)));
        Self {
            handles: intent.source.iter().chain(&intent.victim).collect(),
            is_only_name: is_unlink && intent.links.is_some_and(|count| count.links == 1),
            displaced_trees,
            ..Self::default()
        }
    }
}

/// An anchored path that an operation changes, and the trees that may have cached its directory.
type ChangedName = (Vec<u8>, Vec<u64>);

impl WriteThrough {
    /// Runs an operation that has no intent of its own.
    pub(super) async fn run_idempotent(
        &self,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        // The other changes of attributes look up their file themselves.
        let needs_lookup = matches!(
            request.op,
            Some(
                NamespaceOp::Chmod(_)
                    | NamespaceOp::Chown(_)
                    | NamespaceOp::SetXattr(_)
                    | NamespaceOp::RemoveXattr(_)
            )
        );
        if !(self.ctx.has_trees() || needs_lookup && self.holds_directories()) {
            return self.apply_idempotent(request).await;
        }
        let run = |request| async move { self.apply_idempotent(&request).await }.boxed_local();
        let no_follow = match &request.op {
            Some(NamespaceOp::Open(op)) if op.flags & libc::O_CREAT != 0 => {
                return Box::pin(self.create_if_missing(request, &run)).await;
            }
            Some(NamespaceOp::Chmod(_) | NamespaceOp::Chown(_) | NamespaceOp::Utimens(_)) => false,
            Some(NamespaceOp::SetAttributes(op)) => op.no_follow,
            Some(NamespaceOp::SetXattr(op) | NamespaceOp::RemoveXattr(op)) => op.no_follow,
            // An open for writing recalls its file when it registers.
            _ => return self.apply_idempotent(request).await,
        };
        Box::pin(self.change_attributes(request, no_follow, needs_lookup, &run)).await
    }

    async fn change_attributes(
        &self,
        original: &Request,
        no_follow: bool,
        holds_directory: bool,
        run: Run<'_, NamespaceReply>,
    ) -> Result<NamespaceReply, Failure> {
        let mut request = original.clone();
        let Some([Some(path), _]) = request.op.as_mut().map(NamespaceOp::paths_mut) else {
            return run(request).await;
        };
        let found = self.ctx.bfs.lookup(&request.credentials, path, no_follow).await;
        let found = self.check_found(found).await?;
        *path = anchored(&found.bfs_handle, b"");
        let change = async {
            let change = self.run_anchored(original, request, run);
            match holds_directory {
                true => self.hold_if_directory(original, &found, change).await,
                false => change.await,
            }
        };
        self.ctx.change_file(&found.bfs_handle, change).await
    }

    async fn create_if_missing(
        &self,
        request: &Request,
        run: Run<'_, NamespaceReply>,
    ) -> Result<NamespaceReply, Failure> {
        let follows = matches!(&request.op, Some(NamespaceOp::Open(op))
            if !is_anchored(&op.path) && op.flags & libc::O_NOFOLLOW == 0);
        match self.change_names(request, &NamedFiles::default(), run).await {
            Err(failure) if failure.errno == libc::ELOOP && follows => {}
            result => return result,
        }
        match run(super::create::without_creation(request)).await {
            Err(failure) if failure.errno == libc::ENOENT => {}
            Ok(reply) if reply.file.is_none() => return Err(Failure::errno(libc::EISDIR, "")),
            result => return result,
        }
        // The name is a dangling symbolic link, so the new file can be anywhere.
        let mut affected = Affected::default();
        affected.add(&self.ctx.all_trees(), EVERYTHING);
        self.ctx.hold(affected, self.run_anchored(request, request.clone(), run)).await
    }

    /// Runs an operation that creates, removes or renames names.
    pub(super) async fn change_names<T>(
        &self,
        original: &Request,
        named: &NamedFiles<'_>,
        run: Run<'_, T>,
    ) -> Result<T, Failure> {
        let files = &named.handles;
        let (mut request, mut affected) = (original.clone(), Affected::default());
        let linked = files.first().filter(|_| matches!(request.op, Some(NamespaceOp::Link(_))));
        // The linked file, and the directories of the changed names.
        let mut places: Vec<(Fid, Whereabouts)> = Vec::new();
        if let Some(file) = linked {
            let found = self.ctx.trees_of(file).await;
            affected.relies_on(file, &found);
            affected.add(&found.trees, file_key(fid_of(file)));
            places.push((fid_of(file), found));
        }
        let mut names = Vec::new();
        let paths = request.op.iter_mut().flat_map(NamespaceOp::paths_mut).flatten();
        for path in paths.skip(linked.is_some().into()) {
            let Some((directory, name)) = self.split_name(original, path).await? else { continue };
            *path = anchored(&directory, &name);
            let fid = fid_of(&directory);
            if places.last().is_none_or(|(last, _)| *last != fid) {
                places.push((fid, self.trees_listing(&directory, &mut affected).await));
            }
            let trees = places[places.len() - 1].1.trees.clone();
            affected.add(&trees, listing_key(fid));
            match trees[..] {
                [tree] => affected.add_exclusive(tree, name_key(fid, &name)),
                // Exclusive keys at several owners could deadlock.
                _ => affected.add(&trees, name_key(fid, &name)),
            }
            let may_be_cached = !trees.is_empty() || self.ctx.has_trees() && !named.is_only_name;
            if !files.is_empty() && linked.is_none() && may_be_cached {
                files.iter().for_each(|file| affected.add(&trees, file_key(fid_of(file))));
                names.push((path.clone(), trees));
            }
        }
        if let [(_, from), (_, to)] = &places[..] {
            Box::pin(self.add_crossing([from, to], files, &mut affected)).await?;
        }
        if matches!(request.op, Some(NamespaceOp::Rename(_) | NamespaceOp::Rmdir(_))) {
            // A slow rename also recalls this if its directories change their trees meanwhile.
            affected.add(&named.displaced_trees, EVERYTHING);
        }
        if !named.displaced_trees.is_empty() {
            affected.linger();
        }
        let is_affected = !affected.is_empty();
        let change = async {
            // The names are held, so they keep their files from here on.
            let further = self.files_at(&names, files).await?;
            named.has_waited.set(is_affected || !further.is_empty());
            let change = self.run_anchored(original, request, run);
            self.ctx.hold_for_removal(further, &named.has_absent_holder, change).await
        };
        self.ctx.hold_for_removal(affected, &named.has_absent_holder, change).await
    }

    /// Opens the files of an unlink or a rename on behalf of the holders that have missed its recall.
    /// A file that is only moved may leave the tree, and be removed without another recall.
    pub(super) async fn open_for_absent_holders(
        &self,
        intent: &NamespaceIntent,
    ) -> Result<(), Failure> {
        let request = &intent.request;
        if !matches!(request.op, Some(NamespaceOp::Unlink(_) | NamespaceOp::Rename(_)))
            || Mutant::ForgetAbsentHolder.is_active()
        {
            return Ok(());
        }
        let open = async |file: &BfsHandle| {
            let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(file)).await;
            let found = found.map_err(|error| to_failure(&error))?;
            if !is_regular(&found) {
                return Ok(());
            }
            let open = FileOpen {
                fid: fid_of(file).into(),
                bfs_handle: file.clone(),
                session: request.session,
                stamp: stamp_of(&found),
                open_id: self.ctx.rt.random_u64().max(1),
                ctime_ns: found.ctime_ns,
                tick: request.sent_tick,
                file_owner: Some((&found).into()),
                admits_quarantined: true,
                is_for_absent_holders: true,
                ..FileOpen::default()
            };
            self.ctx.call_file::<_, FileHandle>(Kind::FileOpen, fid_of(file), &open).await.map(drop)
        };
        for file in intent.source.iter().chain(&intent.victim) {
            match open(file).await {
                // The operation itself finds out that the file is gone.
                Err(failure) if failure.kind() == Code::StaleFile => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Recalls the keys of an in-doubt operation, whose call may have outlasted its server's hold.
    pub(super) async fn recall_intent(&self, intent: &NamespaceIntent) -> Result<(), Failure> {
        if !self.ctx.has_trees() {
            return Ok(());
        }
        for file in intent.source.iter().chain(&intent.victim) {
            self.ctx.recall_file(file).await?;
        }
        let nothing = |_| async { Ok(()) }.boxed_local();
        match Box::pin(self.change_names(&intent.request, &NamedFiles::default(), &nothing)).await {
            // The directory is no longer at its path.
            Err(failure) if !is_retryable(&failure) => {
                for tree in self.ctx.all_trees() {
                    self.ctx.recall_tree(tree).await?;
                }
                Ok(())
            }
            result => result,
        }
    }

    /// Whether a directory in which the request changes a name no longer exists.
    pub(super) async fn has_lost_directory(&self, mut request: Request) -> bool {
        for path in request.op.iter_mut().flat_map(NamespaceOp::paths_mut).flatten() {
            if let Ok(Some((directory, [_, ..]))) = split(path)
                && let Err(error) = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&directory)).await
                && to_failure(&error).kind() == Code::StaleFile
            {
                return true;
            }
        }
        false
    }

    /// The directory and the last name of a path. Without them, the operation changes no name.
    async fn split_name(
        &self,
        request: &Request,
        path: &[u8],
    ) -> Result<Option<(BfsHandle, Vec<u8>)>, Failure> {
        if let Some((directory, name)) = split(path).map_err(|error| to_failure(&error))? {
            return Ok(is_name(name).then(|| (directory, name.to_vec())));
        }
        let parts = path.split(|byte| *byte == b'/');
        let mut parts: Vec<&[u8]> = parts.filter(|part| !matches!(*part, b"" | b".")).collect();
        let Some(name) = parts.pop().filter(|name| is_name(name)) else { return Ok(None) };
        let parent = [b"/", &parts.join(&b'/')[..]].concat();
        let found = self.ctx.bfs.lookup(&request.credentials, &parent, false).await;
        Ok(Some((self.check_found(found).await?.bfs_handle, name.to_vec())))
    }

    /// The trees that may have cached a directory's names. In an ancestor, the only cached name leads
    /// to the root, and its change recalls everything.
    async fn trees_listing(&self, directory: &BfsHandle, affected: &mut Affected) -> Whereabouts {
        let fid = fid_of(directory);
        let annex = self.ctx.shared.annex();
        let now = self.ctx.rt.now();
        if annex.trees_through(fid).any(|tree| tree.root() != fid) {
            return Whereabouts { trees: Vec::new(), is_known: true, found_at: now };
        }
        let is_recent = |(epoch, found): &(u64, Whereabouts)| {
            *epoch == annex.epoch && found.is_known && now < found.found_at + LOCATION_REUSE_TIME
        };
        let found = match self.locations.get(&fid).filter(is_recent) {
            Some((_, found)) => found,
            None => {
                let found = self.ctx.trees_of(directory).await;
                self.locations.set(fid, (annex.epoch, found.clone()));
                found
            }
        };
        affected.relies_on(directory, &found);
        found
    }

    /// The further keys of the files at `names`: those that have replaced an `expected` file, and
    /// those with hard links.
    async fn files_at(
        &self,
        names: &[ChangedName],
        expected: &[&BfsHandle],
    ) -> Result<Affected, Failure> {
        let mut affected = Affected::default();
        for (path, trees) in names {
            let found = match self.lookup_as_server(path).await {
                Err(failure) if failure.kind() == Code::StaleFile => None,
                found => found?,
            };
            let Some(found) = found else { continue };
            let key = file_key(fid_of(&found.bfs_handle));
            if has_other_names(&found) {
                affected.add(&self.ctx.all_trees(), key);
            } else if !expected.contains(&&found.bfs_handle) {
                affected.add(trees, key);
            }
        }
        Ok(affected)
    }

    async fn run_anchored<T>(
        &self,
        original: &Request,
        request: Request,
        run: Run<'_, T>,
    ) -> Result<T, Failure> {
        // A recall can take seconds, in which another primary may have served a retry.
        let (shared, map) = (&self.ctx.shared, self.ctx.shared.map());
        let partition = partition_of_session(SessionId(request.session), map.partition_count());
        let is_primary = map.partition(partition).is_some_and(|one| one.primary == shared.node.0);
        if !is_primary || !shared.lease.is_valid(map.epoch) {
            return Err(Failure::new(
                Code::Fenced,
                "the session's primary changed during a recall",
            ));
        }
        let result = run(request).await;
        let is_absolute = |path: &mut Vec<u8>| !is_anchored(path);
        if result.as_ref().is_err_and(|failure| failure.kind() == Code::StaleFile)
            && original
                .op
                .clone()
                .iter_mut()
                .flat_map(NamespaceOp::paths_mut)
                .flatten()
                .all(is_absolute)
        {
            // The caller has named no handle. Its retry resolves the path again.
            return Err(Failure::new(Code::Busy, "the path changed during the operation"));
        }
        result
    }
}
