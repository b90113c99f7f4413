//! `sim --trees` and `sim --write-back`: clients of several users race on a few names in a tree.
//!
//! The `workload` chooses calls, and `calls` runs and checks them, while `faults` disturbs the
//! holders, the servers and the tree. The test `dead_holder` follows in a cached tree.
//! A write-back tree has a `name_history` of its own, and `publishing` checks its copy.

mod calls;
mod dead_holder;
mod faults;
mod name_history;
mod publishing;
mod workload;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Error};
use bb_runtime::sync::Notify;
use bb_server::bfs::Bfs;
use bb_server::node::SESSION_LEASE;
use futures_util::future::{OptionFuture, join_all};

use self::name_history::NameHistory;
use crate::bfs::{BfsFaults, History};
use crate::check::linearizable::Checker;
use crate::scenario::profile::{Feature, Scenario};
use crate::workload::{ClientHost, RunContext};
use crate::world::{client_options, network};

const ANCESTOR: &str = "/top";
const TREE: &str = "/top/tree";
const HOSTS: usize = 4;

/// The state that the clients share.
struct Race {
    ctx: Rc<RunContext>,
    history: Rc<RefCell<History>>,
    /// For a write-back tree.
    names: Option<Rc<NameHistory>>,
    checker: RefCell<Checker>,
    /// The path of the latest change, which readers prefer.
    hot: Cell<&'static str>,
    /// Notified when a change begins and when it ends.
    changing: Notify,
    /// The calls that a client answered without a request.
    hits: Cell<u64>,
}

/// Runs the scenario on a serving cluster.
pub(crate) async fn run(ctx: &Rc<RunContext>) -> Result<(), String> {
    let (world, rt) = (&ctx.world, ctx.rt());
    let has_tree = ctx.scenario != Scenario::TreesNone;
    let admin = world.connect(client_options(rt, false)).await?;
    prepare(&admin.client, ctx.scenario)
        .await
        .map_err(|why| format!("cannot create the tree: {why}"))?;
    // Until then every file counts as open, so none is cached or dropped.
    rt.sleep(SESSION_LEASE).await;
    let start = || NameHistory::start(rt, world.bfs.process().uuid().to_vec(), &admin.client);
    let names = OptionFuture::from(ctx.scenario.is_write_back().then(start)).await;
    let names = names.transpose().map_err(|error| error.to_string())?;
    let race = Rc::new(Race {
        ctx: ctx.clone(),
        history: names.as_ref().map_or_else(|| world.bfs.keep_history(), |it| it.history.clone()),
        names,
        checker: RefCell::default(),
        hot: Cell::new(TREE),
        changing: Notify::new(),
        hits: Cell::new(0),
    });
    let calm = world.net.config();
    world.net.set_config(network(&world.setup));
    let (latency_max, hang_max) = (Duration::from_millis(2), Duration::from_millis(100));
    let rate = |ppm| if ctx.has(Feature::FaultyBfs) { ppm } else { 0 };
    let (io_error_ppm, race_ppm, stale_ppm) = (rate(4_000), rate(2_000), rate(10_000));
    world.bfs.set_faults(BfsFaults {
        io_error_ppm,
        race_ppm,
        stale_ppm,
        hang_ppm: 10_000,
        hang_max,
        latency_max,
    });
    let hosts: Vec<Rc<ClientHost>> = (0..HOSTS).map(|_| Rc::default()).collect();
    let mut tasks = vec![rt.spawn(faults::inject(ctx.clone(), hosts.clone()))];
    if race.names.is_some() {
        tasks.push(rt.spawn(publishing::publish_meanwhile(ctx.clone(), admin.client.clone())));
    } else if has_tree {
        tasks.push(rt.spawn(faults::switch_tree(ctx.clone(), admin.client.clone())));
    }
    tasks.extend(hosts.into_iter().map(|host| rt.spawn(workload::run_host(race.clone(), host))));
    futures_util::future::select(join_all(tasks), Box::pin(ctx.on_violation.notified())).await;
    if ctx.has_failed() {
        return Ok(());
    }
    world.net.set_config(calm);
    world.bfs.set_faults(BfsFaults::default());
    if !world.wait_until_healthy(Duration::from_secs(90)).await {
        return Err(format!("the cluster does not become healthy: {}", world.health_problems()));
    }
    // The calls of killed clients may still take effect, and a failover has restarted the grace.
    rt.sleep(SESSION_LEASE + Duration::from_secs(5)).await;
    race.checker.take().finish(&race.history.borrow().states)?;
    match (has_tree, race.hits.get()) {
        (true, 0) => Err("no call was answered from a client's cache".to_owned()),
        (true, _) if race.names.is_some() => publishing::finish(&race, &admin).await,
        (true, _) => dead_holder::run(&race).await,
        (false, 0) => Ok(()),
        (false, hits) => Err(format!("{hits} calls outside a tree made no request")),
    }
}

async fn prepare(admin: &Client, scenario: Scenario) -> Result<(), Error> {
    for path in [ANCESTOR, TREE] {
        calls::as_user(admin, 0).mkdir(path.as_bytes(), 0o777).await?;
    }
    match scenario {
        Scenario::TreesNone => Ok(()),
        _ if scenario.is_write_back() => admin.write_back_tree(TREE.as_bytes()).await.map(drop),
        _ => admin.cache_tree(TREE.as_bytes()).await.map(drop),
    }
}

impl Race {
    fn is_calm(&self) -> bool {
        matches!(self.ctx.scenario, Scenario::TreesCalm | Scenario::WriteBackCalm)
    }
}
