//! The copier's policy for transfers: several targets, and files under temporary names.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use bb_staging::copier::{self, Limits, Policy, Visit};
use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::tree::{Kind, SourceAttributes};
use futures_util::future::{join_all, select};
use futures_util::stream::{self, StreamExt};

use super::attempt::Attempt;
use super::copy::Job;
use super::extended::Extended;
use super::file::Destination;
use super::place::{FileName, Item, Items, Place, is_missing};

/// As in `bbctl cp`.
const FILES_IN_FLIGHT: usize = 128;
/// Work that takes longer gets a second walk, which finds its total.
const COUNT_DELAY: Duration = Duration::from_secs(3);
/// The most files whose further names are awaited. Beyond that, each name becomes a copy.
const LINKED_FILES_MAX: usize = 200_000;

/// The state of a directory in one target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Unusable,
    /// It keeps its attributes.
    Foreign,
    Own,
    Created,
}

/// Runs `work`. If that takes long, a second walk of `root` finds the totals for the progress.
pub async fn with_totals(attempt: &Attempt<'_>, root: &Place, work: impl Future<Output = ()>) {
    let before = attempt.progress();
    let count = async {
        attempt.rt.sleep(COUNT_DELAY).await;
        let (mut files, mut bytes, mut items) =
            (before.files_total, before.bytes_total, root.walk(attempt));
        while let Some(item) = items.next().await {
            if let Ok(Item { kind: Kind::File, facts, .. }) = item {
                (files, bytes) = (files + 1, bytes.saturating_add(facts.size));
                attempt.expect(files, bytes);
            }
        }
        std::future::pending::<()>().await;
    };
    select(pin!(work), pin!(count)).await;
    attempt.expect(0, 0);
}

impl Job<'_> {
    pub async fn tree(&self, root: Item, items: Items<'_>) {
        let attempt = self.attempt;
        let found = self.create_everywhere(&root, &vec![Found::Foreign; self.targets.len()]).await;
        if found.iter().all(|found| *found == Found::Unusable) {
            return;
        }
        // A download continues from its temporary files, so those are removed last.
        let is_download = matches!(self.source, Place::Object(_));
        if !is_download {
            self.remove_earlier().await;
        }
        let roots = self.root_inodes().await;
        let items = items.filter_map(|item| {
            let is_tolerated =
                |why: &Error| is_missing(why) && attempt.request.min_age_seconds.is_some();
            let report = |why| {
                if !is_tolerated(&why) {
                    attempt.fail(&why);
                }
            };
            ready(item.map_err(report).ok())
        });
        // Through a symbolic link, a target can lie inside the source. The walk would never end.
        let items = items.take_while(|item| {
            let is_target = item.kind == Kind::Directory
                && !item.relative.is_empty()
                && roots.iter().any(|root| root.may_be_same_file(&item.facts));
            if is_target {
                attempt.fail(&self.source.join(&item.relative).cannot("read")(invalid(
                    "it is the target",
                )));
            }
            ready(!is_target)
        });
        let limits =
            Limits { steps: FILES_IN_FLIGHT, linked_files: LINKED_FILES_MAX, has_repeats: false };
        copier::run(
            &TreeCopy { job: self, root: found },
            stream::iter([root]).chain(items),
            limits,
        )
        .await;
        if is_download {
            self.remove_earlier().await;
        }
    }

    async fn remove_earlier(&self) {
        if self.attempt.grant.attempt > 1 {
            for (root, _) in &self.targets {
                Box::pin(super::draft::remove_earlier(self.attempt, &root.place)).await;
            }
        }
    }

    /// Creates a directory in all targets that have its parent.
    async fn create_everywhere(&self, item: &Item, above: &[Found]) -> Vec<Found> {
        let one = async |((root, _), above): (&(Destination<'_>, bool), &Found)| {
            let place = root.place.join(&item.relative);
            let created = match &place {
                _ if *above == Found::Unusable => return Found::Unusable,
                Place::Object(_) => return Found::Foreign,
                Place::File(name) => self.create_directory(name, item).await,
            };
            created
                .map_err(|why| self.attempt.fail(&place.cannot("create directory")(why)))
                .unwrap_or(Found::Unusable)
        };
        join_all(self.targets.iter().zip(above).map(one)).await
    }

    async fn create_directory(&self, name: &FileName, item: &Item) -> Result<Found> {
        let (attempt, is_root) = (self.attempt, item.relative.is_empty());
        attempt.admit(0).await?;
        if is_root {
            name.create_parents(self.parent_mode()).await?;
        }
        let refusal = match name.create_directory(item.facts.mode & 0o777 | 0o700).await {
            Ok(()) if is_root => {
                return name.parent().sync_directory().await.map(|()| Found::Created);
            }
            Ok(()) => return Ok(Found::Created),
            Err(why) => why,
        };
        let facts = match name.find(is_root).await {
            Ok(Some((Kind::Directory, facts))) => facts,
            Ok(Some((Kind::Link, _))) => {
                return Err(Error::new(libc::ELOOP, "it is a symbolic link"));
            }
            Ok(Some(_)) => return Err(Error::from_errno(libc::ENOTDIR)),
            _ => return Err(refusal),
        };
        let request = attempt.request;
        if is_root
            && request.owns_targets
            && name.birth_ns().await?.is_some_and(|it| it < request.job_start_ns)
        {
            let why = "it is older than the job, and the hint would cover all new files in it; name a new one";
            return Err(Error::new(libc::EEXIST, why));
        }
        // An existing root can be a project's directory, whose mode others depend on.
        let is_resumed = attempt.grant.attempt > 1;
        let is_copy = !is_root
            || (is_resumed && name.birth_ns().await?.is_some_and(|it| it >= attempt.started_ns));
        let own = rustix::process::geteuid();
        if !is_copy || self.is_in_place || !(own.is_root() || facts.uid == own.as_raw()) {
            return Ok(Found::Foreign);
        }
        if facts.mode & 0o700 != 0o700 {
            name.set_attributes(SourceAttributes { mode: facts.mode | 0o700, ..facts }).await?;
        }
        Ok(Found::Own)
    }

    /// The attributes of the targets' roots that are in the source's tier.
    async fn root_inodes(&self) -> Vec<SourceAttributes> {
        let mut roots = Vec::new();
        for (Destination { place, .. }, _) in &self.targets {
            if let (true, Place::File(name)) = (place.is_in_store_of(&self.source), place) {
                roots.extend(name.find(true).await.ok().flatten().map(|(_, facts)| facts));
            }
        }
        roots
    }
}

/// A copy whose roots exist.
struct TreeCopy<'a> {
    job: &'a Job<'a>,
    root: Vec<Found>,
}

impl Policy for TreeCopy<'_> {
    type Item = Item;
    type Directory = Vec<Found>;
    /// The path below the roots.
    type Name = Vec<u8>;

    fn visit(item: &Item) -> Visit {
        Visit { kind: item.kind, facts: item.facts, is_leaving: item.is_leaving }
    }

    async fn enter(&self, item: &Item, parent: Option<&Vec<Found>>) -> Vec<Found> {
        match parent {
            Some(above) => self.job.create_everywhere(item, above).await,
            None => self.root.clone(),
        }
    }

    async fn leave(&self, item: &Item, found: &Vec<Found>, is_empty: bool) {
        let attempt = self.job.attempt;
        for ((root, _), found) in self.job.targets.iter().zip(found) {
            let place = root.place.join(&item.relative);
            let finish = async {
                match (&place, found) {
                    (_, Found::Unusable) => Ok(()),
                    (Place::Object(_), _) if !is_empty => Ok(()),
                    (Place::Object(object), _) => object.put_directory(attempt).await,
                    (Place::File(name), Found::Foreign) => name.sync_directory().await,
                    (Place::File(name), _) => {
                        name.sync_directory().await?;
                        let extended = match self.job.source.join(&item.relative).extended().await {
                            Err(why) if is_missing(&why) => Extended::default(),
                            extended => extended?,
                        };
                        Box::pin(extended.finish(attempt, name, name, item.facts)).await
                    }
                }
            };
            finish.await.unwrap_or_else(|why| attempt.fail(&place.cannot("finish")(why)));
        }
    }

    fn fail(&self, error: Error) {
        self.job.attempt.fail(&error);
    }

    async fn entry(&self, item: Item, parent: Option<&Vec<Found>>, first: &mut Option<Vec<u8>>) {
        let job = self.job;
        let attempt = job.attempt;
        let found = parent.unwrap_or(&self.root);
        if item.kind == Kind::Other {
            let source = job.source.join(&item.relative).display();
            return attempt.note(format!("skipped the special file '{source}'"));
        }
        let name = match job.renamed(&item.relative) {
            _ if item.kind == Kind::Link && job.is_in_place => return,
            _ if item.kind == Kind::Link => item.relative.clone(),
            Ok(None) => return,
            Ok(Some(name)) => name,
            Err(why) => {
                attempt.count(|progress| progress.files_total += 1);
                return attempt.count_file(Err(why));
            }
        };
        let usable = job.targets.iter().zip(found).filter(|(_, found)| **found != Found::Unusable);
        let targets = usable.map(|((root, _), found)| Destination {
            place: root.place.join(&name),
            actions: root.actions,
            is_new: *found == Found::Created,
        });
        let targets: Vec<_> = targets.collect();
        if targets.is_empty() {
            return attempt.count(|progress| {
                progress.files_total += 1;
                progress.files_failed += 1;
            });
        }
        let has_all_targets = targets.len() == found.len();
        let result = job.entry(item, &targets, first.as_deref().filter(|_| has_all_targets)).await;
        // A skipped file is in the targets, unless it was too young.
        let is_present =
            result == Ok(true) || result.is_ok() && attempt.request.min_age_seconds.is_none();
        if has_all_targets && is_present {
            first.get_or_insert(name);
        }
        attempt.count_file(result);
    }
}
