//! Ordinary spellings mean the same as the canonical ones, and mistakes are named.

use super::*;

const PLAIN: &str = r#"[node]
listen = "127.0.0.1:7400"
huge_pages = false
restart = true
reactors = 2
[[rail]]
address = "127.0.0.2:7400"
protocol = "tcp"
[log]
path = "/etc/bb/log"
size = 1649267441664
[[device]]
path = "/etc/bb/data/1"
size = 99999997952
[bfs]
path = "/scratch"
[auth]
method = "munge"
key = "/etc/bb/key"
[cluster]
geometry = "8+2"
placement = "least-loaded"
join = ["127.0.0.3:7400", "[::1]:7400", "127.0.0.4:1"]
"#;

/// Parses [`PLAIN`] with `line` in place of the first line that starts with `start`.
fn parse_with(start: &str, line: &str) -> Result<Config, Vec<(usize, String)>> {
    let old = PLAIN.lines().find(|old| old.starts_with(start)).expect(start);
    Config::parse_in(&PLAIN.replacen(old, line, 1), Some(Path::new("/etc/bb")))
}

#[test]
fn other_spellings_give_the_same_configuration() {
    let plain = format!("{:?}", Config::parse(PLAIN).expect("valid"));
    for (start, lines) in [
        ("listen", &["listen = ' 127.0.0.1 '", "listen = 127.0.0.1:7400 # here"][..]),
        ("huge", &["huge_pages = off", "huge_pages = 'No'", "huge_pages = 0", "huge_pages=False"]),
        ("restart", &["restart = yes", "restart = 'ON'", "restart = 'true'", "restart = 1"]),
        ("reactors", &["reactors = '2'", "reactors = 02"]),
        ("address", &["address = '127.0.0.2'"]),
        ("protocol", &["protocol = TCP"]),
        ("path = \"/etc/bb/log", &["path = 'log'", "path = ./log", "path = ' /etc/bb/log'"]),
        ("path = \"/etc/bb/data", &["path = 'data/1'"]),
        ("size = 16", &["size = '1.5TiB'", "size = 1.5 tib", "size = '1536G'"]),
        ("size = 99", &["size = '100 GB'", "size = 0.1TB", "size = 100_000_000_000"]),
        ("method", &["method = 'MUNGE'"]),
        ("key", &["key = 'key'"]),
        ("geometry", &["geometry = '8 + 2'", "geometry = 8+2"]),
        ("placement", &["placement = 'Least-Loaded'", "placement = least_loaded"]),
        ("join", &["join = '127.0.0.3, ::1 127.0.0.4:1'", "join = [127.0.0.3, ::1, 127.0.0.4:1]"]),
        ("join", &["join = [' 127.0.0.3 ', '[::1], 127.0.0.4:1']"]),
    ] {
        for line in lines {
            assert_eq!(format!("{:?}", parse_with(start, line).expect(line)), plain, "{line}");
        }
    }
}

#[test]
fn a_mistake_is_named_with_its_line_and_a_remedy() {
    for (start, line, number, words) in [
        ("listen", "lisen = '127.0.0.1'", 2, "`lisen` in [node]; did you mean `listen`?"),
        ("huge", "Huge-Pages = false", 3, "did you mean `huge_pages`?"),
        ("huge", "geometry = '1+1'", 3, "it belongs in [cluster]"),
        ("huge", "xyz = 1", 3, "the keys are id, listen,"),
        ("[node]", "id = 1\n[node]", 1, "before the first section; it belongs in [node]"),
        ("[[device", "[[devices]]", 12, "[devices]; did you mean [[device]]?"),
        ("[[device", "[device]", 12, "write this section as [[device]]"),
        ("[bfs", "[bsf]", 15, "did you mean [bfs]?"),
        ("[log", "[LOG]", 9, "did you mean [log]?"),
        ("restart", "restart = maybe", 4, "\"maybe\" is not true"),
        ("reactors", "reactors = -1", 5, "out of range"),
        ("size = 16", "size = '1,5TiB'", 11, "decimal point"),
        ("size = 16", "size = '64MB'", 11, "at least 64 MiB, not 61 MiB"),
        ("key", "key = ''", 19, "empty"),
        ("key", "key = '~/key'", 19, "not expanded"),
        ("listen", "listen = '127.0.0.256'", 2, "not a host name or IP address"),
        ("listen", "listen = '127.0.0.1:74000'", 2, "1 to 65535"),
        ("listen", "listen = '224.0.0.1'", 2, "multicast"),
        ("listen", "listen = '::'", 2, "wildcard"),
        ("join", "join = 'tcp://127.0.0.1'", 23, "not a host name"),
        ("join", "join = [\n'127.0.0.1',\n'127.0.0.1:']", 25, "1 to 65535"),
        // An empty list would make `bbd format` create a new cluster.
        ("join", "join = ''", 23, "no address"),
    ] {
        let errors = parse_with(start, line).expect_err(line);
        assert!(matches!(&errors[..], [e] if e.0 == number && e.1.contains(words)), "{errors:?}");
    }
}

#[test]
fn all_unknown_keys_are_reported_at_once() {
    let text = PLAIN.replace("size", "szie").replace("[auth]", "[authentication]");
    let errors = Config::parse(&text).expect_err("three errors");
    assert_eq!(errors.iter().map(|error| error.0).collect::<Vec<_>>(), [11, 14, 17]);
}

#[test]
fn a_file_is_decoded_bounded_and_is_the_base_of_relative_paths() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("bb.conf");
    let text = format!("\u{feff}{}", PLAIN.replace("/scratch", "bfs").replace('\n', "\r\n"));
    std::fs::write(&path, text).expect("writes");
    let bfs = directory.path().canonicalize().expect("exists").join("bfs");
    assert_eq!(Config::load(&path).expect("valid").bfs.path, bfs);

    File::create(&path).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
    for path in [&path, Path::new("/dev/zero")] {
        assert!(Config::load(path).expect_err("too large").to_string().contains("1 MiB"));
    }
}
