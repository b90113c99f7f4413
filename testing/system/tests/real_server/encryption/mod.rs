//! Encrypted connections with munge. See docs/security.md.

mod proxy;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Output;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bb_client::blocking::Client;
use bb_testkit::ServerSpec;
use serde_json::Value;

use self::proxy::{Fault, Proxy};
use crate::metrics::{get, with_metrics};
use crate::support::cluster::{server, spec};
use crate::support::munged::Munged;
use crate::support::programs::preloaded;
use crate::support::{TestCluster, bytes, is_root, not_run, now, pause, read, write};

const NAME: &str = "/patient-4711";
const SECRET: &str = "the diagnosis is confidential\n";

struct Site {
    cluster: TestCluster,
    munged: Munged,
}

impl Site {
    fn new(name: &str, servers: usize, encryption: &str) -> Option<Self> {
        let munged = Munged::start(name).map_err(|missing| not_run(&missing)).ok()?;
        let tables = format!("{}encryption = '{encryption}'\n", munged.section("cluster.key"));
        let one = |_| ServerSpec { tables: tables.clone(), ..server(1, 256) };
        let mut spec = with_metrics(spec((0..servers).map(one).collect()));
        spec.client_environment
            .push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
        // Unlike the default, this follows the servers from `off` to `required`.
        spec.client_environment.push(("BB_ENCRYPTION", "preferred"));
        Some(Self { cluster: TestCluster::started(spec), munged })
    }

    fn client(&self) -> Client {
        let socket = self.munged.socket().display().to_string();
        self.cluster
            .configured_client(&[("munge_socket", &socket), ("encryption", "preferred")], 60)
    }

    fn bbctl(&self, encryption: &str, arguments: &[&str]) -> Output {
        self.cluster
            .bbctl_command(arguments)
            .env("BB_ENCRYPTION", encryption)
            .output()
            .expect("bbctl starts")
    }

    #[track_caller]
    fn refuses(&self, encryption: &str, text: &str) {
        let output = self.bbctl(encryption, &["ls", "/"]);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(text), "{errors}");
    }

    fn has_logged(&self, text: &str) -> bool {
        (0..self.cluster.servers.len()).any(|index| self.cluster.log(index).contains(text))
    }

    /// Restarts one server after the other with a new setting, and calls `between` after each.
    fn roll(&mut self, (old, new): (&str, &str), between: impl Fn(usize)) {
        for index in 0..self.cluster.servers.len() {
            let path = self.cluster.servers[index].config();
            let [old, new] = [old, new].map(|mode| format!("encryption = '{mode}'"));
            fs::write(&path, fs::read_to_string(&path).expect("read").replace(&old, &new))
                .expect("written");
            self.cluster.stop(index);
            self.cluster.start(index);
            self.cluster.wait_until_full(60);
            between(index);
        }
    }
}

fn total(status: &Value, key: &str) -> u64 {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.filter_map(|node| node["connections"][key].as_u64()).sum()
}

fn warning(status: &Value) -> Option<&str> {
    let mut warnings = status["warnings"].as_array()?.iter();
    warnings.find(|it| it["kind"] == "unencrypted_connections")?["message"].as_str()
}

/// Sends the start of a recorded connection again.
fn replay(server: &str, bytes: &[u8]) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(server)?;
    let header = bb_proto::Header::decode(bytes.first_chunk().expect("a header"));
    let hello = bb_proto::HEADER_BYTES + header.expect("a header").body_len as usize;
    stream.write_all(&bytes[..hello]).and_then(|()| stream.read_exact(&mut [0]))?;
    let _ = stream.write_all(&bytes[hello..bytes.len().min(50_000)]);
    Ok(stream)
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_flood_of_handshakes_starves_no_lease() {
    let Some(site) = Site::new("tls-flood", 3, "required") else { return };
    let (cluster, client) = (&site.cluster, site.client());
    // Only this thread enters the proxy's namespace.
    let record = || {
        let proxy = Proxy::interpose(cluster.addresses());
        cluster.status();
        let sent = |it: &proxy::Stream| it.to_server.then(|| (it.server.clone(), it.bytes.clone()));
        let streams = proxy.state().streams.iter().filter_map(sent).collect::<Vec<_>>();
        streams.into_iter().filter(|(_, bytes)| bytes.len() > 500).collect::<Vec<_>>()
    };
    let recorded = std::thread::scope(|scope| scope.spawn(record).join().unwrap());
    let (began, answered) = (now(), AtomicUsize::new(0));
    let is_running = || began.elapsed() < Duration::from_secs(15);
    std::thread::scope(|scope| {
        for (server, bytes) in recorded.iter().cycle().take(96) {
            scope.spawn(|| {
                for _ in (0..400).take_while(|_| is_running()) {
                    if let Ok(mut stream) = replay(server, bytes) {
                        answered.fetch_add(1, Ordering::Relaxed);
                        let _ = stream.read_to_end(&mut Vec::new());
                    }
                }
            });
        }
        while is_running() {
            write(&client, "/f", &bytes(1, 1 << 16)).unwrap();
            pause(100);
        }
    });
    // A server can detect the replay only after its key exchange.
    assert!(answered.into_inner() > 100 && site.has_logged("a TLS record was changed or replayed"));
    assert!(!site.has_logged("lost the lease") && !site.has_logged("marking it down"));
}

#[test]
fn real_proxy_sees_and_changes_nothing_with_required_encryption() {
    if !is_root() {
        return not_run("a network namespace needs root");
    }
    let Some(site) = Site::new("tls-proxy", 5, "required") else { return };
    let (cluster, data) = (&site.cluster, SECRET.repeat(100_000));
    let (source, copy) = (cluster.path("source"), cluster.path("copy"));
    let [from, to] = [&source, &copy].map(|path| path.to_str().unwrap());
    fs::write(&source, &data).unwrap();
    let proxy = Proxy::interpose(cluster.addresses());
    let remote = format!("bb:{NAME}");
    let faults =
        [true, false].map(|to_server| [Fault::Flip { to_server }, Fault::Repeat { to_server }]);
    for fault in [None].into_iter().chain(faults.concat().into_iter().map(Some)) {
        proxy.state().fault = fault;
        cluster.bbctl_ok(&["cp", from, &remote]);
        cluster.bbctl_ok(&["cp", &remote, to]);
        assert!(
            fs::read_to_string(&copy).unwrap() == data && proxy.state().fault.is_none(),
            "{fault:?}"
        );
        cluster.bbctl_ok(&["rm", NAME]);
    }
    assert!(site.has_logged("a TLS record was changed or replayed"));
    assert!(
        proxy.has_seen(b"munge")
            && !proxy.has_seen(&NAME.as_bytes()[1..])
            && !proxy.has_seen(b"diagnosis")
    );

    let sent = |it: &proxy::Stream| it.to_server.then(|| (it.server.clone(), it.bytes.clone()));
    let recorded: Vec<_> = proxy.state().streams.iter().filter_map(sent).collect();
    for (server, bytes) in recorded.iter().filter(|(_, bytes)| bytes.len() > 1_000).take(20) {
        let mut replies = Vec::new();
        let _ = replay(server, bytes).unwrap().read_to_end(&mut replies);
        assert!(replies.len() < 700, "the server ends the connection within its handshake");
    }
    assert_eq!(cluster.bbctl_ok(&["ls", "/"]), "");

    site.refuses("off", "the server requires encryption");
    proxy.state().fault = Some(Fault::Downgrade);
    site.refuses("preferred", "the server requires encryption");
    proxy.state().fault = None;

    // Each child of the shell makes connections of its own, while the shell keeps using its own.
    let script = "exec 3>$0/f; for n in 1 2 3; do echo $n >&3; (echo child >&3); done; cat $0/f";
    let mount_point = cluster.path("absent");
    let output = preloaded(cluster, &mount_point)
        .args(["bash", "-ec", script])
        .arg(&mount_point)
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "1\nchild\n2\nchild\n3\nchild\n",
        "{output:?}"
    );
    let status = cluster.status();
    assert!(total(&status, "encrypted") > 20 && total(&status, "unencrypted") == 0, "{status}");
}

#[test]
fn real_cluster_moves_to_required_encryption_by_rolling_restarts() {
    let Some(mut site) = Site::new("tls-roll", 3, "off") else { return };
    let client = site.client();
    let work =
        |index: usize| write(&client, &format!("/{index}"), &bytes(index as u64, 1 << 20)).unwrap();
    assert_eq!(warning(&site.cluster.status()), None);
    site.refuses("required", "the server does not encrypt");
    site.roll(("off", "preferred"), work);

    let mut old = site.cluster.client_command("bbadm");
    let old = old.args(["cluster", "status"]).env("BB_ENCRYPTION", "off").output().unwrap();
    let text = String::from_utf8_lossy(&old.stdout);
    assert!(
        text.contains("from client 127.0.0.1 are not encrypted")
            && text.contains("tls      preferred; "),
        "{text}"
    );
    site.cluster.wait("encrypted connections only", 30, |it| {
        total(it, "encrypted") > 0 && warning(it).is_none()
    });

    site.roll(("preferred", "required"), |index| work(index + 3));
    site.refuses("off", "BB_ENCRYPTION set to \"off\"");
    let page = || get(&site.cluster.servers[0], "/status.json");
    site.cluster.wait("the page's setting", 30, |_| page().contains(r#""encryption":"required; "#));
    assert!(
        (0..6).all(|index| read(&site.client(), &format!("/{index}")) == bytes(index, 1 << 20))
    );
}
