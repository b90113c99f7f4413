use clap::CommandFactory;

use super::*;
use crate::admin::top::tests::{loaded, snapshot, status, words};

/// The lines that a collector keeps, with single blanks between words.
fn lines_with_digits(text: &str) -> Vec<String> {
    text.lines().filter(|line| line.contains(|c: char| c.is_ascii_digit())).map(words).collect()
}

#[test]
fn version_starts_with_the_release_of_the_forms() {
    ImeMonitor::command().debug_assert();
    assert!(ImeMonitor::command().render_version().starts_with("ime-monitor 1.2 ("));
}

#[test]
fn utilization_has_five_lines_with_digits() {
    let mut map = loaded(10).map;
    let usage = snapshot(&[loaded(10)]).nodes[0].usage;
    let expected = [
        "Min Free Space Ratio = 20",
        "Sync Threshold = 50",
        "524288000 | 2147483648 | 75.00 | 95.00 | 5.00 | - |",
        "0 | 2097152 | 33554432 | 7340032 |",
        "37 | 1 | 4 | 0 | 1 |",
    ];
    assert_eq!(lines_with_digits(&forms::utilization(&map, &usage)), expected);

    let policy = map.policy.get_or_insert_default();
    (policy.sync_percent, policy.purge_percent) = (Some(-1), Some(-1));
    let never = "Ratio = 0 Sync Threshold = 100 Auto Flush: disabled Data Cleanup: disabled";
    assert!(words(&forms::utilization(&map, &usage)).contains(never));
}

#[test]
fn bfs_counters_keep_their_order() {
    let mut view = loaded(10);
    let status = status(&mut view, 1).clone();
    let text = forms::bfs(&view.map, &status);
    let expected = "BFS Information: Name: work Mount: /lustre/work UUID: - Type: lustre State: Open \
        Read bytes: 0 Write bytes: 209715200 Reads: 0 Writes: 50 Creates: 0 Unlinks: 0 fsync: 0 \
        fstat: 0 ftruncate: 0 ns_multi: 0 create errors: 0 unlink errors: 0 read errors: 0 \
        write errors: 1 fsync errors: 0 fstat errors: 0 ftruncate errors: 0 ns_multi errors: 0";
    assert_eq!((words(&text).as_str(), text.lines().count()), (expected, 24));
}

#[test]
fn device_rows_have_a_name_without_blanks_and_numbers_in_every_column() {
    let mut view = loaded(12);
    let devices = &mut status(&mut view, 1).devices;
    devices[0].name = "/my disk".to_owned();
    devices.pop();
    let text = forms::devices(&snapshot(&[loaded(10), view]).nodes[0].devices);
    let expected = [
        "| 0 | /dev/log | 0 | 0 | 0.0 | 100 | 40 | 0.0 | 0 | 0 | 90.00 | Device is OK |",
        "| 1 | /my_disk | 100 | 200 | 100.0 | 50 | 1000 | 50.0 | 0 | 0 | 75.00 | Device is OK |",
        "| 2 | - | 0 | 0 | 0.0 | 0 | 0 | 0.0 | 0 | 0 | 0.00 | offline |",
    ];
    assert_eq!(lines_with_digits(&text), expected);
    let lengths: Vec<usize> = text.lines().skip(1).map(str::len).collect();
    assert_eq!(lengths, [lengths[0]; 5], "{text}");
}

#[test]
fn default_node_is_the_local_one_and_then_the_only_server() {
    let map = loaded(10).map;
    let choose = |servers: &[&str], local: &[&str]| {
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        let node = default_node(&map, &servers, |address| local.contains(&address));
        node.map(|node| node.id).map_err(|error| error.to_string())
    };
    assert_eq!(choose(&["n1:1"], &["n2:1"]), Ok(2));
    assert_eq!(choose(&["n3:1"], &[]), Ok(3));
    assert_eq!(choose(&["n3:1"], &["n1:1", "n3:1"]), Ok(3));
    let none = choose(&["n1:1", "n2:1"], &[]);
    assert_eq!(none, Err("no node runs on this machine; choose one with --node".to_owned()));
}
