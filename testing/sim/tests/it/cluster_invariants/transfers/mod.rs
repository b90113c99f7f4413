//! The users' transfer queues, with fake movers over the real client.

#![expect(clippy::unwrap_used, reason = "the helpers are parts of the tests")]

mod failover;
mod requests;

use std::rc::Rc;
use std::time::Duration;

use bb_client::{ClientOptions, Error};
use bb_proto::meta::Credentials;
use bb_proto::transfer::{
    Action, Change, Claim, Grant, List, Mover, Outcome, Part, Progress, Query, QueueReply, Report,
    Status, Transfer,
};
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Setup, World};

use super::FAILOVER_TIME;

const ALICE: u32 = 1001;
const BOB: u32 = 1002;
const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: u32 = 4;

/// Runs a test on servers with authentication.
fn on_servers<T>(seed: u64, nodes: usize, test: impl AsyncFnOnce(&World) -> T) -> T {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup {
            nodes,
            devices: if nodes == 1 { 4 } else { 1 },
            data: 2,
            parity: 1,
            partitions: PARTITIONS,
            authenticates: true,
            ..Setup::draw(&rt, Scenario::NodesCalm)
        };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.unwrap();
        if nodes > 1 {
            rt.sleep(FAILOVER_TIME).await;
        }
        test(&world).await
    })
}

/// A process that uses Alice's queue.
#[derive(Clone)]
struct Caller(Rc<ClientProcess>);

impl Caller {
    async fn new(world: &World, uid: u32) -> Self {
        let credentials = Credentials { uid, gid: uid, ..Credentials::default() };
        let options =
            ClientOptions { credentials, command_timeout: 120 * SECOND, ..Default::default() };
        Self(world.connect_as(options, 4 << 20, |caller| caller).await.unwrap())
    }

    async fn send(&self, action: Action) -> Result<QueueReply, Error> {
        self.0.client.transfer_queue(ALICE, Some(action)).await
    }

    /// The errno and the detail with which the servers refuse an action.
    async fn refusal(&self, action: Action) -> (i32, String) {
        match self.send(action).await {
            Err(Error::Errno { errno, detail }) => (errno, detail),
            other => panic!("{other:?}"),
        }
    }

    async fn submit(&self, transfer: Transfer) -> Status {
        self.send(Action::Submit(transfer)).await.unwrap().transfers.remove(0)
    }

    async fn change(&self, change: Change) -> Status {
        self.send(Action::Change(change)).await.unwrap().transfers.remove(0)
    }

    async fn query(&self, id: u64, wait_ms: u32) -> Status {
        self.send(Action::Query(Query { id, wait_ms })).await.unwrap().transfers.remove(0)
    }

    async fn list(&self) -> Vec<Status> {
        let mut all: Vec<Status> = Vec::new();
        loop {
            let after = all.last().map_or(0, |status| status.transfer.id);
            let page = self.send(Action::List(List { after, ended: true })).await.unwrap();
            all.extend(page.transfers);
            if !page.more {
                return all;
            }
        }
    }

    async fn claim(&self, mover: &Mover, wait_ms: u32) -> QueueReply {
        let claim = Claim { mover: mover.clone(), wait_ms, is_busy: false };
        self.send(Action::Claim(claim)).await.unwrap()
    }

    /// Reports 100 bytes.
    async fn report(&self, mover: &Mover, grant: Grant, outcome: Outcome) -> QueueReply {
        let progress = Progress { bytes_done: 100, ..Progress::default() };
        let (mover, outcome) = (mover.clone(), outcome.into());
        let report = Report { mover, grant, progress, outcome, message: String::new() };
        self.send(Action::Report(report)).await.unwrap()
    }
}

fn mover(id: u64) -> Mover {
    Mover { id, host: format!("node{id}"), ..Mover::default() }
}

/// A transfer with one part in each of `stages`.
fn transfer(id: u64, stages: &[u32]) -> Transfer {
    let parts = stages.iter().map(|stage| Part { stage: *stage, ..Part::default() }).collect();
    Transfer { id, plan: id.to_le_bytes().into(), parts, ..Transfer::default() }
}
