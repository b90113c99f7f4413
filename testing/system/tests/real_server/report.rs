//! `bbadm report` and `bbctl settings`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::salvage::bbadm;
use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::output_of;

#[test]
fn real_report_collects_what_it_can_and_no_secret() {
    let mut spec = single(64);
    spec.serve_metrics().expect("free ports");
    let mut cluster = TestCluster::started(spec);
    let config = cluster.path("with-fence.conf");
    let secrets =
        "# hunter1\n[fence]\ncommand = [\"/bin/ipmi\",\n\"-P\", \"hunter2\", \"{host}\"]\n";
    let text = fs::read_to_string(cluster.server_file("bb.conf")).expect("reads");
    fs::write(&config, text + secrets).expect("writes");
    let log = cluster.path("job.log");
    fs::write(&log, "a line of the job\nWARN output of the fence command output=hunter3\n")
        .expect("writes");
    let collect = |cluster: &TestCluster, name: &str| {
        let archive = cluster.path(name);
        let [to, config, log] = [&archive, &config, &log].map(|path| path.display());
        let line = format!("--timeout 2 report --output {to} --config {config} --log {log}");
        let summary = bbadm(cluster, 0, &line);
        assert!(bbadm(cluster, 1, &line).contains("File exists"));
        assert_eq!(fs::metadata(&archive).expect("exists").permissions().mode() & 0o777, 0o600);
        (summary, output_of(Command::new("tar").arg("-xzOf").arg(archive)))
    };

    let (_, all) = collect(&cluster, "running.tar.gz");
    for part in [
        "bbadm 0.",
        "eject-after",
        "burstbay_bfs_up",
        "[metrics]",
        "a line of the job",
        "servers = ",
    ] {
        assert!(all.contains(part), "{part}");
    }
    assert!(all.contains(r#""state":"reduced""#) && !all.contains("hunter"));

    cluster.kill(0);
    let (summary, all) = collect(&cluster, "dead.tar.gz");
    assert!(summary.contains("status.txt") && summary.contains("cannot connect"), "{summary}");
    assert!(all.contains("a line of the job"));
}

#[test]
fn report_of_a_broken_configuration_quotes_no_secret() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = directory.path().join("bb.conf");
    let archive = directory.path().join("report.tar.gz");
    // The client reads the same file, and its error message quotes the last line.
    let text = "[node]\nid = 7\n[fencing]\ncommand = \"/bin/ipmi\",\n\"-P\", \"hunter2\"\n";
    fs::write(&config, text).expect("writes");
    let address = bb_testkit::free_addresses(1).expect("a port").remove(0);
    let mut command = Command::new(Path::new(crate::support::bbctl()).with_file_name("bbadm"));
    command.env_clear().env("IM_CLIENT_CFG_FILE", &config).env("AWS_SESSION_TOKEN", "hunter3");
    command.args(["--server", &address, "--timeout", "1", "report", "--config"]).arg(&config);
    output_of(command.arg("--output").arg(&archive));
    let all = output_of(Command::new("tar").arg("-xzOf").arg(archive));
    assert!(all.contains("id = 7") && !all.contains("hunter"), "{all}");
}

#[test]
fn settings_show_each_value_with_its_source() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("ime.conf");
    fs::write(&file, "client {\n command_timeout = 77;\n pgeom = \"2+1\";\n}").expect("writes");
    let run = |geometry: &str, arguments: &[&str]| {
        let mut command = Command::new(crate::support::bbctl());
        command.env_clear().env("IM_CLIENT_CFG_FILE", &file).env("IM_CLIENT_PGEOM", geometry);
        command.args(arguments).output().expect("starts")
    };
    let output = run("4+2", &["settings", "--json", "--server", "h:1"]);
    let object: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let setting = |name: &str| {
        let all = object["settings"].as_array().expect("an array");
        let found = all.iter().find(|setting| setting["name"] == name).expect(name);
        json!([found["value"], found["source"]])
    };
    assert_eq!(setting("servers"), json!(["h:1", "set by the program"]));
    assert_eq!(setting("pgeom"), json!(["4+2", "environment IM_CLIENT_PGEOM"]));
    assert_eq!(setting("command_timeout"), json!(["77", format!("file {}", file.display())]));
    assert_eq!(setting("consistency"), json!(["auto", "default"]));

    let invalid = run("four", &["settings"]);
    assert_eq!(invalid.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&invalid.stdout).contains("command_timeout = 77 (file "));
    assert!(String::from_utf8_lossy(&invalid.stderr).contains("IM_CLIENT_PGEOM: 'four'"));
}
