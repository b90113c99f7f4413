//! Tests of the page's documents, on the constructed replies of a large cluster.

use std::collections::BTreeMap;

use bb_cluster::{
    Annex, Change, ClusterMap, Command, DeviceEntry, Event, EventKind, Impairment, ImpairmentCause,
    NodeEntry, NodeState, Outage, Quota,
};
use bb_health::Warning;
use bb_proto::accounting::Account;
use bb_proto::activity::{AccountActivity, Counter, Counters, NodeActivity};
use bb_proto::meta::{DeviceStatus, NodeStatus};
use bb_proto::quota::{GroupUsage, GroupUsageReply};
use bb_runtime::Executor;
use serde_json::{Value, json};

use super::names::{self, Names};
use super::sample::{Details, JOBS_PER_NODE};
use super::{status, usage};

const PRIVATE_ID: u32 = 987_654;

/// 110 nodes with 24 devices each. Node 7 is down, and node 8 has a slow log.
fn large_status(events: Vec<Event>) -> Value {
    let (mut map, mut replies) =
        (ClusterMap { data: 8, parity: 2, ..ClusterMap::default() }, BTreeMap::new());
    let mut details = Details { events: Some(events), ..Details::default() };
    for node in 1..=110 {
        map.nodes.push(NodeEntry { id: node, ..NodeEntry::default() });
        let mut status =
            NodeStatus { node, has_joined: true, has_lease: true, ..NodeStatus::default() };
        for id in node * 24..(node + 1) * 24 {
            map.devices.push(DeviceEntry { id, node, ..DeviceEntry::default() });
            let (name, capacity_bytes, used_bytes) = ("/dev/nvme10n1".to_owned(), 1 << 43, 1 << 42);
            status.devices.push(DeviceStatus {
                device: id,
                name,
                capacity_bytes,
                used_bytes,
                ..DeviceStatus::default()
            });
        }
        replies.insert(node, status);
        let accounts = (1..=JOBS_PER_NODE).map(|job| AccountActivity {
            account: Account { uid: PRIVATE_ID, job: format!("secret{job}"), ..Account::default() },
            counters: Counters::of([(Counter::ReadBytes, u64::from(job) * 5)]),
        });
        let (accounts, totals) =
            (accounts.collect(), Counters { values: vec![1 << 50; Counter::NAMES.len()] });
        let activity =
            NodeActivity { node, accounts, totals, accounts_ms: 5_000, ..NodeActivity::default() };
        details.activity.insert(node, activity);
    }
    map.nodes[6].state = NodeState::Down as i32;
    replies.remove(&7);
    let mut health = bb_health::evaluate(&map, |node| replies.get(&node.0).ok_or_else(String::new));
    let cause = ImpairmentCause::SlowLog as i32;
    health.add_annex(Annex {
        outages: vec![Outage {
            node: 7,
            since_ms: 70,
            cause: "unresponsive".to_owned(),
            has_old_copy: false,
        }],
        impairments: vec![Impairment { node: 8, cause, since_ms: 80, ..Impairment::default() }],
        ..Annex::default()
    });
    let executor = Executor::simulated(1);
    status::document(&health, &details, &Names::new(executor.rt(), false))
}

#[test]
fn status_of_110_nodes_is_bounded_and_says_since_when_a_node_is_broken() {
    let status = large_status(Vec::new());
    assert!(status.to_string().len() < 450_000, "{}", status.to_string().len());
    let condition =
        |at: usize| json!(["state", "since_ms", "cause"].map(|key| &status["nodes"][at][key]));
    assert_eq!(condition(6), json!(["down", 70, "unresponsive"]));
    assert_eq!(condition(7), json!(["impaired", 80, "slow commit log"]));
    let notes = status["notes"].as_array().unwrap();
    assert!(notes.iter().any(|note| note["level"] == "down" && note["node"] == 7), "{notes:?}");
    assert_eq!(status["jobs"].as_array().unwrap().len(), 10);
    assert_eq!(
        status["jobs"][0]["rates"][Counter::ReadBytes as usize],
        f64::from(110 * JOBS_PER_NODE)
    );
}

#[test]
fn status_names_no_job_user_group_or_file() {
    let changes = [
        Change::Quota(Quota { gid: PRIVATE_ID, limit_bytes: Some(1) }),
        Change::Quota(Quota { gid: PRIVATE_ID, limit_bytes: None }),
    ];
    let events = changes.map(|change| {
        Event::new(EventKind::Settings, 0, Command::in_term(change, 1).admin_action().unwrap())
    });
    let message = "file 1: cannot write secret.dat".to_owned();
    let warning = names::warning(Warning { kind: "sync_paused", nodes: vec![], message });
    let tree = Event::new(EventKind::Tree, 0, "move the write-back tree /secret tree ");
    let mut events = Vec::from(events);
    events.push(Event::new(EventKind::Settings, 0, "switch auto-prestage on for /secret"));
    events.push(tree.clone().because(format!("requested by user {PRIVATE_ID} on host a")));
    events.push(tree.because("the tree is now /secret"));
    let text = large_status(events).to_string() + &warning;
    assert!(text.contains("quota") && text.contains("auto-prestage"));
    assert!(!text.contains("secret") && !text.contains(&PRIVATE_ID.to_string()));
}

#[test]
fn quotas_are_summed_over_nodes_and_the_fullest_come_first() {
    let quotas = (1..=100).map(|gid| Quota { gid, limit_bytes: Some(u64::from(gid)) }).collect();
    let group = |gid, dirty_bytes| GroupUsage { gid, dirty_bytes, ..GroupUsage::default() };
    let reply = GroupUsageReply {
        groups: vec![group(30, 20), group(90, 30)],
        ..GroupUsageReply::default()
    };
    let (map, executor) = (ClusterMap { quotas, ..ClusterMap::default() }, Executor::simulated(1));
    let all = usage::quotas(&map, vec![reply; 2], &Names::new(executor.rt(), false));
    assert!(all["count"] == 100 && all["over"] == 1 && all["fullest"][10].is_null(), "{all}");
    assert_eq!(all["fullest"][0], json!({ "group": null, "used": 40, "dirty": 40, "limit": 30 }));
}
