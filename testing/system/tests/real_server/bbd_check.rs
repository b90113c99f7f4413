//! `bbd check` compares a configuration with the machine and the cluster, and changes nothing.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use bb_testkit::{Auth, ClusterSpec, Store};
use serde_json::{Value, json};

use crate::second_cluster::{assert_exit, format, small};
use crate::support::{TestCluster, bbd, is_root, not_run, read, write};

struct Checked {
    code: Option<i32>,
    json: Value,
    text: String,
}

impl Checked {
    /// Checks a server's configuration after replacing text in it, as text and as JSON.
    fn new(cluster: &TestCluster, index: usize, changes: &[(&str, &str)]) -> Self {
        let mut text = fs::read_to_string(cluster.servers[index].config()).expect("reads");
        for (old, new) in changes {
            assert!(text.contains(old), "{old}: {text}");
            text = text.replace(old, new);
        }
        let path = cluster.path("edited.conf");
        fs::write(&path, text).expect("writes");
        let run = |flags: &[&str]| {
            let mut command = Command::new(bbd());
            command.arg("-c").arg(&path).arg("check").args(flags).output().expect("bbd starts")
        };
        let (plain, machine) = (run(&[]), run(&["--json"]));
        assert_eq!(plain.status.code(), machine.status.code(), "{plain:?}");
        let json: Value = serde_json::from_slice(&machine.stdout).expect("one JSON object");
        assert_eq!(json["error"].is_object(), !plain.status.success(), "{json}");
        let text = String::from_utf8_lossy(&[plain.stdout, plain.stderr].concat()).into_owned();
        Self { code: plain.status.code(), json, text }
    }

    /// Asserts the exit status, and the severity and some words of all findings except notes.
    #[track_caller]
    fn assert(&self, code: i32, expected: &[(&str, &str)]) {
        let findings = self.json["findings"].as_array().expect("a list");
        let found: Vec<&Value> = findings.iter().filter(|one| one["severity"] != "note").collect();
        assert_eq!((self.code, found.len()), (Some(code), expected.len()), "{}", self.text);
        for (finding, (severity, words)) in found.iter().zip(expected) {
            let has_words = finding["message"].as_str().is_some_and(|text| text.contains(words));
            assert!(finding["severity"] == *severity && has_words, "{words}: {finding}");
            assert!(self.text.contains(words), "{words}: {}", self.text);
        }
    }
}

#[test]
fn real_check_reports_everything_that_is_missing_before_a_format() {
    let mut cluster = TestCluster::unformatted(small(1));
    Checked::new(&cluster, 0, &[]).assert(0, &[("warning", "`bbd format` creates it")]);
    cluster.set_auth(Auth::Munge).expect("creates the key");
    let check = |changes: &[(&str, &str)]| Checked::new(&cluster, 0, changes);
    let good = check(&[]);
    good.assert(0, &[]);
    assert_eq!(good.json["formatted"], false);
    check(&[("1+0", "8 + 2")]).assert(0, &[("warning", "nothing can be written")]);
    check(&[("1+0", "2+0")]).assert(0, &[("warning", "parity groups are 1+0")]);
    let short = ["MiB free", "will run out", "of memory when it is full"];
    check(&[("67108864", "'900 PB'")]).assert(0, &short.map(|words| ("warning", words)));

    let missing = check(&[("path = \"/", "path = \"/no/such/"), ("1+0", "2+1")]);
    let expected = [
        ("warning", "does not exist; mount or create it"),
        ("error", "log does not exist, nor does the directory"),
        ("error", "device0 does not exist, nor does the directory"),
        ("warning", "nothing can be written"),
    ];
    missing.assert(3, &expected);
    assert_eq!(missing.json["error"]["errno"], "ENOENT");

    let device = cluster.server_file("device0").display().to_string();
    check(&[(&device, "/dev/no-such-nvme")]).assert(3, &[("error", "no-such-nvme does not exist")]);
    check(&[(&device, "/")]).assert(3, &[("error", "neither a regular file nor a block device")]);
    check(&[("size = 67108864", "")])
        .assert(3, &[("error", "set `size`"), ("error", "set `size`")]);
    assert_eq!(fs::read_dir(cluster.servers[0].directory()).expect("lists").count(), 1);
    assert_eq!(fs::read_dir(cluster.bfs()).expect("lists").count(), 0);

    fs::write(&device, b"XFSB").expect("writes");
    File::options().write(true).open(&device).and_then(|f| f.set_len(64 << 20)).expect("grows");
    check(&[]).assert(0, &[("warning", "contains an XFS file system")]);
}

#[test]
fn real_check_finds_differences_from_a_running_or_stopped_cluster() {
    let mut cluster = TestCluster::unformatted(small(2));
    cluster.format(0);
    cluster.start(0);
    let edits = [
        ("1+0\"", "1+1\"\nplacement = 'Deterministic'\nregion = '1GiB'"),
        ("partitions = 2", "partitions = 8"),
        ("67108864", "'0.125GiB'"),
        ("id = 1", "id = 7"),
    ];
    let differences = [
        "log has 64 MiB, but its `size` is 128 MiB",
        "device0 has 64 MiB, but its `size` is 128 MiB",
        "geometry is 1+1 in the configuration, but the cluster uses 1+0",
        "partitions is 8",
        "region is 1024MiB",
        "placement is deterministic",
        "id is 7",
    ]
    .map(|words| ("warning", words));
    let assert_differences = |cluster: &TestCluster| {
        let same = Checked::new(cluster, 0, &[]);
        same.assert(0, &[]);
        assert_eq!((&same.json["formatted"], &same.json["node"]), (&json!(true), &json!(1)));
        Checked::new(cluster, 0, &edits).assert(0, &differences);
        Checked::new(cluster, 0, &[("127.0.0.1", "127.0.0.2")])
            .assert(0, &[("warning", "listen is")]);
        let expected = [("error", "device9 does not exist"), ("error", "devices [1] of node 1")];
        Checked::new(cluster, 0, &[("device0", "device9")]).assert(3, &expected);
        let extra = "[[device]]\npath = 'extra'\nsize = '64MiB'\n[bfs]";
        Checked::new(cluster, 0, &[("[bfs]", extra)]).assert(0, &[("warning", "extra does not")]);
    };
    assert_differences(&cluster);
    // A node that has not joined yet is compared with the cluster that it would join.
    Checked::new(&cluster, 1, &[("geometry = \"1+0\"", "")]).assert(0, &[]);
    Checked::new(&cluster, 1, &[("1+0", "4+0")]).assert(0, &[("warning", "geometry is 4+0")]);
    let client = cluster.client(30);
    write(&client, "/f", b"still serving").expect("writes");
    assert_eq!(read(&client, "/f"), b"still serving");
    drop(client);

    cluster.stop(0);
    let modified = |name| fs::metadata(cluster.server_file(name)).and_then(|m| m.modified()).ok();
    let before = ["log", "device0"].map(modified);
    assert_differences(&cluster);
    Checked::new(&cluster, 1, &[]).assert(0, &[("warning", "was not compared")]);
    assert_eq!(["log", "device0"].map(modified), before);
}

#[test]
fn real_check_names_a_foreign_device_and_an_unwritable_cluster() {
    let cluster = TestCluster::formatted(ClusterSpec { geometry: "2+1".to_owned(), ..small(1) });
    let unwritable =
        ("warning", "the cluster has 1; until more nodes join, nothing can be written");
    Checked::new(&cluster, 0, &[]).assert(0, &[unwritable]);

    let other = TestCluster::formatted(small(1));
    let [own, foreign] = [&cluster, &other].map(|c| c.server_file("device0").display().to_string());
    let expected = [("error", "belongs to another cluster"), ("error", "--give-up"), unwritable];
    Checked::new(&cluster, 0, &[(&own, &foreign)]).assert(3, &expected);
    let [own, foreign] = [&cluster, &other].map(|c| c.bfs().display().to_string());
    Checked::new(&cluster, 0, &[(&own, &foreign)]).assert(3, &[unwritable, ("error", "has UUID")]);
}

#[test]
fn real_relative_paths_start_at_the_configuration_file() {
    let mut cluster = TestCluster::unformatted(small(1));
    let text = format!(
        "\u{feff}[node]\r\nlisten = {}\r\nbuffers = 0.1 GB\r\nhuge_pages = off\r\n\
         [log]\r\npath = log\r\nsize = 70MB\r\n[[device]]\r\npath = ./data\r\nsize = 0.07 GB\r\n\
         [bfs]\r\npath = ../bfs\r\n[cluster]\r\ngeometry = 1 + 0\r\npartitions = 2\r\n",
        cluster.address()
    );
    fs::write(cluster.servers[0].config(), text).expect("writes");
    let mut command = Command::new(bbd());
    command.current_dir(cluster.bfs()).arg("-c");
    let name = cluster.servers[0].directory().file_name().expect("a name");
    let output = command.arg(Path::new("..").join(name).join("bb.conf")).arg("format").output();
    assert_exit(&output.expect("bbd starts"), 0, &[]);
    assert_eq!(fs::metadata(cluster.server_file("data")).expect("exists").len(), 69_996_544);
    cluster.start(0);
    write(&cluster.client(30), "/f", &[7; 100_000]).expect("writes");
}

struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn real_format_and_check_report_the_real_size_of_a_block_device() {
    let mut cluster = TestCluster::unformatted(small(1));
    let image = cluster.path("image");
    File::create(&image).and_then(|file| file.set_len(96 << 20)).expect("an image");
    let attach = || Command::new("losetup").args(["--find", "--show"]).arg(&image).output().ok();
    let Some(made) = is_root().then(attach).flatten().filter(|made| made.status.success()) else {
        return not_run("loop devices need root and losetup");
    };
    let device = LoopDevice(String::from_utf8_lossy(&made.stdout).trim().to_owned());
    cluster.servers[0].spec.devices =
        vec![Store::Keys(format!("path = '{}'\nsize = '1TB'", device.0))];
    cluster.set_auth(Auth::Munge).expect("configures, and creates the key");
    let ignored = "has 96 MiB, but its `size` is 953674 MiB; a block device is used as a whole";
    Checked::new(&cluster, 0, &[]).assert(0, &[("warning", ignored)]);

    let output = format(&cluster, 0, &[]);
    assert_exit(&output, 0, &[ignored]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains(&format!("device {}: 96 MiB", device.0)), "{text}");
    assert!(text.contains("1 devices, 96 MiB"), "{text}");

    // The server has the device open exclusively.
    cluster.start(0);
    let checked = Checked::new(&cluster, 0, &[]);
    checked.assert(0, &[("warning", ignored)]);
    assert_eq!(checked.json["stores"][1]["bytes"], 96 << 20);
    cluster.stop(0);
}
