//! Recalls cached answers before a change, and keeps them out of all caches until it has ended. See
//! [`bb_proto::lease`] and invariant 21 (cached trees).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::FoundFile;
use bb_cluster::Tree;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_proto::lease::{
    ABSENCE_MAX, Change, ChangeReply, EVERYTHING, FileCacheable, LOCATION_TIME, WAIT_MAX, file_key,
    owner_of,
};
use bb_proto::meta::{
    BfsHandle, Credentials, FileHandle, FileOpen, FileSize, FileTruncate, PFid, decode,
};
use bb_proto::write_back::synthetic;
use bb_proto::{Capability, Code, Commit, Failure, Fid, Kind, Rights};
use bb_runtime::{Instant, boxed};
use bb_transport::{Incoming, Role};
use futures_util::future::{LocalBoxFuture, select, try_join_all};

use super::{FileContext, FileService, fid_of};

/// How long a change waits for its recalls and for other changes of the same name.
const RECALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The trees that may have cached a file.
#[derive(Clone)]
pub struct Whereabouts {
    /// Their ids.
    pub trees: Vec<u64>,
    /// False if the file has several names or no known path. All cached trees are then listed.
    pub is_known: bool,
    /// The time before the search.
    pub found_at: Instant,
}

/// The keys that a change affects, by tree.
#[derive(Default)]
pub struct Affected {
    changes: BTreeMap<u64, Change>,
    /// All keys, also those that no tree has now.
    keys: Vec<u64>,
    /// The files whose trees were looked up.
    located: Vec<(BfsHandle, Whereabouts)>,
    lingers: bool,
}

impl Affected {
    /// Adds a key in each of `trees`.
    pub fn add(&mut self, trees: &[u64], key: u64) {
        self.keys.push(key);
        for tree in trees {
            self.changes.entry(*tree).or_default().keys.push(key);
        }
    }

    /// True if the change needs no hold.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Adds a key that concurrent changes must hold in turn.
    pub fn add_exclusive(&mut self, tree: u64, key: u64) {
        self.add(&[tree], key);
        self.changes.entry(tree).or_default().exclusive.push(key);
    }

    /// Notes that the trees of the keys follow from those of `file`. A slow change checks them again.
    pub fn relies_on(&mut self, file: &BfsHandle, found: &Whereabouts) {
        self.located.push((file.clone(), found.clone()));
    }

    /// Marks a change that may bring files into a tree. See [`bb_proto::lease::LINGER_TIME`].
    pub fn linger(&mut self) {
        self.lingers = !Mutant::SkipLinger.is_active();
    }
}

/// The replies of all owners to one request for a hold.
struct Held {
    until: Instant,
    has_absent_holder: bool,
}

impl FileContext {
    /// False if no change needs a recall.
    pub fn has_trees(&self) -> bool {
        !self.shared.annex().trees.is_empty()
    }

    /// The cached trees.
    pub fn all_trees(&self) -> Vec<u64> {
        let annex = self.shared.annex();
        // No file of the BFS is in a write-back tree.
        annex.listed_trees().filter(|tree| tree.write_back.is_none()).map(|tree| tree.id).collect()
    }

    /// Finds a path of a file. The kernel may report one from before another node's rename, so a
    /// lookup must confirm it.
    #[inline(never)]
    pub fn locate<'a>(
        &'a self,
        file: &'a BfsHandle,
    ) -> LocalBoxFuture<'a, Option<(Vec<u8>, FoundFile)>> {
        boxed(|| async move {
            let path = self.bfs.path_of(file).await.ok()??;
            let found = self.bfs.lookup(&Credentials::default(), &path, true).await.ok()?;
            (found.bfs_handle == *file).then_some((path, found))
        })
    }

    /// The trees that may have cached a file of any type.
    pub async fn trees_of(&self, file: &BfsHandle) -> Whereabouts {
        let found_at = self.rt.now();
        let known = |trees| Whereabouts { trees, is_known: true, found_at };
        if let Some((tree, _)) = synthetic(file) {
            return known(vec![tree]);
        }
        let annex = self.shared.annex();
        let fid = fid_of(file);
        // Thousands of scratch directories can share an ancestor, whose changes must not recall in each
        // of them. Mounts do not cache such an ancestor under a tree's lease.
        let recalls = |tree: &&Tree| tree.scratch().is_none() || tree.root() == fid;
        let through: Vec<u64> =
            annex.trees_through(fid).filter(recalls).map(|tree| tree.id).collect();
        if annex.has_only_active_write_back_trees() || annex.trees_through(fid).next().is_some() {
            return known(through);
        }
        match self.locate(file).await {
            Some((path, found)) if !has_other_names(&found) => {
                known(annex.tree_of(&path).iter().map(|tree| tree.id).collect())
            }
            _ => Whereabouts { trees: self.all_trees(), is_known: false, found_at },
        }
    }

    /// The former and the present trees of those files of a slow change that have moved.
    async fn trees_of_moves(&self, affected: &mut Affected) -> Vec<u64> {
        let mut trees = Vec::new();
        for (file, known) in &mut affected.located {
            if self.rt.now() >= known.found_at + LOCATION_TIME
                && !Mutant::TrustOldLocation.is_active()
            {
                let former = std::mem::replace(known, Box::pin(self.trees_of(file)).await);
                if former.trees != known.trees {
                    trees.extend(former.trees.iter().chain(&known.trees));
                }
            }
        }
        trees
    }

    /// Asks a regular file's partition whether the file may be cached.
    #[inline(never)]
    pub fn is_cacheable(&self, fid: Fid) -> LocalBoxFuture<'_, Result<bool, Failure>> {
        boxed(|| async move {
            let reply: FileCacheable =
                self.call_file(Kind::FileCacheable, fid, &PFid::from(fid)).await?;
            Ok(reply.is_cacheable)
        })
    }

    /// Runs a change of one file's attributes or contents.
    pub async fn change_file<T>(
        &self,
        file: &BfsHandle,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut affected = Affected::default();
        let found = self.trees_of(file).await;
        affected.relies_on(file, &found);
        affected.add(&found.trees, file_key(fid_of(file)));
        self.hold(affected, change).await
    }

    /// Removes a file from all caches.
    pub async fn recall_file(&self, file: &BfsHandle) -> Result<(), Failure> {
        // A write that no open announces must fail once its tree may have been published for good.
        let annex = self.shared.annex();
        if synthetic(file).is_some_and(|(id, _)| !annex.tree(id).is_some_and(Tree::is_active)) {
            return Err(Failure::errno(libc::ESTALE, "the file's write-back tree has ended"));
        }
        if !self.has_trees() {
            return Ok(());
        }
        self.recall_cached_file(file).await
    }

    #[inline(never)]
    fn recall_cached_file<'a>(
        &'a self,
        file: &'a BfsHandle,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move { self.change_file(file, async { Ok(()) }).await })
    }

    /// Recalls a key that only the cache `holder` can have, and that it never gets again. Returns true
    /// if a holder may have missed a recall.
    pub async fn recall_from(&self, tree: u64, holder: u64, key: u64) -> Result<bool, Failure> {
        let annex_epoch = self.shared.annex().epoch;
        let change = Change { tree, annex_epoch, holder, keys: vec![key], ..Change::default() };
        Ok(self.acquire(&[change]).await?.has_absent_holder)
    }

    /// Empties all caches of a tree.
    #[inline(never)]
    pub fn recall_tree(&self, tree: u64) -> LocalBoxFuture<'_, Result<(), Failure>> {
        boxed(|| async move {
            let mut affected = Affected::default();
            affected.add(&[tree], EVERYTHING);
            self.hold(affected, async { Ok(()) }).await
        })
    }

    /// Runs `change` while no cache has the affected keys. After `Busy`, it may have taken effect.
    pub async fn hold<T>(
        &self,
        affected: Affected,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.hold_for_removal(affected, &Cell::new(false), change).await
    }

    /// Like [`Self::hold`]. If a holder may have missed the recall, this sets `has_absent_holder`
    /// before the change starts.
    pub async fn hold_for_removal<T>(
        &self,
        mut affected: Affected,
        has_absent_holder: &Cell<bool>,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let changes = std::mem::take(&mut affected.changes);
        let lingers = affected.lingers;
        let checked = async {
            if !self.trees_of_moves(&mut affected).await.is_empty() {
                return Err(Failure::new(Code::Busy, "the file has moved between cached trees"));
            }
            let result = change.await;
            let trees = self.trees_of_moves(&mut affected).await;
            if !trees.is_empty() {
                let mut late = Affected::default();
                affected.keys.iter().for_each(|key| late.add(&trees, *key));
                let nothing = std::future::ready(Ok(()));
                Box::pin(self.hold_keys(late.changes, lingers, has_absent_holder, nothing)).await?;
            }
            result
        };
        self.hold_keys(changes, lingers, has_absent_holder, pin!(checked)).await
    }

    async fn hold_keys<T>(
        &self,
        changes: BTreeMap<u64, Change>,
        lingers: bool,
        has_absent_holder: &Cell<bool>,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        if changes.is_empty() {
            return change.await;
        }
        let (id, annex_epoch) = (self.rt.random_u64(), self.shared.annex().epoch);
        let complete = |(tree, keys)| Change { tree, annex_epoch, id, ..keys };
        let requests: Vec<Change> = changes.into_iter().map(complete).collect();
        let result = Box::pin(self.run_held(&requests, has_absent_holder, change)).await;
        for Change { tree, keys, .. } in requests {
            let ctx = self.clone();
            let end = Change { tree, id, lingers, ..Change::default() };
            // If this fails, the hold expires.
            let ended = self.rt.spawn(async move { drop(ctx.send_change(&end).await) });
            if keys.contains(&EVERYTHING) {
                // Until then, all queries are declined.
                let _ = ended.await;
            }
        }
        result
    }

    async fn run_held<T>(
        &self,
        requests: &[Change],
        has_absent_holder: &Cell<bool>,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let held = self.acquire(requests).await?;
        has_absent_holder.update(|had| had || held.has_absent_holder);
        let until = Cell::new(held.until);
        let renew = async {
            loop {
                self.rt.sleep(WAIT_MAX).await;
                until.set(self.acquire(requests).await.map_or(until.get(), |held| held.until));
            }
        };
        let (result, _) = select(pin!(change), pin!(renew)).await.factor_first();
        if self.rt.now() >= until.get() {
            // The hold has lapsed, so the old state may have been cached again.
            let recalled = self.acquire(requests).await;
            return result.and_then(|done| recalled.map(|_| done));
        }
        result
    }

    #[inline(never)]
    fn acquire<'a>(&'a self, requests: &'a [Change]) -> LocalBoxFuture<'a, Result<Held, Failure>> {
        boxed(|| async move {
            let deadline = self.rt.now() + RECALL_TIMEOUT;
            while self.rt.now() < deadline {
                let sent_at = self.rt.now();
                let replies =
                    try_join_all(requests.iter().map(|one| self.send_change(one))).await?;
                let held_ms = replies.iter().map(|reply| reply.held_ms).min().unwrap_or(0);
                let until = sent_at + Duration::from_millis(held_ms.into());
                if self.rt.now() < until {
                    let has_absent_holder = replies.iter().any(|reply| reply.has_absent_holder);
                    return Ok(Held { until, has_absent_holder });
                }
            }
            Err(Failure::new(Code::Busy, "waiting for another change in a cached tree"))
        })
    }

    #[inline(never)]
    fn send_change<'a>(
        &'a self,
        request: &'a Change,
    ) -> LocalBoxFuture<'a, Result<ChangeReply, Failure>> {
        boxed(|| async move {
            let owner = owner_of(request.tree, self.shared.map().partition_count());
            self.call(Kind::TreeChange, owner, request).await
        })
    }
}

/// True if the file has hard links, which can be in any tree.
pub const fn has_other_names(found: &FoundFile) -> bool {
    found.attributes.links > 1 && found.attributes.mode & libc::S_IFMT != libc::S_IFDIR
}

impl FileService {
    /// A new writer recalls the file after it has registered its open.
    pub fn cacheable(&self, partition: &Partition, fid: Fid) -> FileCacheable {
        // A writer cannot reclaim its open without a record.
        let may_change = self.may_have_writer(fid) && partition.file(fid).is_some()
            || self.records.is_quarantined(partition, fid)
            || self
                .records
                .record(partition, fid)
                .is_some_and(|record| record.rare().truncating.is_some());
        FileCacheable { is_cacheable: !may_change }
    }

    /// Serves an open with [`FileOpen::is_for_absent_holders`]. After a failover, the grace period
    /// takes its place.
    pub(super) async fn open_for_absent_holders(
        self: Rc<Self>,
        partition: &Rc<Partition>,
        request: FileOpen,
    ) -> Result<FileHandle, Failure> {
        let fid = request.fid.into();
        let open_id = request.open_id;
        let handle = self.open(partition, FileOpen { session: 0, ..request }).await;
        let rt = self.ctx.rt.clone();
        let partition = partition.clone();
        rt.spawn(async move {
            self.ctx.rt.sleep(ABSENCE_MAX).await;
            if partition.serves() {
                self.close(&partition, fid, open_id);
            }
        });
        handle
    }

    /// True if the file's write-back tree ends or has ended in spite of its opens.
    fn is_abandoned(&self, partition: &Partition, fid: Fid) -> bool {
        let Some(id) = partition.state().files.get(fid).and_then(|record| record.key.tree()) else {
            return false;
        };
        self.ctx.shared.annex().tree(id).is_none_or(|tree| {
            !tree.is_active()
                && tree
                    .write_back
                    .as_ref()
                    .is_some_and(|details| details.is_forced || details.is_sealed)
        })
    }

    /// The file that a client changes with `request`, if the server knows of no writer. That happens
    /// after a session has expired, or an open was not reclaimed in time. The file may be cached.
    /// The same holds for a file whose tree was ended by force, where the request must fail.
    pub fn written_without_open(
        &self,
        partition: &Partition,
        request: &Incoming,
    ) -> Option<BfsHandle> {
        if request.peer.role != Role::Client
            || !(self.ctx.has_trees() || self.ctx.shared.annex().has_format_14)
        {
            return None;
        }
        let body = &request.body;
        let Capability { fid, rights, .. } = match request.header.kind {
            Kind::Commit => Commit::decode(body).ok()?.capability,
            Kind::FileSize | Kind::FileClose => (&decode::<FileSize>(body).ok()?.capability).into(),
            Kind::FileTruncate | Kind::FileTruncateAhead => {
                (&decode::<FileTruncate>(body).ok()?.capability).into()
            }
            _ => return None,
        };
        // After a failover, most writers are unknown. Their data must not wait for recalls.
        let is_only_data = request.header.kind == Kind::Commit && Commit::closing(body).is_none();
        let is_known =
            if is_only_data { self.may_have_writer(fid) } else { self.opens.has_writer(fid) };
        if is_known && !self.is_abandoned(partition, fid) || !rights.allows(Rights::WRITE) {
            return None;
        }
        Some(self.records.bfs_handle(&self.records.record(partition, fid)?.key))
    }
}
