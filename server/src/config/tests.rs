use bb_context::auth::signer::Group;

use super::*;

const GOOD: &str = r#"
[node]
listen = "127.0.0.1:7400"

[log]
path = "/var/lib/burstbay/log"
size = "256MiB"

[[device]]
path = "/dev/nvme0n1"
[[device]]
path = "/dev/nvme1n1"
[[device]]
path = "/var/lib/burstbay/d2"
size = "1GiB"

[bfs]
path = "/scratch"
"#;

#[test]
fn minimal_file_gets_defaults() {
    let config = Config::parse(GOOD).expect("good");
    assert_eq!(config.devices.len(), 3);
    assert_eq!(config.devices[2].size_bytes, Some(1 << 30));
    assert_eq!((config.cluster.data, config.cluster.parity), (2, 1));
    assert_eq!(config.bfs.threads, 8);
}

#[test]
fn sample_parses_and_shows_the_real_defaults() {
    let example = include_str!("../../../docs/reference/bb.conf");
    let config = Config::parse(example).expect("good");
    assert!(config.cluster.join.is_empty() && config.node.restart);
    // Uncomment the lines that show a default.
    let is_example = |line: &str| {
        ["join", "shards", "reactors", "memory", "_size", "expected_nodes", "partitions", "domain"]
            .iter()
            .any(|k| line.contains(k))
    };
    let is_setting = |line: &str| line.contains(" = ") && !is_example(line);
    let all: Vec<&str> = example
        .lines()
        .map(|line| line.strip_prefix('#').filter(|rest| is_setting(rest)).unwrap_or(line))
        .collect();
    let written = Config::parse(&all.join("\n")).expect("good");
    assert_eq!(written.node, config.node);
    assert_eq!(written.cluster, config.cluster);
    assert_eq!(written.network, config.network);
    assert_eq!(written.bfs, config.bfs);
    assert_eq!((written.auth.munge, &written.auth.key), (config.auth.munge, &config.auth.key));
}

#[test]
fn thresholds_are_percentages_or_never() {
    let with = |value: &str| {
        let config = Config::parse(&format!("{GOOD}[cluster]\nsync_threshold = {value}\n"));
        config.map(|config| (config.cluster.sync_percent, config.cluster.purge_percent)).ok()
    };
    for (value, percent) in [
        ("70", 70),
        ("'70'", 70),
        ("' 70 % '", 70),
        ("0", 0),
        ("'Never'", -1),
        ("-5", -1),
        ("false", -1),
    ] {
        assert_eq!(with(value), Some((percent, 20)), "{value}");
    }
    for bad in ["101", "0.5", "''", "true", "'half'"] {
        assert_eq!(with(bad), None, "{bad}");
    }
}

#[test]
fn admin_group_is_a_name_or_a_number() {
    let with = |value: &str| {
        let config = Config::parse(&format!("{GOOD}[auth]\nadmin_group = {value}\n"));
        config.map(|config| config.auth.admin_group)
    };
    for number in ["970", "'970'"] {
        assert_eq!(with(number), Ok(Some(Group::Id(970))));
    }
    for name in ["bb-admins", "' bb-admins '"] {
        assert_eq!(with(name), Ok(Some(Group::Name("bb-admins".to_owned()))));
    }
    assert_eq!(with("''"), Ok(None));
    for bad in ["-1", "4294967295", "true", "['a']", "'a,b'"] {
        assert_eq!(with(bad).expect_err(bad)[0].0, 20, "{bad}");
    }
}

#[test]
fn auth_is_on_by_default_and_rejects_invalid_values() {
    assert!(Config::parse(GOOD).expect("good").auth.is_on());
    let with = |auth: &str| Config::parse(&format!("{GOOD}[auth]\n{auth}\n"));
    let munge = with("method = \"munge\"\nkey = \"/k\"").expect("good").auth;
    assert!(munge.munge && munge.key == Path::new("/k"));
    for bad in ["method = \"mung\"", "key = \"k\"", "munge_socket = \"s\""] {
        assert_eq!(with(bad).expect_err(bad)[0].0, 20, "{bad}");
    }
}

#[test]
fn every_error_is_reported_with_its_line() {
    let bad = GOOD
        .replace("127.0.0.1:7400", "127.0.0.1:0")
        .replace("\"256MiB\"", "\"1MiB\"")
        .replace("/dev/nvme1n1", "/dev/nvme0n1")
        + "[cluster]\ngeometry = \"8+5\"\n";
    let errors = Config::parse(&bad).expect_err("four errors");
    let lines: Vec<usize> = errors.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [3, 7, 12, 20], "{errors:?}");
}

#[test]
fn listen_rejects_wildcard_addresses() {
    let with = |listen: &str| Config::parse(&GOOD.replace("127.0.0.1:7400", listen));
    for bad in ["0.0.0.0:7400", "[::]:7400", ":::7400", "[::ffff:0.0.0.0]:1", "0:1", "*:1"] {
        let errors = with(bad).expect_err(bad);
        assert_eq!((errors.len(), errors[0].0), (1, 3), "{bad}: {errors:?}");
        assert!(errors[0].1.contains("its name or address"), "{errors:?}");
    }
    for good in ["node1:7400", "192.0.2.11:7400", "[2001:db8::1]:7400", "0.example:7400"] {
        assert_eq!(with(good).expect(good).node.listen, good);
    }
}

#[test]
fn reactors_default_to_one_and_need_enough_buffers() {
    assert_eq!(Config::parse(GOOD).expect("good").node.reactors, None);
    let with = |more: &str| Config::parse(&GOOD.replace("[log]", &format!("{more}\n[log]")));
    assert_eq!(with("reactors = 8").expect("the default is enough").node.reactors, Some(8));
    let two = with("buffers = \"64MiB\"\nreactors = 2").expect("just enough");
    assert_eq!(two.node.reactors, Some(2));
    for bad in ["reactors = 0", "reactors = 65", "reactors = 9", "reactors = \"two\""] {
        let errors = with(bad).expect_err(bad);
        assert_eq!((errors.len(), errors[0].0), (1, 5), "{bad}: {errors:?}");
    }
    assert!(with("reactors = 9").expect_err("buffers")[0].1.contains("288 MiB"));
    assert_eq!(with("shards = '4'").expect("the default is enough").node.shards, Some(4));
    assert!(with("shards = 5").expect_err("buffers")[0].1.contains("320 MiB for 5 shards"));
    assert!(with("shards = 0").expect_err("too few")[0].1.contains("shards must be 1 to 64"));
    assert!(with("buffers = \"288MiB\"\nreactors = 9").is_ok());
}

#[test]
fn an_unknown_key_is_an_error_with_its_line() {
    let errors = Config::parse(&GOOD.replace("[bfs]", "[bfs]\nthread = 3")).expect_err("typo");
    assert_eq!(errors[0].0, 18, "{errors:?}");
    assert!(errors[0].1.contains("did you mean `threads`?"), "{errors:?}");
}

#[test]
fn the_nvme_timeout_is_in_seconds_and_bounded() {
    let with = |line: &str| Config::parse(&GOOD.replace("[log]", &format!("{line}\n[log]")));
    assert_eq!(with("nvme_timeout = 5").expect("good").node.nvme_timeout, Duration::from_secs(5));
    for bad in ["nvme_timeout = 0", "nvme_timeout = 3601"] {
        assert_eq!(with(bad).expect_err(bad)[0].0, 5);
    }
}

#[test]
fn sizes_have_units() {
    assert_eq!(parse_bytes("12"), Ok(Bytes(12)));
    assert_eq!(parse_bytes("3 MiB"), Ok(Bytes(3 << 20)));
    assert!(parse_bytes("3 parsecs").is_err());
    assert!(parse_bytes("99999999999 TiB").is_err());
}

#[test]
fn sizing_keys_are_checked_with_their_line() {
    let node = |line: &str| Config::parse(&GOOD.replace("[log]", &format!("{line}\n[log]")));
    for bad in ["memory = 128", "block_table_memory = '1M'", "log_size = 0", "chunk_size = '64KB'"]
    {
        assert_eq!(node(bad).expect_err(bad)[0].0, 5, "{bad}");
    }
    let nodes = |value: &str| Config::parse(&format!("{GOOD}[cluster]\nexpected_nodes = {value}"));
    assert_eq!(nodes("'110'").expect("good").cluster.expected_nodes, Some(110));
    for bad in ["0", "-1", "40000", "1.5"] {
        assert_eq!(nodes(bad).expect_err(bad)[0].0, 20, "{bad}");
    }
}
