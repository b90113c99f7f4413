//! Lists the unsynced ranges that cannot be read. Each page is computed for its request: it takes
//! some unsynced fragments, asks their homes about the groups, and the files' partitions about the
//! paths.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_partition::region::mutation::Range;
use bb_partition::rollback::OutdatedGroups;
use bb_partition::{Partition, PartitionState};
use bb_proto::lost::{
    Damage, FilePaths, FilePathsReply, LostFile, LostList, LostListReply, LostRange, Position,
};
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, PgId, RegionIndex};
use futures_util::future::join_all;

use super::damage::{self, Verdicts, damage_of};
use super::{LostService, call};

/// Maximum number of regions and fragments that one page visits.
const PAGE_STEPS: usize = 65_536;
/// Maximum number of ranges that one page checks. Each takes up to 30 bytes in the reply.
const PAGE_RANGES: usize = 4_096;
/// Maximum number of files in one page. Each path takes up to 4 KiB in the reply.
const PAGE_FILES: usize = 96;

/// How long the path of a file in a write-back tree may take. Its directories may be offline.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);

/// An unsynced range, which may be damaged.
struct Candidate {
    partition: Rc<Partition>,
    /// The position of the partition in the request.
    number: u32,
    fid: Fid,
    range: Range,
    /// The group, or `None` for an unknown range.
    pg: Option<PgId>,
}

/// The candidates of a page.
#[derive(Default)]
struct Page {
    candidates: Vec<Candidate>,
    steps: usize,
}

impl Page {
    /// Counts one step. Returns false if the page is full.
    const fn step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= PAGE_STEPS && self.candidates.len() < PAGE_RANGES
    }

    /// Adds the candidates of a partition. Returns where to continue, if the page is full first.
    fn scan(
        &mut self,
        partition: &Rc<Partition>,
        number: u32,
        from: Option<Position>,
    ) -> Option<Position> {
        let state = partition.state();
        let (first, offset) = from.map_or((Fid(0), 0), |from| (from.fid.into(), from.offset));
        for (id, region) in state.regions.iter_from(first, offset) {
            let position = |offset| Some(Position { fid: id.fid.into(), offset });
            let start = region.start(id.region).max(if id.fid == first { offset } else { 0 });
            if !self.step() {
                return position(start);
            }
            if !region.has_unsynced() {
                continue;
            }
            let mut unknown = region.unknown(start, u64::MAX).peekable();
            let mut extents = region.fragments().extents(start, u64::MAX).peekable();
            loop {
                let limit = unknown.peek().map_or(u64::MAX, |range| range.start);
                let (range, pg, is_unsynced) = match extents.next_if(|e| e.offset < limit) {
                    Some(extent) => {
                        let pg = extent.unsynced_group().map(|at| state.pgs.id(at));
                        (Range { start: extent.offset, end: extent.end() }, pg, pg.is_some())
                    }
                    None => match unknown.next() {
                        Some(range) => (range, None, true),
                        None => break,
                    },
                };
                if !self.step() {
                    return position(range.start);
                }
                if is_unsynced {
                    let partition = partition.clone();
                    self.candidates.push(Candidate { partition, number, fid: id.fid, range, pg });
                }
            }
        }
        None
    }
}

impl LostService {
    pub(super) async fn list(&self, request: &LostList) -> Result<LostListReply, Failure> {
        if !self.ctx.shared.lease.is_valid(self.ctx.shared.map().epoch) {
            return Err(Failure::new(Code::Fenced, "this node has no valid lease"));
        }
        let (mut page, mut reply) = (Page::default(), LostListReply::default());
        let mut from = request.from;
        for id in request.partitions.iter().map(|id| PartitionId(*id)) {
            match self.host.partition(id).filter(|_| !self.is_unexamined(id)) {
                Some(partition) => reply.next = page.scan(&partition, reply.finished, from),
                None => reply.unchecked.push(id.0),
            }
            from = None;
            if reply.next.is_some() {
                break;
            }
            reply.finished += 1;
            if !page.step() {
                break;
            }
        }
        let pgs = page.candidates.iter().filter_map(|candidate| candidate.pg).collect();
        let verdicts = damage::query(&self.ctx, &pgs).await;
        for candidate in &page.candidates {
            let Candidate { fid, range, .. } = *candidate;
            let damage = self.damage_of(&candidate.partition.state(), candidate.pg, &verdicts);
            let outdated = OutdatedGroups::of(&self.ctx.shared, candidate.partition.id());
            let is_outdated = outdated.zip(candidate.pg).is_some_and(|(old, pg)| old.contain(pg));
            let damage = match damage {
                Damage::None if is_outdated => LostRange::OUTDATED,
                Damage::None => continue,
                damage => damage.into(),
            };
            if reply.files.last().is_none_or(|file| Fid::from(file.fid) != fid) {
                if reply.files.len() == PAGE_FILES {
                    reply.finished = candidate.number;
                    reply.next = Some(Position { fid: fid.into(), offset: range.start });
                    break;
                }
                reply.files.push(LostFile { fid: fid.into(), ..LostFile::default() });
            }
            if let Some(file) = reply.files.last_mut() {
                file.push(LostRange { start: range.start, end: range.end, damage });
            }
        }
        let unchecked = &verdicts.unchecked | &self.add_paths(&mut reply.files).await;
        reply.unchecked.extend(unchecked.iter().map(|partition| partition.0));
        Ok(reply)
    }

    fn damage_of(&self, state: &PartitionState, pg: Option<PgId>, verdicts: &Verdicts) -> Damage {
        let Some(id) = pg else { return Damage::Unknown };
        // The data may have been overwritten during the query.
        let Some(pg) = state.pgs.find(id) else { return Damage::None };
        if verdicts.unchecked.contains(&id.home) {
            // A stub can be out of date, so it never proves a loss.
            return damage_of(&self.ctx.shared.map(), &pg.descriptor, 0).min(Damage::Offline);
        }
        verdicts.damaged.get(&id).copied().unwrap_or(Damage::None)
    }

    /// Fills in the paths. Returns the partitions that did not reply.
    async fn add_paths(&self, files: &mut [LostFile]) -> BTreeSet<PartitionId> {
        let mut by_partition: BTreeMap<PartitionId, Vec<&mut LostFile>> = BTreeMap::new();
        for file in files {
            let owner = self.ctx.partition_of(file.fid.into(), RegionIndex(0));
            by_partition.entry(owner).or_default().push(file);
        }
        let ask = async |(owner, files): (PartitionId, Vec<&mut LostFile>)| {
            let request = FilePaths { files: files.iter().map(|file| file.fid).collect() };
            let reply = call::<_, FilePathsReply>(&self.ctx, Kind::FilePaths, owner, &request);
            let Ok(reply) = reply.await else { return Some(owner) };
            for (file, path) in files.into_iter().zip(reply.paths) {
                file.path = path;
            }
            None
        };
        join_all(by_partition.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Handles `FilePaths`.
    pub(super) async fn paths(&self, partition: &Partition, request: &FilePaths) -> FilePathsReply {
        let files = request.files.iter().take(PAGE_FILES);
        let paths = join_all(files.map(|fid| self.path_of(partition, (*fid).into()))).await;
        FilePathsReply { paths: paths.into_iter().map(Option::unwrap_or_default).collect() }
    }

    async fn path_of(&self, partition: &Partition, fid: Fid) -> Option<Vec<u8>> {
        let record = partition.file(fid)?;
        // In a write-back tree, the record has only a label with the inode number.
        if record.key.tree().is_some() {
            let found = self.ctx.bfs.path_of(&self.files.records.bfs_handle(&record.key));
            if let Ok(Ok(Some(path))) = self.ctx.rt.timeout(PATH_TIMEOUT, found).await {
                return Some(path);
            }
        }
        Some(record.path?.to_vec())
    }
}
