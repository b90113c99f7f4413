//! A 2+1 cluster with three failure domains of two servers.

use std::rc::Rc;
use std::time::Duration;

use bb_client::ClientOptions;
use bb_cluster::{AnnexChange, Command, Policy, StopDomain};
use bb_proto::Kind;
use bb_proto::meta::{Credentials, GetMapReply, decode, encode};
use bb_sim::check::domains::{exposure, offline_blocks, wait_until_spread};
use bb_sim::workload::FixedFile;
use bb_sim::world::{Operator, World};
use bb_transport::{Address, CallFuture, Caller, Outgoing};

use super::{client, in_cluster};

const MINUTE: Duration = Duration::from_secs(60);

/// Gives a running cluster its domains, with a rolling restart.
async fn add_domains(world: &World) {
    world.domains.replace(["a", "a", "b", "b", "c", "c"].map(str::to_owned).into());
    for machine in &world.machines {
        machine.kill();
        assert!(world.wait_until_healthy(MINUTE).await);
    }
    wait_until_spread(world).await.expect("spread");
}

async fn write_files(world: &World) -> Vec<FixedFile> {
    FixedFile::write_many(world, &client(world).await.client, 20).await.expect("written")
}

async fn verify(world: &World, files: &[FixedFile]) {
    let reader = client(world).await;
    for file in files {
        file.verify(&reader.client).await.expect("intact");
    }
}

#[test]
fn old_groups_spread_and_a_domain_that_is_down_is_rebuilt_but_not_ejected() {
    in_cluster(6, |world| async move {
        let files = write_files(&world).await;
        add_domains(&world).await;
        let policy = Policy { eject_after_s: Some(20), ..Policy::default() };
        Operator::new(&world).unwrap().set(policy).await.unwrap();
        world.machines[..2].iter().for_each(|machine| machine.take_out());
        verify(&world, &files).await;
        world.rt.sleep(2 * MINUTE).await;
        assert_eq!(offline_blocks(&world), 0);
        for machine in &world.machines[..2] {
            machine.bring_back();
            world.rt.sleep(Duration::from_secs(10)).await;
        }
        assert!(world.map().unwrap().nodes.iter().all(|node| node.is_active()));
        wait_until_spread(&world).await.unwrap();
        verify(&world, &files).await;
    });
}

#[test]
fn new_groups_are_spread_at_once_and_a_maintenance_suspends_their_rebuild() {
    in_cluster(6, |world| async move {
        add_domains(&world).await;
        let files = write_files(&world).await;
        assert_eq!(exposure(&world), None);
        let order = AnnexChange::StopDomain(StopDomain { domain: "b".into(), seconds: 150 });
        Operator::new(&world).unwrap().execute(&Command::annex(order)).await.unwrap();
        for machine in &world.machines[2..4] {
            machine.node().unwrap().membership().wait_for_maintenance().await;
            machine.take_out();
        }
        world.rt.sleep(MINUTE / 2).await;
        let blocks = offline_blocks(&world);
        world.rt.sleep(MINUTE * 3 / 2).await;
        assert!(blocks > 0 && offline_blocks(&world) == blocks);
        world.rt.sleep(MINUTE).await;
        assert_eq!(offline_blocks(&world), 0);
        verify(&world, &files).await;
    });
}

#[test]
fn write_and_rebuild_succeed_without_a_domain_whose_devices_have_stopped() {
    in_cluster(6, |world| async move {
        add_domains(&world).await;
        let disks = world.machines[4..].iter().flat_map(|machine| machine.disks.iter());
        disks.for_each(|disk| disk.set_removed(true));
        let files = write_files(&world).await;
        world.machines[0].take_out();
        world.rt.sleep(3 * MINUTE).await;
        assert_eq!(offline_blocks(&world), 0);
        verify(&world, &files).await;
    });
}

#[test]
fn node_that_gets_its_vote_back_does_not_restart() {
    in_cluster(6, |world| async move {
        add_domains(&world).await;
        let exits = world.tally.borrow().self_exits;
        // Each outage lends the domain's vote to the same node.
        for _ in 0..2 {
            world.machines[4..].iter().for_each(|machine| machine.take_out());
            world.rt.sleep(MINUTE * 3 / 2).await;
            assert!(
                world.map().unwrap().nodes.iter().all(|node| node.voter == 0 || node.is_active())
            );
            world.machines[4..].iter().for_each(|machine| machine.bring_back());
            wait_until_spread(&world).await.unwrap();
        }
        assert_eq!(world.tally.borrow().self_exits, exits);
        // The new voters' streams can be replayed.
        world.machines.iter().for_each(|machine| machine.cut_power());
        assert!(world.wait_until_healthy(MINUTE).await);
    });
}

/// Hides the domains from a client, as if its map were outdated.
struct WithoutDomains(Rc<dyn Caller>);

impl Caller for WithoutDomains {
    fn call(&self, address: &Address, request: Outgoing) -> CallFuture {
        let is_map = request.kind == Kind::GetMap;
        let call = self.0.call(address, request);
        Box::pin(async move {
            let mut reply = call.await?;
            if is_map {
                let map = decode(&reply.body).expect("a map");
                reply.body = encode(&GetMapReply { domains: Vec::new(), ..map });
            }
            Ok(reply)
        })
    }
}

#[test]
fn groups_of_an_old_client_are_spread_before_the_next_periodic_survey() {
    in_cluster(6, |world| async move {
        add_domains(&world).await;
        let options =
            ClientOptions { credentials: Credentials::default(), ..ClientOptions::default() };
        let connect = world.connect_as(options, 32 << 20, |caller| Rc::new(WithoutDomains(caller)));
        let writer = connect.await.unwrap();
        let mut files = Vec::new();
        for number in 0..20 {
            let write = FixedFile::write(&world, &writer.client, format!("/{number}"), 0, 100_000);
            files.push(write.await.unwrap());
            world.rt.sleep(Duration::from_millis(300)).await;
            assert_eq!(exposure(&world), None);
        }
        let nodes = Operator::new(&world).unwrap().status().await;
        assert!(nodes.iter().any(|node| node.rebuild.done_blocks > 0));
        verify(&world, &files).await;
    });
}
