//! A request that waits for a file's lock while its partition moves must not change the BFS.

use std::pin::pin;
use std::time::Duration;

use bb_cluster::{Change, Drain};
use bb_sim::world::Operator;

use super::{FAILOVER_TIME, FLAGS, client, home_of, in_cluster, primary};

fn open_file_outlives_its_unlink() -> bool {
    in_cluster(5, async |world| {
        let process = client(&world).await;
        let file = process.client.open(b"/open", FLAGS, 0o644).await.expect("created");
        let home = home_of(file.fid(), 0);
        let shard = primary(&world, home).node().expect("running");
        let lock = shard.files().records.lock(file.fid()).await;
        let mut unlink = pin!(process.client.unlink(b"/open"));
        let _ = world.rt.timeout(Duration::from_millis(100), &mut unlink).await;
        assert_eq!(world.bfs.hidden_names().len(), 1);
        let drain = Drain { node: shard.context().shared.node.0, device: None, draining: true };
        let operator = Operator::new(&world).expect("connected");
        operator.propose(Change::Drain(drain)).await.expect("accepted");
        world.rt.sleep(FAILOVER_TIME * 10).await;
        assert!(shard.partitions().all(|partition| partition.id() != home));
        drop(lock);
        world.rt.sleep(FAILOVER_TIME).await;
        world.bfs.hidden_names().len() == 1
    })
}

#[test]
fn invariant_8_former_primary_keeps_the_hidden_link_of_an_open_file() {
    assert!(open_file_outlives_its_unlink());
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::ActAsFormerPrimary.inject();
        assert!(!open_file_outlives_its_unlink());
    }
}
