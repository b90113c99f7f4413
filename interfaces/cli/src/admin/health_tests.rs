use std::collections::BTreeSet;

use bb_client::{
    ClusterMap, DeviceEntry, DeviceState, Error, NodeEntry, NodeReport, NodeState, PartitionEntry,
};
use bb_proto::meta::{DeviceHealth, DeviceStatus, NodeStatus, ReplicaCounts};
use bb_proto::rebuild::RebuildStatus;
use bb_proto::unmap::UnmapReply;
use serde_json::json;

use super::*;

/// A healthy cluster: three nodes with two devices each, 2+1, and one backup per partition.
pub fn view() -> ClusterView {
    let nodes = (1..=3).map(|id| NodeEntry {
        id,
        address: format!("n{id}:1"),
        incarnation: 1,
        voter: id.into(),
        ..NodeEntry::default()
    });
    let devices = (1..=6).map(|id| DeviceEntry {
        id,
        uuid: vec![0; 16],
        incarnation: 1,
        node: id.div_ceil(2),
        state: 0,
        capacity_bytes: 1 << 30,
        draining: false,
        retired: false,
    });
    let partitions = (0..6).map(|at| PartitionEntry {
        config: 2,
        since: 1,
        primary: at % 3 + 1,
        backups: vec![(at + 1) % 3 + 1],
        ..PartitionEntry::default()
    });
    let map = ClusterMap {
        epoch: 9,
        nodes: nodes.collect(),
        devices: devices.collect(),
        partitions: partitions.collect(),
        data: 2,
        parity: 1,
        backups: 1,
        ..ClusterMap::default()
    };
    let reports = (1..=3).map(|node| NodeReport {
        node,
        address: format!("n{node}:1"),
        status: Ok(NodeStatus {
            node,
            leader: 2,
            term: 4,
            has_lease: true,
            has_joined: true,
            replicas: ReplicaCounts { serving: 2, following: 2, ..ReplicaCounts::default() },
            rebuild: RebuildStatus { epoch: 9, partitions: 2, ..RebuildStatus::default() },
            unmap: Some(UnmapReply::default()),
            ..NodeStatus::default()
        }),
    });
    ClusterView { map, reports: reports.collect() }
}

fn make_unreachable(view: &mut ClusterView, node: usize) {
    view.reports[node - 1].status = Err(Error::TimedOut { seconds: 2 });
}

/// Changes the map as a failover does after node `dead` has failed.
pub fn fail_over(view: &mut ClusterView, dead: u32) {
    make_unreachable(view, dead as usize);
    view.map.nodes[dead as usize - 1].state = NodeState::Down as i32;
    for entry in &mut view.map.partitions {
        if entry.primary == dead {
            entry.primary = entry.backups[0];
            entry.backups.clear();
        }
        entry.backups.retain(|backup| *backup != dead);
    }
    for report in &mut view.reports {
        let served = view.map.partitions.iter().filter(|p| p.primary == report.node).count();
        if let Ok(status) = &mut report.status {
            status.replicas.serving = u32::try_from(served).expect("few");
        }
    }
}

fn problems(view: &ClusterView) -> (HealthState, String) {
    let health = health(view);
    let all: Vec<String> = health.problems.iter().map(Problem::json_value).collect();
    (health.state(), all.join("\n"))
}

#[test]
fn text_and_json_name_the_state_differently() {
    let mut view = view();
    let assert_state = |view: &ClusterView, in_text: &str, in_json: &str| {
        let health = health(view);
        let text = super::super::table::text(&health, true);
        println!("{text}");
        assert!(text.lines().next().is_some_and(|line| line.ends_with(in_text)), "{text}");
        let json = super::super::json::object(&health);
        assert_eq!(json["state"], in_json);
        assert_eq!(json["health"], in_text.trim_start_matches(": "));
        // The heading of the node table and its three rows are aligned.
        let table = text.lines().skip_while(|line| !line.starts_with("node ")).take(4);
        assert_eq!(table.map(str::len).collect::<BTreeSet<_>>().len(), 1, "{text}");
    };
    assert_state(&view, ": healthy", "full");
    make_unreachable(&mut view, 3);
    assert_state(&view, ": unavailable", "interrupted");
    fail_over(&mut view, 3);
    assert_state(&view, ": degraded", "reduced");
}

#[test]
fn complete_cluster_is_healthy() {
    let view = view();
    assert_eq!(problems(&view), (HealthState::Healthy, String::new()));
    let health = health(&view);
    assert_eq!((health.leader, health.term, health.spread), (Some(2), 4, Spread::OverNodes));
    assert_eq!(health.nodes[1].role(health.leader), "leader");
    let states: Vec<&str> = health.nodes.iter().map(NodeHealth::state).collect();
    assert_eq!(states, ["active"; 3]);
}

#[test]
fn dead_node_makes_the_cluster_unavailable_until_failover_then_degraded() {
    let mut view = view();
    make_unreachable(&mut view, 3);
    let (state, text) = problems(&view);
    assert_eq!(state, HealthState::Unavailable, "{text}");
    assert!(text.contains("2 partitions wait for their primary"), "{text}");
    assert!(text.contains("node 3 is unreachable: no answer for 2 s"), "{text}");
    fail_over(&mut view, 3);
    let (state, text) = problems(&view);
    assert_eq!(state, HealthState::Degraded, "{text}");
    assert!(text.contains("4 partitions have fewer than 2 live copies"), "{text}");
    assert_eq!(health(&view).spread, Spread::OverFewNodes(1));
}

#[test]
fn handover_is_transient_but_an_unreachable_primary_is_not() {
    let mut view = view();
    assert!(!primaries_are_changing(&health(&view)));
    view.reports[0].status.as_mut().unwrap().replicas.serving -= 1;
    assert!(primaries_are_changing(&health(&view)));
    make_unreachable(&mut view, 3);
    assert!(!primaries_are_changing(&health(&view)));

    // A node that is down has no primaries after its failover.
    fail_over(&mut view, 3);
    view.reports[0].status.as_mut().unwrap().replicas.serving -= 1;
    assert!(primaries_are_changing(&health(&view)));
}

#[test]
fn offline_node_degrades_the_cluster_despite_full_metadata_redundancy() {
    let mut view = view();
    fail_over(&mut view, 3);
    for entry in &mut view.map.partitions {
        entry.backups = vec![3 - entry.primary];
    }
    let (state, text) = problems(&view);
    assert_eq!((state, text.lines().count()), (HealthState::Degraded, 1), "{text}");
}

#[test]
fn missing_lease_or_raft_leader_makes_the_cluster_unavailable() {
    for breaks in [
        |status: &mut NodeStatus| status.has_lease = false,
        |status: &mut NodeStatus| status.leader = 0,
    ] {
        let mut view = view();
        view.reports.iter_mut().filter_map(|r| r.status.as_mut().ok()).for_each(breaks);
        assert_eq!(problems(&view).0, HealthState::Unavailable);
    }
}

#[test]
fn partition_without_a_live_replica_makes_the_cluster_unavailable() {
    let mut view = view();
    fail_over(&mut view, 3);
    view.map.partitions[0].primary = 3;
    view.map.partitions[0].backups.clear();
    let (state, text) = problems(&view);
    assert_eq!(state, HealthState::Unavailable);
    assert!(text.contains("1 partitions are down"), "{text}");
}

#[test]
fn single_node_reports_protection_against_device_failures_only() {
    let mut view = view();
    view.map.nodes.truncate(1);
    view.map.devices.truncate(2);
    view.reports.truncate(1);
    for entry in &mut view.map.partitions {
        entry.primary = 1;
        entry.backups.clear();
    }
    if let Ok(status) = &mut view.reports[0].status {
        status.replicas.serving = 6;
    }
    let (state, text) = problems(&view);
    assert_eq!(state, HealthState::Degraded, "{text}");
    assert!(text.contains("loss of devices only"), "{text}");
    assert!(text.contains("2 copies of each partition are wanted"), "{text}");
}

#[test]
fn failed_device_degrades_the_cluster_until_it_is_rebuilt() {
    let mut view = view();
    view.map.devices[0].state = DeviceState::Failed as i32;
    view.map.epoch += 1;
    assert_eq!(health(&view).problems, [Problem::Counting]);
    assert_eq!(summary(&view).0, 3);
    for status in view.reports.iter_mut().flat_map(|report| &mut report.status) {
        status.degraded_groups = 100;
        status.rebuild = RebuildStatus {
            epoch: 10,
            pending_blocks: 100,
            pending_bytes: 100 << 20,
            bytes_per_second: 2 << 20,
            ..status.rebuild
        };
    }
    let (state, text) = problems(&view);
    assert_eq!((state, text.contains("1 (node 1)")), (HealthState::Degraded, true), "{text}");
    let rebuild = health(&view).rebuild;
    assert_eq!(rebuild.text(), "running: 300 blocks (300.00 MiB) left, 6.00 MiB/s, about 50 s");
    assert_eq!(rebuild.json()["seconds_left"], 50);
    for status in view.reports.iter_mut().flat_map(|report| &mut report.status) {
        (status.degraded_groups, status.rebuild.pending_blocks) = (0, 0);
    }
    assert_eq!(summary(&view), (0, vec!["devices_failed"]));
}

/// The exit status and the kinds of the warnings.
fn summary(view: &ClusterView) -> (u8, Vec<&'static str>) {
    let health = health(view);
    let warnings = bb_health::warnings(&health);
    (health.state().exit_code(), warnings.iter().map(|warning| warning.kind).collect())
}

fn first_counts(view: &mut ClusterView) -> &mut RebuildStatus {
    &mut view.reports[0].status.as_mut().expect("the node replied").rebuild
}

#[test]
fn old_counts_suffice_without_failed_devices_but_missing_counts_do_not() {
    let mut view = view();
    view.map.epoch += 1;
    assert_eq!(summary(&view), (0, vec![]));
    first_counts(&mut view).partitions = 1;
    assert_eq!(health(&view).problems, [Problem::Counting]);
}

#[test]
fn rebuild_findings_set_the_exit_status() {
    type Count = fn(&mut RebuildStatus) -> &mut u64;
    let counts: [(Count, u8, &str); 4] = [
        (|r| &mut r.lost_groups, 4, "7 parity groups are lost: run bbadm cluster lost"),
        (|r| &mut r.corrupt_blocks, 3, "7 corrupt blocks are not repaired yet"),
        (
            |r| &mut r.unplaceable_groups,
            3,
            "7 parity groups cannot be rebuilt: too few nodes or devices",
        ),
        (|r| &mut r.no_space_blocks, 3, "7 blocks cannot be rebuilt: the devices are full"),
    ];
    for (count, code, words) in counts {
        let mut view = view();
        *count(first_counts(&mut view)) = 7;
        let (state, text) = problems(&view);
        assert_eq!((state.exit_code(), text.as_str()), (code, words));
    }
}

#[test]
fn missing_authentication_is_a_warning_unless_all_addresses_are_loopback() {
    let mut view = view();
    assert_eq!(summary(&view), (0, vec![]), "a status without the method");
    for report in &mut view.reports {
        report.status.as_mut().unwrap().authenticates = Some(false);
    }
    assert_eq!(summary(&view), (0, vec!["no_authentication"]));
    for (node, address) in view.map.nodes.iter_mut().zip(["127.0.0.2:1", "[::1]:1", "LocalHost:1"])
    {
        node.address = address.to_owned();
    }
    assert_eq!(summary(&view), (0, vec![]));
    view.map.nodes[1]
        .rails
        .push(bb_proto::Rail { address: "192.0.2.1:1".into(), ..Default::default() });
    assert_eq!(bb_health::warnings(&health(&view))[0].nodes, [2]);
    view.reports[1].status.as_mut().unwrap().authenticates = Some(true);
    assert_eq!(summary(&view), (0, vec![]));
}

#[test]
fn blocked_drain_is_only_a_warning() {
    let mut view = view();
    view.map.nodes[0].draining = true;
    first_counts(&mut view).unplaceable_groups = 7;
    assert_eq!(summary(&view), (0, vec!["drain_blocked"]));
}

#[test]
fn quorum_without_a_spare_voter_is_only_a_warning() {
    let mut view = view();
    view.map.nodes[2].voter = 0;
    assert_eq!(summary(&view), (0, vec!["no_spare_voter"]));
    view.map.nodes[2].voter = 3;
    fail_over(&mut view, 3);
    assert_eq!(summary(&view), (3, vec!["no_spare_voter"]));
}

#[test]
fn degraded_colocated_and_unreadable_groups_are_reported() {
    type Count = fn(&mut NodeStatus) -> &mut u64;
    let counts: [(Count, HealthState, &str); 3] = [
        (
            |status| &mut status.degraded_groups,
            HealthState::Degraded,
            "7 parity groups miss a block",
        ),
        (|status| &mut status.crowded_groups, HealthState::Degraded, "blocks that share a node"),
        (
            |status| &mut status.unreadable_groups,
            HealthState::Unavailable,
            "7 parity groups cannot be",
        ),
    ];
    for (count, expected, words) in counts {
        let mut view = view();
        // The counts of two primaries are added.
        for (report, amount) in [(0, 3), (2, 4)] {
            *count(view.reports[report].status.as_mut().expect("the node replied")) = amount;
        }
        let (state, text) = problems(&view);
        assert_eq!(state, expected, "{text}");
        assert!(text.contains(words), "{text}");
    }
}

#[test]
fn devices_and_logs_are_listed_with_io_statistics() {
    let mut view = view();
    let status = view.reports[1].status.as_mut().expect("the node replied");
    status.devices = vec![DeviceStatus {
        device: 3,
        read_bytes: 5 << 20,
        written_bytes: 77 << 20,
        flushes: 1234,
        name: "/dev/\x1b[2J".to_owned(),
        ..DeviceStatus::default()
    }];
    (status.log_written_bytes, status.log_flushes) = (33 << 20, 4321);
    let health = health(&view);
    let text = super::super::table::text(&health, true);
    let line = |word: &str| text.lines().find(|line| line.contains(word)).unwrap_or_default();
    assert!(line("1234").contains("77M") && line("1234").contains("5.0M"), "{text}");
    assert!(line("1234").ends_with(r"(/dev/\u{1b}[2J)"), "{text}");
    assert!(line("4321").contains("33M"), "{text}");
    let json = super::super::json::object(&health);
    assert_eq!(json["nodes"][1]["log_written_bytes"], 33 << 20);
    assert_eq!(json["nodes"][1]["devices"][0]["flushes"], 1234);
}

#[test]
fn smart_warning_is_listed_and_leaves_the_cluster_healthy() {
    let mut view = view();
    let status = view.reports[1].status.as_mut().expect("the node replied");
    let smart = DeviceHealth {
        temperature_celsius: Some(41),
        wear_percent: 7,
        media_errors: 2,
        critical_warning: 0b101,
    };
    let provider = "vfio".to_owned();
    status.devices =
        vec![DeviceStatus { device: 3, provider, health: Some(smart), ..DeviceStatus::default() }];
    status.log_provider = "io_uring".to_owned();
    let (state, text) = problems(&view);
    assert_eq!(state, HealthState::Healthy);
    assert!(text.ends_with("device 3: SMART warning: spare capacity low, reliability degraded"));
    let health = health(&view);
    let text = super::super::table::text(&health, true);
    assert!(text.contains("vfio      41C   7%      2 healthy"), "{text}");
    assert!(text.contains("io_uring    -    -      -\n"), "{text}");
    let node = &super::super::json::object(&health)["nodes"][1];
    assert_eq!(node["devices"][0]["provider"], "vfio");
    assert_eq!(node["devices"][0]["health"]["wear_percent"], 7);
    assert!(node["log_health"].is_null() && node["devices"][1]["health"].is_null());
}

#[test]
fn warning_names_pins_only_if_they_fill_the_buffer() {
    let warning = |free_bytes: u64, pinned_bytes: u64| {
        let mut view = view();
        for status in view.reports.iter_mut().flat_map(|report| &mut report.status) {
            let (used_bytes, free_bytes) = (1000 - free_bytes, Some(free_bytes));
            let device =
                |device| DeviceStatus { device, used_bytes, free_bytes, ..DeviceStatus::default() };
            status.devices = vec![device(status.node * 2 - 1), device(status.node * 2)];
            status.bytes = bb_proto::meta::ByteCounts { dirty: 100, ..Default::default() };
            status.engine.get_or_insert_default().pinned_bytes = pinned_bytes;
        }
        let first = bb_health::warnings(&health(&view)).into_iter().next();
        first.map(|warning| (warning.kind, warning.message.contains("pinned files hold")))
    };
    assert_eq!([warning(500, 90), warning(50, 10)], [None, None]);
    assert_eq!(warning(50, 90), Some(("pins_fill_space", true)));
    assert_eq!(warning(0, 90), Some(("buffer_full", true)));
    assert_eq!(warning(0, 10), Some(("buffer_full", false)));
}

#[test]
fn exhausted_space_is_a_warning_and_degrades_the_cluster_if_writers_wait() {
    let kinds = |change: &dyn Fn(&mut NodeStatus)| {
        let mut view = view();
        view.reports.iter_mut().flat_map(|report| &mut report.status).for_each(change);
        let health = health(&view);
        let json = super::super::json::object(&health);
        let writers_wait = !bb_health::write_obstacles(&health, None).is_empty();
        let expected =
            if writers_wait { (3, json!(["writers wait for space"])) } else { (0, json!([])) };
        assert_eq!((health.state().exit_code(), json["problems"].clone()), expected);
        let warnings = json["warnings"].as_array().expect("an array");
        let text = super::super::table::text(&health, false);
        assert_eq!(text.matches("\n! warning: ").count(), warnings.len(), "{text}");
        let entries = warnings.iter().map(|w| format!("{} {}", w["kind"], w["nodes"]));
        entries.collect::<Vec<_>>().join(" ")
    };
    let fill_nodes_up_to = |last: u32| {
        move |status: &mut NodeStatus| {
            let free_bytes = Some(if status.node <= last { 0 } else { 1 << 20 });
            let device = |device| DeviceStatus { device, free_bytes, ..DeviceStatus::default() };
            status.devices = vec![device(status.node * 2 - 1), device(status.node * 2)];
        }
    };
    assert_eq!(kinds(&|_| {}), "", "a status without free space");
    assert_eq!(kinds(&fill_nodes_up_to(0)), "");
    assert_eq!(kinds(&fill_nodes_up_to(1)), r#""devices_full" [1]"#);
    assert_eq!(kinds(&fill_nodes_up_to(2)), r#""buffer_full" [1,2]"#);
    let log_and_metadata = |status: &mut NodeStatus| {
        (status.log_bytes, status.metadata_bytes_max) = (1 << 30, 1 << 20);
        status.log_free_bytes = Some(if status.node == 3 { 4096 } else { 1 << 29 });
        status.metadata_free_bytes = Some(if status.node == 2 { 100 } else { 1 << 19 });
    };
    assert_eq!(kinds(&log_and_metadata), r#""metadata_full" [2] "log_full" [3]"#);
}

#[test]
fn lost_rail_is_a_warning_about_the_end_with_more_evidence() {
    let mut view = view();
    for node in &mut view.map.nodes {
        node.rails =
            vec![bb_proto::Rail { address: format!("r{}", node.id), ..Default::default() }];
    }
    let named = |view: &ClusterView, reports: &[(u32, &str)]| {
        let mut health = health(view);
        for &(node, rail) in reports {
            health.connections.entry(node).or_default().down_rails.push(rail.to_owned());
        }
        let mut warnings = bb_health::warnings(&health).into_iter();
        warnings.find(|warning| warning.kind == "rail_down").map(|warning| warning.nodes)
    };
    assert_eq!(named(&view, &[(1, "removed")]), None);
    assert_eq!(named(&view, &[(1, "r3"), (2, "r3"), (3, "r1"), (3, "r2")]), Some(vec![3]));
    assert_eq!(named(&view, &[(3, "r3"), (3, "r1")]), Some(vec![3]));
    assert_eq!(named(&view, &[(1, "r3"), (3, "r1")]), Some(vec![1, 3]));
    fail_over(&mut view, 3);
    assert_eq!(named(&view, &[(1, "r3")]), None);
}

#[test]
fn problem_names_the_host_its_domain_and_the_next_step() {
    let mut view = view();
    fail_over(&mut view, 3);
    view.reports[0].status.as_mut().unwrap().unreadable_groups = 1;
    let names = [(3, "rack2".to_owned())].into();
    let domain_record = Some(bb_cluster::DomainRecord { names, ..Default::default() });
    let text = |view: &ClusterView| {
        let mut health = health(view);
        health.add_annex(Annex { domain_record: domain_record.clone(), ..Annex::default() });
        super::super::table::text(&health, false)
    };
    let down = text(&view);
    let problems = down.lines().filter(|line| line.starts_with("! ") && !line.contains("warning"));
    let problems: Vec<&str> = problems.collect();
    assert_eq!(problems.len(), 3, "{down}");
    assert!(problems.iter().all(|line| line.ends_with("[node 3 at n3:1 in rack2]")), "{down}");
    assert!(down.contains("reconstruct; start the nodes that are down"), "{down}");

    view.map.nodes[2].damaged = true;
    let damaged = text(&view);
    assert!(damaged.contains("so replace the node") && !damaged.contains("start the"), "{damaged}");
}

#[test]
fn blocked_rebuild_has_no_estimate() {
    let mut view = view();
    let counts = first_counts(&mut view);
    counts.pending_blocks = 29;
    counts.no_space_blocks = 29;
    counts.pending_bytes = 29 << 20;
    counts.bytes_per_second = 1 << 20;
    assert_eq!(health(&view).rebuild.text(), "blocked: 29 blocks (29.00 MiB) left");
}
