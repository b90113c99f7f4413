//! The annex and the event log.

use std::time::Duration;

use bb_cluster::{
    Annex, AnnexChange, AnnexSettings, Change, ClusterState, Command, EVENT_LOG_BYTES_MAX, Event,
    EventKind, EventQuery, GENERATION_STRIDE, Impairment, Impairments, RebuildWatch,
    restored_state,
};
use bb_proto::NodeId;
use bb_proto::observations::RebuildWork;
use bb_proto::quorum::QuorumSurvey;
use prost::Message;

use crate::common::{TERM, cluster, name, started};

/// Applies a command as a leader would propose it at time 7, and returns the rejection.
pub fn lead(state: &mut ClusterState, command: Command) -> String {
    let events = command.describe(state, 7);
    let command = if events.is_empty() { command } else { command.with_events(events) };
    state
        .execute(TERM, &Command::decode_command(&command.encode_command()).expect("decodes"))
        .rejection
}

pub fn enabled(nodes: u32) -> ClusterState {
    let mut state = cluster(nodes, 8, 1);
    assert_eq!(lead(&mut state, Command::annex(AnnexChange::Enable(()))), "");
    state
}

fn down(state: &mut ClusterState, node: u32) -> String {
    let command = Command::in_term(Change::Down(name(state, node)), TERM).because("silent");
    lead(state, command)
}

fn stop_rebalancing() -> Command {
    Command::annex(AnnexChange::Settings(AnnexSettings { rebalance: Some(false) }))
}

fn impair(seen: u64, nodes: &[u32]) -> Command {
    let all = nodes.iter().map(|&node| Impairment { node, ..Impairment::default() }).collect();
    Command::annex(AnnexChange::Impairments(Impairments { seen, all, ..Default::default() }))
}

pub fn count(state: &ClusterState, kind: EventKind) -> usize {
    state.events.events.iter().filter(|event| event.is(kind)).count()
}

#[test]
fn annex_stays_empty_until_it_is_enabled() {
    let mut state = cluster(3, 8, 1);
    assert_eq!(down(&mut state, 2), "");
    assert_ne!(lead(&mut state, stop_rebalancing()), "");
    assert_eq!((&state.annex, state.events.last), (&Annex::default(), 0));

    assert_eq!(lead(&mut state, Command::annex(AnnexChange::Enable(()))), "");
    assert_eq!(lead(&mut state, stop_rebalancing()), "");
    assert!(state.map.has_format_8() && !state.annex.settings.rebalance());
    assert_eq!(state.annex.epoch, state.map.epoch);
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()), Ok(state));
}

#[test]
fn repeated_and_rejected_commands_record_nothing() {
    let mut state = enabled(4);
    state.map.partitions[0].primary = 2;
    state.map.partitions[0].backups = vec![3];
    for _ in 0..2 {
        assert_eq!(down(&mut state, 2), "");
        assert_ne!(down(&mut state, 3), "");
        lead(&mut state, Command::record(vec![Event::new(EventKind::Fence, 2, "a\nb")]));
    }
    let log = state.events.select(EventQuery { after: 1, ..EventQuery::default() });
    let texts: Vec<&str> = log.events.iter().map(|event| event.text.as_str()).collect();
    assert_eq!(texts, ["marked down", "1 partition failed over", "a b"]);
    let outage = state.annex.outage(2).unwrap();
    assert_eq!((outage.since_ms, outage.cause.as_str()), (7, "silent"));
    let start = Command::new(started(&state, 2));
    lead(&mut state, start);
    assert_eq!(state.annex.outage(2), None);
}

#[test]
fn impairments_that_were_judged_before_a_failure_are_rejected() {
    let mut state = enabled(4);
    let before = state.annex.epoch;
    down(&mut state, 2);
    let seen = state.annex.epoch;
    for bad in [impair(before, &[3]), impair(seen, &[9]), impair(seen, &[3, 3])] {
        assert_ne!(lead(&mut state, bad), "");
    }
    assert_eq!(lead(&mut state, impair(seen, &[3])), "");
    assert!(state.annex.is_impaired(3));
    assert_eq!(count(&state, EventKind::Impairment), 1);
}

#[test]
fn noisy_kind_and_flapping_node_displace_only_their_own_events() {
    let mut state = enabled(3);
    let kinds = [EventKind::Down, EventKind::Failover, EventKind::Up];
    let outage = (1..=110).flat_map(|node| kinds.map(|kind| Event::new(kind, node, "kept")));
    lead(&mut state, Command::record(outage.collect()));
    let long = "\u{20ac}".repeat(100);
    for node in 1..600 {
        let noise =
            [Event::new(EventKind::Device, node, &long), Event::new(EventKind::Down, 7, &long)];
        let noise = noise.map(|event| Event { time_ms: node.into(), ..event.because(&long) });
        lead(&mut state, Command::record(noise.to_vec()));
    }
    let log = &state.events;
    assert!(log.dropped > 500 && log.encoded_len() <= EVENT_LOG_BYTES_MAX);
    assert_eq!(log.events.iter().filter(|event| event.text == "kept").count(), 329);
    assert_eq!(count(&state, EventKind::Settings), 1);
    assert_eq!(log.select(EventQuery { limit: 1, ..EventQuery::default() }).events[0].time_ms, 599);
}

#[test]
fn restore_keeps_the_newest_settings_and_events_but_no_impairment() {
    let mut state = enabled(3);
    lead(&mut state, impair(0, &[3]));
    lead(&mut state, stop_rebalancing());
    let surveys = [
        QuorumSurvey { annex: state.annex.encode_to_vec(), ..QuorumSurvey::default() },
        QuorumSurvey { events: state.events.encode_to_vec(), ..QuorumSurvey::default() },
    ];
    state.map.epoch = GENERATION_STRIDE;
    let ClusterState { annex, events, .. } = restored_state(state.map, &surveys, 9).unwrap();
    assert!(!annex.settings.rebalance() && !annex.is_impaired(3));
    assert_eq!((annex.epoch, events.last), (GENERATION_STRIDE, GENERATION_STRIDE + 1));
    assert_eq!(events.events[..3], state.events.events[..]);
}

#[test]
fn rebuild_ends_once_under_a_new_leader_after_all_partitions_are_counted() {
    let mut state = enabled(3);
    let at = Duration::from_secs;
    let work = |partitions, pending_blocks| {
        [(NodeId(1), RebuildWork { partitions, pending_blocks, ..RebuildWork::default() })]
    };
    let start = RebuildWatch::new(&state.events, at(0)).observe(&state, &work(8, 5), at(0));
    lead(&mut state, Command::record(vec![start.unwrap()]));
    let mut watch = RebuildWatch::new(&state.events, at(1));
    let steps = [(8, 5, 2), (8, 0, 3), (7, 0, 20), (8, 0, 21), (8, 0, 40)];
    let events = steps.map(|(counted, left, s)| watch.observe(&state, &work(counted, left), at(s)));
    assert_eq!(events.map(|event| event.is_some()), [false, false, false, true, false]);
}

#[test]
fn rebuild_that_ends_before_the_first_report_is_recorded_once() {
    let mut state = enabled(3);
    let start = Command::new(started(&state, 2));
    lead(&mut state, start);
    let work = [(NodeId(2), RebuildWork { done_blocks: 3, ..RebuildWork::default() })];
    for is_new in [true, false] {
        let now = Duration::ZERO;
        let event = RebuildWatch::new(&state.events, now).observe(&state, &work, now);
        assert_eq!(event.is_some(), is_new);
        lead(&mut state, Command::record(vec![Event::new(EventKind::Rebuild, 0, "ended")]));
    }
}
