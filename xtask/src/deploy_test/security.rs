//! The steps that test the pinned key, the token of the metrics, and the checks before an upgrade.

use serde_json::json;

use super::hosts::{NAMES, address};
use super::installation::CLUSTER_KEY;
use super::site::{CLIENT, MOUNT, SERVERS, Site, USER_DIRECTORY, poll};
use super::{ensure, monitoring};
use crate::Outcome;

const CONFIG: &str = "/etc/burstbay/bb.conf";
/// The file from which Prometheus reads the token.
pub const TOKEN_FILE: &str = "/etc/prometheus/burstbay/token";
/// Prints the status of a scrape. The arguments are the host, and optionally a token's file.
const HTTP_STATUS: &str = r#"import http.client, sys
headers = {"Authorization": "Bearer " + open(name).read().strip() for name in sys.argv[2:]}
connection = http.client.HTTPConnection(sys.argv[1], 9740, timeout=30)
connection.request("GET", "/metrics", headers=headers)
print(connection.getresponse().status)"#;
/// Starts a cluster of one server with the host's munge key. The format creates another cluster key.
const START_IMPOSTOR: &str = r#"mkdir -p /srv/impostor/bfs; cd /srv/impostor
cat >bb.conf <<END
[node]
listen = "$listen"
buffers = "64MiB"
shards = 1
[log]
path = "$PWD/log"
size = "64MiB"
[[device]]
path = "$PWD/data"
size = "64MiB"
[bfs]
path = "$PWD/bfs"
[auth]
method = "munge"
key = "$PWD/cluster.key"
[cluster]
geometry = "1+0"
partitions = 1
END
bbd --config bb.conf format
systemd-run --unit impostor --service-type notify bbd --config "$PWD/bb.conf" run"#;

/// Requires that all hosts pin the key of the servers, and returns that key.
fn require_pins(site: &Site) -> Result<String, String> {
    let key = site.hosts.run("bb1", "bbd public-key")?;
    let script = "runuser -u user -- cat /etc/burstbay/server.pub";
    for name in NAMES {
        ensure(site.hosts.run(name, script)? == key, format!("{name} pins another key"))?;
    }
    Ok(key)
}

/// Returns shell commands after which clients read a copy of bb.conf that has no pin beside it.
fn unpin() -> String {
    format!("cp {CONFIG} /root/bb.conf; export IM_CLIENT_CFG_FILE=/root/bb.conf")
}

/// Requires the pins, the token and encryption, which an upgrade from release 0.5 must add.
pub fn require_defaults(site: &mut Site) -> Outcome {
    require_pins(site)?;
    for name in SERVERS {
        let status = format!("bbadm --server {}:7400 cluster status", address(name));
        let script = format!("{}; ! BB_ENCRYPTION=off {status} 2>&1", unpin());
        let refusal = site.hosts.run(CLIENT, &script)?;
        ensure(refusal.contains("encryption"), format!("{name} accepts clear text: {refusal}"))?;
    }
    token(site)
}

/// The client without its pin shows that only the pin stops the copy.
pub fn pin(site: &mut Site) -> Outcome {
    require_pins(site)?;
    let listen = format!("{}:7500", address("bb3"));
    site.hosts.run("bb3", &format!("listen={listen}\n{START_IMPOSTOR}"))?;
    let copy = format!("bbctl --server {listen} --timeout 5 cp /etc/hostname");
    site.hosts.run(CLIENT, &format!("{}; {copy} bb:/unpinned", unpin()))?;
    let refusal = site.hosts.run(CLIENT, &format!("! {copy} bb:/pinned 2>&1"))?;
    println!("        {refusal}");
    let script = "systemctl stop impostor; ls /srv/impostor/bfs; rm -r /srv/impostor";
    let files = site.hosts.run("bb3", script)?;
    ensure(files == "unpinned", format!("the impostor has these files: {files}"))
}

fn metrics_status(site: &Site, token_file: &str) -> Result<String, String> {
    let server = address("bb2");
    site.hosts.run(CLIENT, &format!("python3 -c '{HTTP_STATUS}' {server} {token_file}"))
}

/// Prometheus can read the metrics, and a user cannot.
pub fn token(site: &mut Site) -> Outcome {
    let access = site.hosts.run(CLIENT, &format!("stat --format '%U %a' {TOKEN_FILE}"))?;
    ensure(access == "prometheus 600", format!("the token's owner and mode are {access}"))?;
    for (token_file, expected) in [("", "401"), ("/etc/hostname", "401"), (TOKEN_FILE, "200")] {
        let status = metrics_status(site, token_file)?;
        ensure(status == expected, format!("the token in '{token_file}' gives {status}"))?;
    }
    monitoring::wait_for_targets(site, SERVERS.len())
}

/// bb2 gets the files of a server that has never had authentication, and then a verbs rail.
pub fn upgrade_refusals(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    let remove = format!(r"sed -i.kept '/^\[auth\]/,/^$/d' {CONFIG}; mv {CLUSTER_KEY}{{,.kept}}");
    site.hosts.run("bb2", &remove)?;
    let run = site.play("upgrade")?;
    site.hosts.run("bb2", &format!("mv {CONFIG}{{.kept,}}; mv {CLUSTER_KEY}{{.kept,}}"))?;
    run.failed_with("(1) To keep running without authentication")?;
    run.failed_with("(2) To use munge")?;
    ensure(!run.output.contains("Upgrade the packages"), "the installation has begun")?;

    site.inventory["burstbay_servers"]["hosts"]["bb2"]["burstbay_rails"][0]["protocol"] =
        json!("verbs");
    site.play("upgrade")?.failed_with("trusted: true")?;
    site.list_server("bb2");
    ensure(site.server_processes()? == before, "a server has restarted")
}

/// The mount stays up, so it must read the new pin by itself.
pub fn change_cluster_key(site: &mut Site) -> Outcome {
    let old_key = require_pins(site)?;
    site.hosts.run(CLIENT, &format!("cp {TOKEN_FILE} /root/old.token"))?;
    let file = format!("'{MOUNT}/{USER_DIRECTORY}/before-new-key'");
    site.hosts.run(CLIENT, &format!("cp /etc/hostname {file}"))?;
    site.play("shutdown -e burstbay_unmount=false -e burstbay_flush=false")?.changed()?;
    for name in SERVERS {
        site.hosts.run(name, &format!("rm {CLUSTER_KEY}"))?;
    }
    site.play("deploy")?.changed()?;
    ensure(require_pins(site)? != old_key, "the public key has not changed")?;
    ensure(metrics_status(site, "/root/old.token")? == "401", "the old token works")?;
    ensure(metrics_status(site, TOKEN_FILE)? == "200", "Prometheus lacks the new token")?;
    let compare = format!("cmp /etc/hostname {file}; cp /etc/hostname {file}; rm {file}");
    poll("the mount", 60, || Ok(site.hosts.run(CLIENT, &compare).is_ok()))?;
    site.wait_until_healthy().map(drop)
}
