//! The scenario `write-back-direct`: a user changes the BFS directly, while the owner of a tree works
//! in it and syncs. See invariant 26 (direct changes).
//!
//! The `owner` keeps a `model` of the tree. The `neighbour` acts between the owner's calls, and at
//! random moments of a sync. Only the former changes are certain to precede the tree's checks.

mod model;
mod neighbour;
mod owner;

use self::model::{Model, records};
use self::neighbour::Guarded;
use super::{Outcome, RECOVERY_TIME, STAGING, act, calm, ensure, read};
use crate::bfs::BfsFaults;
use crate::workload::RunContext;
use crate::world::{Operator, Setup, client_options};
use bb_client::{Client, Place};
use bb_cluster::Policy;
use bb_proto::meta::{Credentials, Residency};
use futures_util::future::{join, select};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const OWNER: u32 = 1000;
/// One step stands for this many of a run's operations, because many steps are syncs.
const OPERATIONS_PER_STEP: u64 = 3;

struct Run<'a> {
    ctx: &'a RunContext,
    client: Client,
    /// The path of the root, as the servers have last listed it.
    root: RefCell<String>,
    model: RefCell<Model>,
    guarded: RefCell<Guarded>,
}

/// Runs the scenario on a serving cluster.
pub(crate) async fn run(ctx: &Rc<RunContext>) -> Result<(), String> {
    let process = ctx.world.connect(client_options(ctx.rt(), false)).await?;
    let client =
        process.client.acting_as(Credentials { uid: OWNER, gid: OWNER, ..Credentials::default() });
    let run = Run {
        ctx,
        client,
        root: RefCell::new("/top/tree".to_owned()),
        model: RefCell::default(),
        guarded: RefCell::default(),
    };
    Box::pin(run.run()).await.map_err(|why| why.to_string())
}

impl Run<'_> {
    async fn run(&self) -> Outcome {
        let world = &self.ctx.world;
        world.bfs.evict_dead_hosts();
        world.bfs.set_faults(calm());
        for (path, mode) in [("/top", 0o755), ("/top/tree", 0o755), (neighbour::ARCHIVE, 0o700)] {
            world.bfs.external_mkdir(path, mode, OWNER)?;
        }
        self.client.write_back_tree(self.path("").as_bytes()).await?;
        self.client.report_usage().await;
        for _ in 0..self.ctx.remaining.get().div_ceil(OPERATIONS_PER_STEP) {
            match world.draw(40) {
                0..4 => {
                    Box::pin(self.act_between_calls()).await?;
                    self.find_root().await?;
                }
                4..7 => self.watching(Box::pin(self.disturbed_sync())).await?,
                7..9 => self.watching(Box::pin(self.complete_sync())).await?,
                _ => Box::pin(self.work()).await?,
            }
            self.check_bfs()?;
            self.ctx.completed.update(|done| done + OPERATIONS_PER_STEP);
        }
        Box::pin(self.finish()).await
    }

    fn path(&self, below: &str) -> String {
        format!("{}{below}", self.root.borrow())
    }

    fn pick<T: Clone>(&self, choices: Vec<T>) -> Option<T> {
        let count = choices.len().min(1);
        self.ctx.world.choose(choices, count).pop()
    }

    async fn find_root(&self) -> Outcome {
        ensure(
            self.client.follow_moved_trees().await?.is_empty(),
            "the tree does not follow its root",
        )?;
        let tree = self.client.trees().await?.pop().ok_or("the tree is gone")?;
        self.root.replace(String::from_utf8(tree.path)?);
        Ok(())
    }

    /// Checks the BFS again and again during `work`.
    async fn watching(&self, work: impl Future<Output = Outcome> + Unpin) -> Outcome {
        let watch = async {
            let mut seen = 0;
            loop {
                self.ctx.rt().sleep(Duration::from_millis(5)).await;
                let calls = self.ctx.world.bfs.counts().calls;
                if std::mem::replace(&mut seen, calls) != calls {
                    self.check_bfs()?;
                }
            }
        };
        select(work, Box::pin(watch)).await.factor_first().0
    }

    /// The checks that hold at every moment.
    fn check_bfs(&self) -> Outcome {
        let model = self.model.borrow();
        let mut listing = self.ctx.world.bfs.listing();
        let mut visible = BTreeSet::new();
        for file in &listing {
            let found = records(file.data.as_deref().unwrap_or_default());
            if file.is_public && !found.is_subset(&model.public) {
                return Err(
                    format!("any user can read {}, with the records {found:?}", file.path).into()
                );
            }
            if !file.path.contains(STAGING) {
                visible.extend(found);
            }
        }
        for (path, file) in model.each().filter(|(_, file)| !file.is_damaged) {
            let is_missing =
                |record: Option<u64>| record.is_some_and(|record| !visible.contains(&record));
            if is_missing(file.saved)
                || is_missing(file.predecessor)
                    && visible.is_disjoint(&records(file.data.as_deref().unwrap_or_default()))
            {
                return Err(format!("{path} or its predecessor has left the BFS").into());
            }
        }
        listing.retain(|file| !file.path.contains(STAGING));
        self.guarded.borrow().check(&listing)
    }

    /// Syncs as `bbctl sync -r` does, and returns the failures.
    async fn sync(&self, below: &str) -> Vec<bb_client::Error> {
        let mut errors: Vec<_> =
            match self.client.publish(Place::Path(self.path(below).as_bytes()), |_| ()).await {
                Ok(state) => {
                    state.failures.into_iter().map(|failed| failed.failure.into()).collect()
                }
                Err(error) => vec![error],
            };
        let files = self.model.borrow().paths(|file| file.data.is_some());
        let sync =
            async |path: &String| act(&self.client, &self.path(path), Residency::Sync).await.err();
        errors.extend(
            futures_util::future::join_all(
                files.iter().filter(|path| path.starts_with(below)).map(sync),
            )
            .await
            .into_iter()
            .flatten(),
        );
        self.ctx.log_event(|| format!("synced '{below}': {errors:?}"));
        self.ctx.count(
            "sync",
            errors
                .first()
                .map_or("ok", |error| crate::workload::context::errno_name(error.errno())),
        );
        errors
    }

    async fn sync_automatically(&self) -> Outcome {
        self.ctx.log_event(|| "automatic sync".to_owned());
        let operator = Operator::new(&self.ctx.world)?;
        operator.set(Policy { sync_percent: Some(0), ..Setup::manual() }).await?;
        self.ctx.rt().sleep(Duration::from_secs(3)).await;
        Ok(operator.set(Setup::manual()).await?)
    }

    /// Syncs a part of the tree beside one disturbance. The sync may fail.
    async fn disturbed_sync(&self) -> Outcome {
        let world = &self.ctx.world;
        let sync = async {
            if world.one_in(4) {
                return self.sync_automatically().await;
            }
            let below = self.pick(self.model.borrow().paths(|_| true)).filter(|_| world.one_in(2));
            self.sync(&below.unwrap_or_default()).await;
            Ok(())
        };
        let disturb = async {
            let kind = world.draw(12);
            world.sleep_up_to(Duration::from_millis(if kind < 3 { 0 } else { 150 })).await;
            self.ctx.log_event(|| format!("disturbance {kind}"));
            match kind {
                0..3 => world.bfs.set_capacity(world.draw(1_000)),
                3 => world.bfs.set_faults(BfsFaults {
                    io_error_ppm: 20_000,
                    race_ppm: 2_000,
                    stale_ppm: 5_000,
                    ..calm()
                }),
                4 => self
                    .pick(world.machines.iter().collect())
                    .into_iter()
                    .for_each(|machine| machine.kill()),
                5..10 => self.act_during_sync(),
                _ => {}
            }
        };
        join(sync, disturb).await.0?;
        world.bfs.set_capacity(u64::MAX);
        world.bfs.set_faults(calm());
        ensure(world.wait_until_healthy(RECOVERY_TIME).await, "the cluster does not recover")?;
        // The servers complete any interrupted work.
        world.rt.sleep(Duration::from_secs(3)).await;
        self.guard_archive();
        self.find_root().await
    }

    /// Checks that the acknowledged data is readable, and that a second sync at the latest saves it.
    async fn complete_sync(&self) -> Outcome {
        self.remove_damaged().await?;
        let files = self.model.borrow().paths(|file| file.data.is_some());
        for path in files {
            let data = read(&self.client, &self.path(&path))
                .await
                .map_err(|error| format!("cannot read {path}: {error}"))?;
            ensure(
                self.model.borrow_mut().file(&path, 0).data == Some(data),
                &format!("{path} has wrong data in the tree"),
            )?;
        }
        let mut errors = self.sync("").await;
        if !errors.is_empty() && errors.iter().all(|error| error.errno() == libc::EEXIST) {
            errors = self.sync("").await;
        }
        ensure(errors.is_empty(), &format!("the sync fails: {errors:?}"))?;
        self.check_published()?;
        for file in self.model.borrow_mut().files.values_mut() {
            file.saved = file.data.as_deref().and_then(|data| records(data).pop_first());
            file.predecessor = None;
        }
        Ok(())
    }

    fn check_published(&self) -> Outcome {
        let mut files = self.ctx.world.bfs.files();
        for (path, file) in self.model.borrow().each().filter(|(_, file)| file.data.is_some()) {
            ensure(
                files.remove(self.path(path).as_bytes()) == file.data,
                &format!("{path} is not saved"),
            )?;
        }
        Ok(())
    }

    async fn finish(&self) -> Outcome {
        self.complete_sync().await?;
        let root = self.path("");
        ensure(
            self.client.unpublished(Place::Path(root.as_bytes())).await? == 0,
            "names are unpublished after a sync",
        )?;
        if self
            .client
            .end_tree(root.as_bytes())
            .await
            .is_err_and(|error| error.errno() == libc::EAGAIN)
        {
            self.ctx.rt().sleep(2 * super::SESSION_LEASE).await;
            self.client.end_tree(root.as_bytes()).await?;
        }
        ensure(self.client.trees().await?.is_empty(), "the tree does not end")?;
        self.check_published()?;
        self.check_bfs()
    }
}
