//! Tests of the figures and their three forms, on constructed status replies.

use std::collections::BTreeMap;

use bb_client::{ClusterView, NodeEntry, NodeReport};
use bb_proto::activity::{Counter, Counters, NodeActivity};
use bb_proto::connections::ConnectionStatus;
use bb_proto::engine::EngineStatus;
use bb_proto::meta::{DeviceStatus, NodeStatus};
use bb_proto::traffic::{BfsTraffic, CallCounters, DeviceTraffic, NodeTraffic, OpCounters};
use bb_runtime::{Instant, WallTime};
use ratatui_core::backend::TestBackend;
use ratatui_core::layout::Rect;
use ratatui_core::style::Color;
use ratatui_core::terminal::Terminal;
use serde_json::{Value, json};

use super::figures::{History, Snapshot};
use super::json;
use super::keys::Motion;
use super::screen::Screen;
use super::table::{Page, Sort};
use crate::admin::health::health;
use crate::admin::health::tests::{fail_over, view};

const MIB: u64 = 1 << 20;

/// The status of the node with the number `node`.
pub fn status(view: &mut ClusterView, node: usize) -> &mut NodeStatus {
    view.reports[node - 1].status.as_mut().expect("the node replied")
}

/// Three nodes with two devices each, after `seconds` of steady load. In each second, a data device
/// does 100 reads of 1 MiB in 200 us, and 50 writes of 1 MiB in 1 ms. A log does 100 writes in 40 us.
pub fn loaded(seconds: u64) -> ClusterView {
    let ops =
        |count, us| OpCounters { count: count * seconds, errors: 0, took_us: count * seconds * us };
    let mut view = view();
    for node in 1..=3 {
        let status = status(&mut view, node);
        let devices = [status.node * 2 - 1, status.node * 2].map(|device| DeviceStatus {
            device,
            name: format!("/dev/nvme{device}"),
            capacity_bytes: 1024 * MIB,
            used_bytes: 250 * MIB,
            free_bytes: Some(768 * MIB),
            read_bytes: 100 * MIB * seconds,
            written_bytes: 50 * MIB * seconds,
            traffic: Some(DeviceTraffic {
                read: ops(100, 200),
                write: ops(50, 1000),
                ..DeviceTraffic::default()
            }),
            in_flight: Some(3),
            ..DeviceStatus::default()
        });
        status.devices = devices.into();
        (status.log_bytes, status.log_used_bytes) = (100 * MIB, 10 * MIB);
        (status.metadata_bytes_max, status.metadata_bytes) = (100 * MIB, 5 * MIB);
        (status.bytes.dirty, status.bytes.pending) = (300 * MIB, 2 * MIB);
        status.bytes.clean = 32 * MIB;
        (status.bfs_calls, status.bfs_us) = (10 * seconds, 30_000 * seconds);
        status.traffic = Some(NodeTraffic {
            sampled_ns: seconds * 1_000_000_000,
            log_name: "/dev/log".to_owned(),
            log: DeviceTraffic { write: ops(100, 40), ..DeviceTraffic::default() },
            bfs: BfsTraffic {
                path: "/lustre/work".to_owned(),
                kind: "lustre".to_owned(),
                in_flight: 2,
                written_bytes: 20 * MIB * seconds,
                write: CallCounters { count: 5 * seconds, errors: 1 },
                ..BfsTraffic::default()
            },
        });
        status.engine = Some(EngineStatus {
            pinned_bytes: 7 * MIB,
            operations: 4,
            synced_bytes: 16 * MIB * seconds,
            purged_bytes: MIB * seconds,
            paused_files: 1,
            filled_bytes: 2 * MIB * seconds,
            in_use_bytes: 8 * MIB,
            purged_age_seconds: (node > 1).then_some(node as u64 * 3_600),
            ..EngineStatus::default()
        });
    }
    view
}

/// The figures of the last poll. By the command's own clock, the polls are 4 s apart.
pub fn snapshot(polls: &[ClusterView]) -> Snapshot {
    let mut history = History::default();
    let at = |poll: u64| Instant::from_nanos(poll * 4_000_000_000);
    let all = (0..)
        .zip(polls)
        .map(|(poll, view)| history.advance(&health(view), BTreeMap::new(), at(poll), WallTime(0)));
    all.collect::<Vec<_>>().pop().expect("a poll")
}

fn object(polls: &[ClusterView]) -> Value {
    json::object(&snapshot(polls))
}

fn steady() -> Snapshot {
    snapshot(&[loaded(10), loaded(12)])
}

/// The lines on a terminal, with single blanks between words.
fn drawn(screen: &mut Screen, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("infallible");
    terminal.draw(|frame| screen.draw(frame.buffer_mut())).expect("infallible");
    let buffer = terminal.backend().buffer();
    let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>();
    (0..height).map(|y| words(&line(y))).collect()
}

/// Replaces each run of white space with one blank.
pub fn words(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn rates_use_the_servers_clock_and_add_up_over_devices_and_nodes() {
    let object = json::object(&steady());
    let node = &object["nodes"][0];
    let read = json!({
        "ops_per_s": 100.0, "errors_per_s": 0.0, "latency_us": 200.0, "bytes_per_s": 104_857_600.0,
    });
    assert_eq!(node["devices"][1]["io"]["read"], read);
    assert_eq!(node["devices"][1]["io"]["queue_depth"], 0.07);
    assert_eq!(node["devices"][0]["io"]["read"]["latency_us"], Value::Null, "no reads of the log");
    assert_eq!(node["io"]["write"]["ops_per_s"], 200.0);
    assert_eq!(node["io"]["write"]["latency_us"], 520.0, "weighted by operations");
    assert_eq!(node["space"]["free_bytes"], 1536 * MIB, "without the log");
    let bfs = json!({
        "read_bytes_per_s": 0.0, "written_bytes_per_s": (60 * MIB) as f64, "calls_per_s": 30.0,
        "latency_us": 3000.0, "in_flight": 6,
    });
    assert_eq!(object["total"]["bfs"], bfs);
    let engine = json!({
        "operations": 12, "paused_files": 3, "synced_bytes_per_s": (48 * MIB) as f64,
        "purged_bytes_per_s": (3 * MIB) as f64, "filled_bytes_per_s": (6 * MIB) as f64,
        "purged_age_seconds": 7_200,
    });
    assert_eq!(object["total"]["engine"], engine);
    assert_eq!(object["total"]["pinned_bytes"], 21 * MIB);
    assert_eq!(object["total"]["in_use_bytes"], 24 * MIB);
    let text = words(&Page::from(&steady()).text());
    assert!(text.contains(" 24M 6.0M 2h 48M ") && text.contains(" 8.0M 2.0M - 16M "), "{text}");
}

#[test]
fn restarted_counters_give_no_rate_for_one_interval() {
    let restarted = |seconds| {
        let mut view = loaded(seconds);
        // These counters have already passed their old values.
        status(&mut view, 1).incarnation += 1;
        status(&mut view, 2).devices[0].read_bytes = seconds;
        view
    };
    let first = object(&[loaded(10), restarted(12)]);
    assert_eq!(first["nodes"][0]["io"]["read"]["ops_per_s"], Value::Null);
    assert_eq!(first["nodes"][0]["dirty_bytes"], 300 * MIB);
    assert_eq!(first["nodes"][1]["devices"][1]["io"]["read"]["bytes_per_s"], Value::Null);
    assert_eq!(first["total"]["io"]["read"]["ops_per_s"], 400.0);
    let second = object(&[loaded(10), restarted(12), restarted(14)]);
    assert_eq!(second["total"]["io"]["read"]["ops_per_s"], 600.0);
}

#[test]
fn node_without_a_reply_has_no_figures_and_resumes_with_the_right_rate() {
    let down = || {
        let mut view = loaded(12);
        fail_over(&mut view, 3);
        view
    };
    let during = object(&[loaded(10), down()]);
    let node = &during["nodes"][2];
    assert!(node["state"] == "down" && node["error"] == "no answer for 2 s", "{node}");
    assert!(node["space"].is_null() && node["devices"][1]["state"] == "offline", "{node}");
    assert_eq!(during["total"]["dirty_bytes"], 600 * MIB);
    let after = object(&[loaded(10), down(), loaded(20)]);
    assert_eq!(after["nodes"][2]["io"]["read"]["ops_per_s"], 200.0);

    let mut buffer = ratatui_core::buffer::Buffer::empty(Rect::new(0, 0, 80, 24));
    let mut screen = Screen::new(&snapshot(&[loaded(10), down()]));
    screen.draw(&mut buffer);
    let lines = drawn(&mut screen, 80, 24);
    assert!(lines[0].ends_with("2 of 3 nodes replied") && lines[1].starts_with("! "), "{lines:#?}");
    let y = lines.iter().position(|line| line == "3 down - - - - - - - - - - - -").expect("a row");
    let y = u16::try_from(y).expect("small");
    assert_eq!([buffer[(3, y - 1)].fg, buffer[(3, y)].fg], [Color::Reset, Color::Red]);
}

#[test]
fn failed_device_has_no_space_and_server_text_is_escaped() {
    let mut view = loaded(10);
    let status = status(&mut view, 1);
    status.devices[0].problem = "gone\x1b[2J".to_owned();
    status.bfs_problem = "not\nmounted\x07".to_owned();
    let snapshot = snapshot(&[view]);
    assert_eq!(snapshot.nodes[0].usage.space.map(|space| space.capacity_bytes), Some(1024 * MIB));
    let text = Page::from(&snapshot).text();
    assert!(words(&text).contains("1 1 failed - - - - - - - 3 - - /dev/nvme1 (gone\\u{1b}[2J)"));
    assert!(text.contains("not\\nmounted\\u{7}"), "{text}");
}

#[test]
fn standard_terminal_shows_all_three_tables() {
    let lines = drawn(&mut Screen::new(&steady()), 80, 24);
    assert!(lines[0].ends_with("healthy 3 of 3 nodes replied"), "{lines:#?}");
    let expected = [
        (1, "node state r/s read r-lat w/s write w-lat queue free% log% meta% cpu% mem"),
        (2, "all - 600 600M 200us 600 300M 520us 0.4 75 10 5 - -"),
        (7, "node dirty pending clean pinned ops bfs-read bfs-write bfs/s bfs-lat bfs-queue"),
        (9, "1 300M 2.0M 32M 7.0M 4 0 20M 10 3.0ms 2"),
        (13, "node dev state r/s read r-lat w/s write w-lat queue now free free% name"),
        (14, "1 log healthy 0 0 - 100 0 40us 0.0 - 90M 90 /dev/"),
        (21, "3 5 healthy 100 100M 200us 50 50M 1.0ms 0.1 3 768M 75 /dev/"),
        (22, "up/down lines 1-21 of 22 tab next table left/right columns"),
        (23, "q quit 1 servers 2 jobs 3 users 4 clients 5 events < > sort r reverse"),
    ];
    for (y, line) in expected {
        assert_eq!(lines[y], line, "{lines:#?}");
    }
}

#[test]
fn narrow_terminal_omits_whole_numbers_and_scrolls_to_the_last_column() {
    let (mut screen, area) = (Screen::new(&steady()), Rect::new(0, 0, 31, 24));
    assert_eq!(drawn(&mut screen, 31, 24)[3], "1 active 200 200M 200us");
    for _ in 0..50 {
        screen.scroll(Motion::Right, area);
    }
    let lines = drawn(&mut screen, 31, 24);
    assert_eq!([&lines[7], &lines[9]], ["node synced purged paused", "1 16M 1.0M 1"]);
    assert_eq!(lines[21], "3 5 768M 75 /dev/nvme5");
    screen.scroll(Motion::Left, area);
    assert_ne!(drawn(&mut screen, 31, 24), lines, "the position was limited");
}

#[test]
fn many_nodes_scroll_under_their_heading() {
    let mut view = loaded(10);
    for node in 4..=100 {
        let status = NodeStatus { node, ..status(&mut view, 1).clone() };
        view.reports.push(NodeReport { node, address: String::new(), status: Ok(status) });
        view.map.nodes.push(NodeEntry { id: node, ..NodeEntry::default() });
    }
    let snapshot = snapshot(&[view]);
    let (mut screen, area) = (Screen::new(&snapshot), Rect::new(0, 0, 80, 5));
    let mut after = |motion| {
        screen.scroll(motion, area);
        screen.update(&snapshot);
        let lines = drawn(&mut screen, 80, 5);
        let start = |y: usize| lines[y].split(' ').take(2).collect::<Vec<_>>().join(" ");
        [start(1), start(2), start(4)]
    };
    assert_eq!(after(Motion::Up), ["node state", "all -", "2 active"]);
    assert_eq!(after(Motion::PageDown), ["node state", "3 active", "5 active"]);
    assert_eq!(after(Motion::Down), ["node state", "4 active", "6 active"]);
    assert_eq!(after(Motion::NextTable), ["node dirty", "all 29G", "2 300M"]);
    assert_eq!(after(Motion::End), ["node dev", "98 log", "100 log"]);
    assert_eq!(after(Motion::PageUp), ["node dev", "95 log", "97 log"]);
    assert_eq!(after(Motion::NextTable), ["node state", "all -", "2 active"]);
}

#[test]
fn every_small_size_draws_and_a_larger_one_shows_everything_again() {
    let mut view = loaded(10);
    fail_over(&mut view, 3);
    let snapshot = snapshot(&[view]);
    let mut screen = Screen::new(&snapshot);
    for (width, height) in [0, 1, 5, 40].into_iter().flat_map(|w| (0..20).map(move |h| (w, h))) {
        for motion in [Motion::End, Motion::Right, Motion::NextTable, Motion::PageDown] {
            screen.scroll(motion, Rect::new(0, 0, width, height));
        }
        drawn(&mut screen, width, height);
    }
    assert_eq!(drawn(&mut screen, 140, 40), drawn(&mut Screen::new(&snapshot), 140, 40));
}

#[test]
fn long_warnings_wrap_and_the_others_are_counted() {
    let problems = vec![format!("! {}end", "word ".repeat(20)); 3];
    let lines = drawn(&mut Screen::new(Page { problems, ..Page::from(&steady()) }), 80, 24);
    assert_eq!(lines[2..4], ["word word word word word end", "! and 2 more; key 5 shows all"]);
}

#[test]
fn latency_and_cache_hits_are_weighted_over_nodes_and_skip_a_restarted_one() {
    let (view, mut history) = (loaded(10), History::default());
    let mut poll = |seconds: u64| {
        let node = |node: u32, incarnation, [reads, us, hits]: [u64; 3]| {
            let counts = [
                (Counter::TimedReads, reads),
                (Counter::ReadUs, us),
                (Counter::CacheHits, hits),
                (Counter::HitBytes, reads * 3 * MIB),
                (Counter::MissBytes, reads * MIB),
            ];
            let activity = NodeActivity {
                incarnation,
                sampled_ns: seconds * 1_000_000_000,
                totals: Counters::of(counts.map(|(counter, rate)| (counter, rate * seconds))),
                cpu_us: seconds * 1_500_000,
                memory_bytes: Some(MIB),
                ..NodeActivity::default()
            };
            (node, activity)
        };
        let nodes =
            [node(1, 1, [90, 900, 80]), node(2, 1, [10, 9_100, 0]), node(3, seconds, [7; 3])];
        history.advance(&health(&view), nodes.into(), Instant::ZERO, WallTime(0))
    };
    assert!(json::object(&poll(10))["applications"].is_null());
    let snapshot = poll(12);
    let total = &json::object(&snapshot)["total"];
    assert!(total["cpu_percent"] == 300.0 && total["memory_bytes"] == 3 * MIB, "{total}");
    assert_eq!(
        drawn(&mut Screen::new(&snapshot), 80, 24)[2],
        "all 0 0 0 0 0 100us - - - 75 100M 80"
    );
}

#[test]
fn used_and_free_share_of_a_log_add_up_despite_its_reserve() {
    let mut view = loaded(10);
    let status = status(&mut view, 1);
    (status.log_used_bytes, status.log_free_bytes) = (34 * MIB, Some(23 * MIB));
    let text = words(&Page::from(&snapshot(&[view])).text());
    assert!(text.contains(" 75 60 5 ") && text.contains(" 23M 40 /dev/log"), "{text}");
}

#[test]
fn events_view_has_the_whole_warnings_about_connections() {
    let view = loaded(10);
    let mut health = health(&view);
    let mut connections = ConnectionStatus::default();
    for age in [&mut connections.fallback_age_s, &mut connections.full_age_s] {
        *age = Some(1);
    }
    health.connections.insert(1, connections);
    let snapshot = History::default().advance(&health, BTreeMap::new(), Instant::ZERO, WallTime(0));
    let text = drawn(&mut Screen::new(super::events::page(&snapshot, None, 80)), 80, 24).join(" ");
    assert_eq!(snapshot.problems.len(), 2);
    assert!(snapshot.problems.iter().all(|warning| text.contains(warning)), "{text}");
}

#[test]
fn sort_scrolls_to_its_table_and_column() {
    let mut view = loaded(10);
    status(&mut view, 3).engine.as_mut().expect("an engine").paused_files = 9;
    let sort = Sort { column: "paused", is_reversed: false };
    let mut screen = Screen::new(Page::from(&snapshot(&[view])).sorted(Some(sort)));
    screen.reveal_sort(Rect::new(0, 0, 31, 5));
    assert_eq!(
        drawn(&mut screen, 31, 5)[1..4],
        ["node synced purged PAUSED", "all - - 11", "3 - - 9"]
    );
}
