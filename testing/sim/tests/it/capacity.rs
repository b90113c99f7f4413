//! Runs `./x capacity` on a few megabytes, and checks its counts.

use std::process::{Command, Output};

use serde_json::Value;

fn capacity(arguments: &str) -> Output {
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_capacity"));
    command.args(["--shards=2", "--replicas=8", "--directory"]).arg(directory.path());
    let output = command.args(arguments.split(' ')).output().expect("it starts");
    assert_eq!(directory.path().read_dir().expect("it exists").count(), 0, "files are left");
    output
}

fn report(arguments: &str) -> String {
    let output = capacity(arguments);
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !log.contains("ERROR"), "{log}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn restarted_server_has_three_groups_for_ten_blocks() {
    let report: Value = serde_json::from_str(&report("--sizes=250MiB,2500MiB --json")).unwrap();
    let first = &report["sizes"][0];
    for (key, count) in [("used_bytes", 250_u64 << 20), ("blocks", 1000), ("fragments", 300)] {
        assert_eq!(first[key], count, "{key}");
        assert_eq!(report["ratios"][key], 10.0, "{key}");
    }
    assert!(first["checkpoint_bytes"].as_u64().unwrap() > 1000 * 108);
}

#[test]
fn other_shapes_have_their_blocks_and_fragments() {
    for (shape, blocks, fragments) in [("shared", 20, 6 * 45..=6 * 46), ("small", 42, 42..=42)] {
        let table = report(&format!("--sizes=5MiB --shape={shape}"));
        let row = |name: &str| -> u64 {
            table.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
        };
        assert!(row("blocks") == blocks && fragments.contains(&row("fragments")), "{table}");
    }
}

#[test]
fn impossible_sizes_are_refused() {
    for (size, why) in [("0", "above zero"), ("much", "not a size"), ("9000PB", "of memory")] {
        let output = capacity(&format!("--sizes={size}"));
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why));
    }
}
