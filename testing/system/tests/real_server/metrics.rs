//! The metrics and the status page of real servers.

#[path = "metrics/browser.rs"]
pub mod browser;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use bb_client::{BatchJob, ClientOptions};
use bb_testkit::{ClusterSpec, Server, ServerSpec, Store, clock};
use browser::Browser;

use crate::support::cluster::{server, single, spec};
use crate::support::{TestCluster, bytes, not_run, read, write};

const FILE_BYTES: usize = 8 << 20;
/// The name of a device file, and the id of a job.
const MARKUP: &str = "<img src=x onerror=\"document.title='run'\">";
/// Metrics that need SMART data, a throttled call, or an automatic purge.
const CONDITIONAL: [&str; 6] = [
    "burstbay_auto_purged_age_seconds",
    "burstbay_qos_throttled_seconds_total",
    "burstbay_device_critical_warning",
    "burstbay_device_media_errors_total",
    "burstbay_device_temperature_celsius",
    "burstbay_device_wear_ratio",
];

pub fn with_metrics(mut spec: ClusterSpec) -> ClusterSpec {
    spec.serve_metrics().expect("free ports");
    spec
}

/// Sends `request`, and returns the status and the body of the reply.
fn exchange(address: &str, request: &[u8]) -> (u16, String) {
    let mut stream = TcpStream::connect(address).expect("connects");
    stream.write_all(request).expect("sends");
    let mut reply = String::new();
    stream.read_to_string(&mut reply).expect("receives");
    let (head, body) = reply.split_once("\r\n\r\n").expect("a header");
    (head[9..12].parse().expect("a status"), body.to_owned())
}

#[track_caller]
pub fn get(server: &Server, path: &str) -> String {
    server.scrape(path).expect("the server replies")
}

/// The sum of the series `burstbay_NAME` whose labels contain `label`.
pub fn sum(scrape: &str, name: &str, label: &str) -> f64 {
    let prefix = format!("burstbay_{name}{{");
    let series = scrape.lines().filter(|line| line.starts_with(&prefix) && line.contains(label));
    series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

/// The names of the metrics in a file of the repository, without the suffixes of histograms.
fn names_in(path: &str) -> BTreeSet<String> {
    let text =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path));
    let text = text.expect("reads");
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names =
        words.filter(|word| word.strip_prefix("burstbay_").is_some_and(|rest| !rest.is_empty()));
    names
        .map(|name| name.trim_end_matches("_bucket").trim_end_matches("_count").to_owned())
        .collect()
}

fn has(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        not_run(&format!("{program} is not installed; ./x test --rest installs it"));
    }
    found
}

#[test]
fn metrics_count_the_work_and_match_the_alerts_the_dashboard_and_the_manual() {
    let mut named = with_metrics(single(64));
    named.servers[0].show_names = true;
    let cluster = TestCluster::started(named);
    let client = cluster.client(60);
    write(&client, "/private-name", &bytes(1, FILE_BYTES)).expect("writes");
    assert_eq!(read(&cluster.client(60), "/private-name").len(), FILE_BYTES);
    assert!(client.open(b"/missing", libc::O_RDONLY, 0).is_err());
    let scrape = get(&cluster.servers[0], "/metrics");
    let size = FILE_BYTES as f64;
    let data = |name| sum(&scrape, name, "") - sum(&scrape, name, "device=\"log\"");
    assert_eq!(sum(&scrape, "buffered_bytes", "dirty"), size);
    for by in ["user", "group", "directory"] {
        assert_eq!(sum(&scrape, "cluster_usage_bytes", &format!("by=\"{by}\"")), size, "{by}");
    }
    assert_eq!(data("device_written_bytes_total") / size, 1.5);
    assert!(data("device_read_bytes_total") >= size);
    let puts = sum(&scrape, "request_duration_seconds_count", "\"put\"");
    assert!(puts >= 12.0 && sum(&scrape, "request_duration_seconds_sum", "\"put\"") > 0.0);
    assert!(sum(&scrape, "request_errors_total", "Errno") >= 1.0);
    // One node cannot hold two replicas.
    assert_eq!(sum(&scrape, "cluster_health", "degraded"), 1.0);
    assert_eq!(sum(&scrape, "device_up", ""), 4.0);
    assert!(!(scrape.clone() + &get(&cluster.servers[0], "/status.json")).contains("private-name"));

    let has_rebalance =
        || Ok(sum(&get(&cluster.servers[0], "/metrics"), "cluster_rebalance", "") == 1.0);
    clock::wait("the first poll of the rebalance", 30, has_rebalance).expect("it has a state");
    let scrape = get(&cluster.servers[0], "/metrics");
    let served = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let served: BTreeSet<String> = served.chain(CONDITIONAL).map(str::to_owned).collect();
    assert_eq!(names_in("docs/reference/metrics.md"), served);
    for file in ["burstbay-alerts.yml", "burstbay-dashboard.json"] {
        let used = names_in(&format!("ansible/roles/monitoring/files/{file}"));
        assert!(used.len() > 10 && used.is_subset(&served), "{:?}", used.difference(&served));
    }
    if has("promtool") {
        let mut lint = Command::new("promtool");
        let mut lint =
            lint.args(["check", "metrics"]).stdin(Stdio::piped()).spawn().expect("starts");
        lint.stdin.take().expect("a pipe").write_all(scrape.as_bytes()).expect("writes");
        assert!(lint.wait().expect("exits").success());
    }
    cluster.bbctl_ok(&["sync", "/private-name"]);
    let is_synced =
        || Ok(sum(&get(&cluster.servers[0], "/metrics"), "buffered_bytes", "clean") == size);
    clock::wait("a new sample", 30, is_synced).expect("the data is clean");
}

#[test]
fn http_server_is_read_only_and_limits_its_peers() {
    let mut cluster = TestCluster::formatted(with_metrics(single(64)));
    let address = &cluster.servers[0].metrics_address().expect("has a port").to_owned();
    let header = cluster.servers[0].authorization().expect("has a token");
    let taken = TcpListener::bind(address).expect("binds");
    let (status, log) = cluster.try_start().expect_err("the port is taken");
    assert!(status.code() == Some(1) && log.contains("(metrics)"), "{log}");
    drop(taken);
    cluster.start(0);

    let idle: Vec<_> = (0..100).map(|_| TcpStream::connect(address).expect("connects")).collect();
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(20_000));
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(200));
    for (request, status) in [
        (&*format!("GET /metrics?a=b HTTP/1.0\r\n{header}\r\n\r\n"), 200),
        (&format!("GET /../bb.conf HTTP/1.1\r\n{header}\r\n\r\n"), 404),
        ("POST /metrics HTTP/1.1\r\nContent-Length: 2\r\n\r\nab", 405),
        ("\x16\x03\x01 TLS", 400),
        (&long, 431),
        (&many, 431),
    ] {
        assert_eq!(exchange(address, request.as_bytes()).0, status, "{request:.40}");
    }
    assert_eq!(exchange(address, b"HEAD / HTTP/1.1\r\n\r\n"), (200, String::new()));
    assert_eq!((&idle[0]).read(&mut [0]).expect("reads"), 0, "the oldest connection was closed");
    // The port is free again at once, although connections are open.
    cluster.stop(0);
    cluster.start(0);
    assert_eq!(sum(&get(&cluster.servers[0], "/metrics"), "incarnation", ""), 2.0);
}

/// Servers that authenticate with a new key in `directory`.
fn with_key(directory: &Path, servers: usize) -> ClusterSpec {
    let tables = format!("\n[auth]\nmethod = 'key'\nkey = {:?}\n", directory.join("key"));
    with_metrics(spec(vec![ServerSpec { tables, ..server(4, 64) }; servers]))
}

#[test]
fn real_http_port_needs_the_token_of_the_cluster_key() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut cluster = TestCluster::unformatted(with_key(directory.path(), 2));
    cluster.format(0);
    cluster.start(0);
    let token = cluster.servers[0].monitoring_token().expect("runs").expect("has a key");
    assert_eq!(cluster.servers[1].monitoring_token(), Ok(Some(token.clone())), "before its format");
    let printed = cluster.bbd(&["--json", "monitoring-token"]).output().expect("starts");
    assert_eq!(printed.stdout, format!("{{\"token\":\"{token}\"}}\n").as_bytes());

    let address = cluster.servers[0].metrics_address().expect("has a port");
    let fetch = |path: &str, header: &str| {
        exchange(address, format!("GET {path} HTTP/1.1\r\n{header}\r\n\r\n").as_bytes())
    };
    let wrong = format!("Authorization: Bearer {}", "0".repeat(32));
    let cut = format!("Authorization: Bearer {}", &token[..31]);
    for path in ["/metrics", "/status.json", "/history.json", "/quotas.json"] {
        for header in ["A: b", "Authorization: Bearer ", &wrong, &cut] {
            let (status, body) = fetch(path, header);
            assert!(status == 401 && body.contains("bbd monitoring-token"), "{path}: {body}");
        }
        assert_eq!(fetch(path, &format!("authorization: bearer {token}")).0, 200, "{path}");
    }
    assert!(!cluster.log(0).contains(&token));

    let config = cluster.servers[1].config();
    let text = std::fs::read_to_string(&config).expect("reads");
    std::fs::write(config, text.replace("method = 'key'", "method = 'none'")).expect("writes");
    assert_eq!(cluster.servers[1].monitoring_token(), Ok(None));
}

#[test]
fn real_status_page_asks_for_the_token_and_takes_it_from_the_fragment() {
    if !has("chromium") {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let mut cluster = TestCluster::formatted(with_key(directory.path(), 1));
    cluster.start(0);
    let page = cluster.servers[0].status_page().expect("has a page");
    let mut browser = Browser::open(page.split_once('#').expect("has a token").0);
    let asks = "document.body?.innerText.includes('bbd monitoring-token')";
    browser.wait_while(asks, || ());
    browser.evaluate(&format!("location.href = '{page}'"));
    browser.wait_while(&format!("document.querySelector('.node') != null && !{asks}"), || ());
    assert_eq!(browser.exceptions, Vec::<serde_json::Value>::new());
}

#[test]
fn real_status_page_shows_traffic_a_dead_node_and_its_own_outage() {
    if !has("chromium") {
        return;
    }
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mut servers = vec![server(4, 128); 4];
    servers[0].show_names = true;
    servers[1].devices[0] =
        Store::Keys(format!("path = {:?}\nsize = \"128M\"", directory.path().join(MARKUP)));
    let spec = with_metrics(ClusterSpec { status_timeout_seconds: 1, ..spec(servers) });
    let mut cluster = TestCluster::started(spec);
    cluster.wait_until_balanced(60).expect("the cluster forms");
    let quota = cluster.client_command("bbadm").args(["quota", "set", "987654", "1TiB"]).output();
    assert!(quota.expect("starts").status.success());
    let batch_job = Some(BatchJob { id: MARKUP.to_owned(), step: None });
    let client = cluster.client_with(ClientOptions { batch_job, ..Default::default() });
    let data = bytes(1, FILE_BYTES);
    let mut round = 0;
    let mut work = || {
        round += 1;
        write(&client, &format!("/private-name-{}", round % 16), &data).expect("writes");
    };

    let site = format!("http://{}/", cluster.servers[0].metrics_address().expect("has a port"));
    let mut browser = Browser::open(&cluster.servers[0].status_page().expect("has a page"));
    let count = |selector: &str, count| {
        format!("document.querySelectorAll('{selector}').length == {count}")
    };
    let text = |id: &str, pattern: &str| {
        format!("/{pattern}/.test(document.getElementById('{id}').innerText)")
    };
    let line = "document.querySelector('#device-chart .written').getTotalLength() > 0";
    let is_busy = format!("{} && {line}", text("device-legend", r"[1-9].* [KMG]iB\/s written"));
    browser.wait_while(&format!("{} && {is_busy}", text("state", "^healthy$")), &mut work);
    let usage =
        [text("jobs", "<img src"), text("quotas", "987654"), text("latency-legend", "s fsync")];
    browser.wait_while(&usage.join(" && "), &mut work);
    let others =
        ["/status.json", "/quotas.json"].map(|path| get(&cluster.servers[1], path)).concat();
    assert!(!others.contains("\"job\":\"") && others.contains("\"group\":null"), "{others}");
    assert_eq!(browser.evaluate(&text("slices", "4 of 4")), true);
    assert_eq!(browser.evaluate(&count(".node .badge.active", 4)), true);
    assert_eq!(browser.evaluate(&count(".device.healthy", 16)), true);
    assert_eq!(browser.evaluate(&text("capacity", "MiB of 2 GiB used")), true);
    let titles =
        browser.evaluate("[...document.querySelectorAll('.device')].map(d => d.title).join()");
    assert!(titles.as_str().is_some_and(|titles| titles.contains(MARKUP)), "{titles}");
    assert_eq!(browser.evaluate(&count("img", 0)), true);
    assert_eq!(
        browser.evaluate("document.documentElement.outerHTML.includes('private-name')"),
        false
    );
    browser.screenshot("healthy.png");

    cluster.kill(3);
    let is_down = format!("{} && {}", text("state", "^degraded$"), count(".node .badge.down", 1));
    browser
        .wait_while(&format!("{is_down} && {}", text("redundancy", "reduced|rebuilding")), || ());
    assert_eq!(browser.evaluate(&text("notes", "node 4 is down.*since")), true);
    let banner = browser.evaluate("document.querySelector('.note.down').innerText").to_string();
    assert_eq!(banner.matches(&cluster.addresses()[3]).count(), 1, "{banner}");
    browser.wait_while(&text("events", "marked down"), || ());
    let order = "[...document.querySelectorAll('.node')].map(row => row.cells[0].innerText).join()";
    assert_eq!(browser.evaluate(order), "4,1,2,3");
    browser.evaluate("document.querySelector('#nodes button').click()");
    assert_eq!(browser.evaluate(order), "1,2,3,4");
    // This server has not been asked before.
    let has_history = || Ok(get(&cluster.servers[2], "/history.json").contains("age_ms"));
    clock::wait("the history", 60, has_history).expect("the nodes have recorded a period");
    assert_eq!(browser.evaluate(&count(".device.offline", 4)), true);
    browser.screenshot("degraded.png");
    browser.resize(360, 720);
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth <= 360"), true);
    browser.screenshot("narrow.png");

    cluster.kill(0);
    browser.wait_while(
        &format!("{} && {}", text("state", "unknown"), text("stale", "not being updated")),
        || (),
    );
    assert_eq!(browser.exceptions, Vec::<serde_json::Value>::new());
    browser.requests.retain(|url| !url.starts_with(&site) && !url.starts_with("data:"));
    assert_eq!(browser.requests, Vec::<String>::new(), "the page is self-contained");
}
