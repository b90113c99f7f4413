//! A draining partition must serve the requests of the work that it waits for.

use std::time::Duration;

use super::{FLAGS, client, home_of, in_cluster, primary};

#[test]
fn truncate_in_progress_does_not_block_the_handover_of_its_partition() {
    in_cluster(4, async |world| {
        let process = client(&world).await;
        let file = process.client.open(b"/f", FLAGS, 0o644).await.expect("created");
        file.pwrite(&[1; 1_000], 0).await.expect("written");
        file.fsync().await.expect("durable");
        let home = home_of(file.fid(), 0);
        let machine = primary(&world, home);
        let node = machine.node().expect("running");
        let partition = node.partitions().find(|partition| partition.id() == home).expect("served");

        // The drain begins while the truncate's intent is being logged.
        machine.log_disk.set_extra_latency(Duration::from_millis(300));
        process.rt.spawn(async move { file.truncate(10).await });
        world.rt.sleep(Duration::from_millis(100)).await;
        assert!(partition.begin_hand_over(partition.config()));
        machine.log_disk.set_extra_latency(Duration::ZERO);

        let drained = partition.drained(partition.config(), node.context().shared.process());
        assert_eq!(world.rt.timeout(Duration::from_secs(2), drained).await.ok(), Some(true));
        assert_eq!(world.bfs.files()[&b"/f"[..]].len(), 10);
    });
}

/// A server that shuts down drains all its partitions at once, so the file's may be among them.
#[test]
fn unlink_in_progress_does_not_block_the_handover_of_its_session_and_file() {
    in_cluster(4, async |world| {
        let process = client(&world).await;
        let file = process.client.open(b"/f", FLAGS, 0o644).await.expect("created");
        file.pwrite(&[1; 1_000], 0).await.expect("written");
        file.close().await.expect("closed");
        let delay_logs = |delay| {
            world.machines.iter().for_each(|machine| machine.log_disk.set_extra_latency(delay));
        };

        // The drains begin while the unlink's intent is being logged.
        delay_logs(Duration::from_millis(300));
        let remover = process.client.clone();
        process.rt.spawn(async move { remover.unlink(b"/f").await });
        world.rt.sleep(Duration::from_millis(100)).await;
        let mut draining = Vec::new();
        for node in world.nodes() {
            let begun = node.partitions().filter(|own| own.begin_hand_over(own.config()));
            draining.extend(begun.map(|partition| (partition, node.context().shared.process())));
        }
        delay_logs(Duration::ZERO);

        for (partition, server) in draining {
            let drained = partition.drained(partition.config(), server);
            // The drop of unsynced data first waits 2 s for the report of a replacement.
            assert_eq!(world.rt.timeout(Duration::from_secs(4), drained).await.ok(), Some(true));
        }
        assert!(!world.bfs.files().contains_key(&b"/f"[..]));
    });
}
