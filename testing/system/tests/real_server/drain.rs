//! `bbadm cluster drain`.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::load::{check, under_load};
use crate::membership::{
    bbadm, blocks, expect, expect_ejected_exit, fill, leader, servers, start, voters,
    wait_until_healthy,
};
use crate::support::random;

#[test]
fn real_drain_empties_the_leader_under_load_at_full_redundancy() {
    let mut cluster = start(servers(4), 0);
    let mut model = fill(&cluster);
    let index = leader(&cluster);
    let (node, other) = (index + 1, (index + 1) % 4);
    assert!(blocks(&cluster.status(), index) > 0);
    // A write that the start of the drain interrupts can leave a block that expires in a minute.
    expect(&cluster, &format!("drain {node}"), 0, "to move");
    model.extend(under_load(&mut cluster, &mut random(), |cluster, _, _| {
        let cluster = &*cluster;
        std::thread::scope(|scope| {
            let drain = scope.spawn(|| bbadm(cluster, &format!("drain {node} --wait")));
            while !drain.is_finished() {
                let status = cluster.status();
                let lacking = [&status["partitions"]["reduced"], &status["groups"]["degraded"]];
                assert!(lacking.iter().all(|count| count.as_u64() <= Some(0)), "{status:#}");
            }
            assert_eq!(drain.join().expect("runs").0, Some(0));
        });
    }));
    let status = cluster.status();
    assert_eq!(status["nodes"][index]["copies"], 0);
    assert_eq!(status["nodes"][index]["draining"], true);
    // The drain waits only for the data.
    cluster.wait("the vote moves", 30, |status| {
        voters(status).len() == 3 && !voters(status).contains(&(node as u64))
    });
    expect(&cluster, &format!("drain {}", other + 1), 1, "too few nodes would remain");

    expect(&cluster, &format!("eject {node} --yes"), 0, "holds 0 blocks");
    assert_eq!(cluster.status()["groups"]["degraded"], 0);
    expect_ejected_exit(&mut cluster, index);
    expect(&cluster, &format!("drain {node}"), 1, "has been ejected");
    wait_until_healthy(&cluster);
    cluster.kill(other);
    check(&cluster, &model);
}

#[test]
fn real_handovers_do_not_appear_as_an_outage() {
    let cluster = start(servers(4), 0);
    let is_finished = AtomicBool::new(false);
    let poll = |arguments: &[&str], exit_statuses: &[i32]| {
        while !is_finished.load(Ordering::Relaxed) {
            let output = cluster.client_command("bbadm").args(arguments).output().unwrap();
            assert!(exit_statuses.contains(&output.status.code().unwrap()), "{output:?}");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| poll(&["health"], &[0]));
        scope.spawn(|| poll(&["cluster", "status"], &[0, 3]));
        // A poll hits the handovers of about every second drain.
        let mut results = Vec::new();
        for node in (1..=4).rev() {
            results.push(bbadm(&cluster, &format!("drain {node} --wait")));
            results.push(bbadm(&cluster, &format!("drain {node} --cancel")));
        }
        is_finished.store(true, Ordering::Relaxed);
        assert!(results.iter().all(|result| result.0 == Some(0)), "{results:?}");
    });
}

#[test]
fn real_cancelled_drain_lets_the_node_take_data_again() {
    let mut cluster = start(servers(4), 0);
    expect(&cluster, "drain 4 --wait", 0, "drain: finished");
    fill(&cluster);
    assert_eq!(blocks(&cluster.status(), 3), 0);
    expect(&cluster, "drain 4 --cancel", 0, "is not draining");
    cluster.wait("it has replicas again", 60, |status| {
        status["nodes"][3]["copies"].as_u64() > Some(0)
    });
    let model = fill(&cluster);
    assert!(blocks(&cluster.status(), 3) > 0);
    cluster.kill(1);
    check(&cluster, &model);
}
