//! Cached trees through mounts, the preload library and the C API. See docs/users/cached-trees.md.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bb_testkit::{Mount, clock, tie_to_parent};

use super::{counter, errno, one_server};
use crate::support::mount::{TestMount, bbfs, can_mount, output_of, public_directory};
use crate::support::programs::{Programs, preloaded};
use crate::support::{TestCluster, bytes, now};

/// Covers the grace period of a new server, in which it may not cache files.
const CACHING_SECONDS_MAX: u64 = 90;

/// Makes `/top/tree` a cached tree with the file `d/f`, and waits until `mount` caches that.
pub fn start_tree(cluster: &TestCluster, mount: &TestMount) {
    output_of(&mut mount.shell("umask 022; mkdir -p top/tree/d; printf one >top/tree/d/f"));
    cluster.bbctl_ok(&["tree", "cached", "/top/tree"]);
    wait_until_cached(mount, "top/tree/d/f");
}

/// Waits until a read and a missing name need no request.
fn wait_until_cached(mount: &TestMount, file: &str) {
    let is_cached = || {
        let before = counter(mount, "namespace_requests");
        fs::read(mount.join(file)).expect("reads");
        assert_eq!(errno(fs::metadata(mount.join("top/tree/missing"))), libc::ENOENT);
        Ok(counter(mount, "namespace_requests") == before)
    };
    clock::wait("a read without a request", CACHING_SECONDS_MAX, is_cached).expect("caches");
}

/// An unprivileged process that examines files on request, and so keeps its cache between changes.
struct Reader {
    interface: &'static str,
    child: Child,
}

impl Reader {
    fn start(interface: &'static str, mut command: Command, root: &Path) -> Self {
        command.arg(root.join("top/tree")).arg("4242").stdin(Stdio::piped()).stdout(Stdio::piped());
        Self { interface, child: tie_to_parent(&mut command).spawn().expect("starts") }
    }

    fn of_each_interface(
        cluster: &TestCluster,
        programs: &Programs,
        mount: &TestMount,
    ) -> [Self; 3] {
        let absent = cluster.path("absent");
        let mut preload = preloaded(cluster, &absent);
        preload
            .arg(programs.compiled("examine", "cc"))
            .env("LD_LIBRARY_PATH", programs.path("lib"));
        let native = format!("ime://{}", cluster.bfs().display());
        [
            Self::start("mount", programs.command("examine"), mount.path()),
            Self::start("preload", preload, &absent),
            Self::start("C API", programs.command("examine"), native.as_ref()),
        ]
    }

    fn examine(&mut self, name: &str) -> String {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{name}").expect("it runs");
        let mut lines = BufReader::new(self.child.stdout.as_mut().expect("a pipe")).lines();
        lines.next().expect("it runs").expect("text")
    }

    /// Waits until most calls need no request. The server also counts its background requests.
    fn wait_until_cached(&mut self, cluster: &TestCluster, name: &str) {
        let requests = || {
            let status = cluster.status();
            let shards = status["nodes"][0]["shards"].as_array().expect("shards").iter();
            shards.map(|shard| shard["requests"].as_u64().expect("a count")).sum::<u64>()
        };
        let cached = clock::wait(self.interface, CACHING_SECONDS_MAX, || {
            let before = requests();
            (0..50).for_each(|_| drop(self.examine(name)));
            Ok(requests() - before < 50)
        });
        cached.expect("the reader caches");
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The wait closes standard input, which ends the program.
        let _ = self.child.wait();
    }
}

#[test]
fn real_cached_tree_shows_changes_at_once_in_every_interface() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let programs = Programs::new(&cluster, 60);
    let [writer, mount] = [(); 2].map(|()| TestMount::new(&cluster, &[]));
    start_tree(&cluster, &writer);
    let mut readers = Reader::of_each_interface(&cluster, &programs, &mount);
    readers.iter_mut().for_each(|reader| reader.wait_until_cached(&cluster, "d/f"));
    let mut check = |name: &str, expected: &str, change: &dyn Fn() -> String| {
        for reader in &mut readers {
            assert_ne!(reader.examine(name), expected, "{} before the change", reader.interface);
        }
        change();
        for reader in &mut readers {
            assert_eq!(reader.examine(name), expected, "{} for {name}", reader.interface);
        }
    };
    for (script, name, expected) in [
        ("chmod 600 d/f", "d/f", "EACCES"),
        ("setfacl -m u:4242:r d/f", "d/f", "640 3 one"),
        ("chmod 700 d", "d/f", "EACCES"),
        ("chown 4242 d", "d/f", "640 3 one"),
        ("chmod 700 ..", "d/f", "EACCES"),
        ("chmod 755 ..", "d/f", "640 3 one"),
        ("printf two 1<>d/f", "d/f", "640 3 two"),
        ("printf new >g", "g", "644 3 new"),
        ("mv g d/f", "d/f", "644 3 new"),
        ("ln d/f h; printf er >>h", "d/f", "644 5 newer"),
        ("mv d e", "d/f", "ENOENT"),
        ("ln -s e d", "d/f", "644 5 newer"),
        ("rm e/f", "d/f", "ENOENT"),
        ("printf in >../i; ln ../i e/f", "d/f", "644 2 in"),
        ("chmod 640 ../i", "d/f", "EACCES"),
        ("mv e ../e; chmod 644 ../e/f", "d/f", "ENOENT"),
        ("mv ../e e", "d/f", "644 2 in"),
        ("mv ../tree ../other", "d/f", "ENOENT"),
        ("mv ../other ../tree", "d/f", "644 2 in"),
    ] {
        println!("{script}");
        let script = format!("umask 022; cd top/tree || cd top/other; {script}");
        check(name, expected, &|| output_of(&mut writer.shell(&script)));
    }

    cluster.bbctl_ok(&["sync", "/top/tree/h"]);
    for (command, expected) in [("refresh", "644 7 refresh"), ("off", "644 3 off")] {
        wait_until_cached(&mount, "top/tree/h");
        check("h", expected, &|| {
            fs::write(cluster.bfs().join("top/tree/h"), command).expect("writes");
            cluster.bbctl_ok(&["tree", command, "/top/tree"])
        });
    }
    check("h", "ENOENT", &|| output_of(Command::new("rm").arg(cluster.bfs().join("top/tree/h"))));
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_change_outlasts_a_stopped_and_a_killed_holder() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let (programs, mount) = (Programs::new(&cluster, 60), TestMount::new(&cluster, &[]));
    start_tree(&cluster, &mount);
    let [mut survivor, mut holder, _] = Reader::of_each_interface(&cluster, &programs, &mount);
    let pid = holder.child.id();
    for signal in ["STOP", "KILL"] {
        holder.wait_until_cached(&cluster, "d/f");
        let began = now();
        output_of(&mut mount.shell(&format!(
            "trap 'kill -CONT {pid}' EXIT; kill -{signal} {pid}; printf {signal} >top/tree/d/f"
        )));
        println!("the change after SIG{signal} took {:.1?}", began.elapsed());
        let reader = if signal == "STOP" { &mut holder } else { &mut survivor };
        assert_eq!(reader.examine("d/f"), format!("644 4 {signal}"));
    }
    survivor.wait_until_cached(&cluster, "d/f");
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let mut words = status.split_whitespace().skip_while(|word| *word != "RssAnon:");
    words.nth(1).and_then(|kib| kib.parse().ok()).expect("a size")
}

/// `BB_TREE_FILES` sets the number of files, in steps of 1,000.
#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_caches_of_a_large_tree_are_bounded() {
    const CLIENT_BYTES_MAX: u64 = 2 << 20;
    /// The server's budget for names is 32 MiB. The rest allows for its allocator.
    const SERVER_GROWTH_KIB_MAX: u64 = 48 << 10;
    let files = std::env::var("BB_TREE_FILES").map_or(Ok(100_000), |text| text.parse::<u64>());
    let directories = files.expect("BB_TREE_FILES is a number").div_ceil(1000);
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let name = |directory, file| format!("top/tree/{directory}/{file}");
    for directory in 0..directories {
        fs::create_dir_all(cluster.bfs().join(format!("top/tree/{directory}"))).expect("mkdir");
        for file in 0..1000 {
            let created = fs::File::create(cluster.bfs().join(name(directory, file)));
            created.and_then(|created| created.set_len(directory + file)).expect("creates");
        }
    }
    let samples = || (1000..1100).map(|file| (name(0, file), bytes(file, 100_000)));
    samples().for_each(|(name, data)| fs::write(cluster.bfs().join(name), data).expect("writes"));
    bbfs();
    let (directory, mut command) = (public_directory(), cluster.client_command("bbfs"));
    command.env("BB_TREE_CACHE", (CLIENT_BYTES_MAX >> 20).to_string());
    let mount = Mount::start_with(&mut command, &cluster, &directory.path().join("bounded"));
    let mount = TestMount { mount: mount.expect("mounts"), directory };
    start_tree(&cluster, &mount);
    samples().for_each(|(name, _)| wait_until_cached(&mount, &name));

    let (mut client_bytes, mut server_kib) =
        (vec![counter(&mount, "tree_cache_bytes")], Vec::new());
    for directory in 0..directories {
        for file in 0..1000 {
            let status = fs::metadata(mount.join(&name(directory, file))).expect("exists");
            assert_eq!(status.len(), directory + file);
        }
        client_bytes.push(counter(&mount, "tree_cache_bytes"));
        server_kib.push(resident_kib(cluster.pid()));
    }
    let peak = client_bytes.into_iter().max().expect("a sample");
    let (early, late) = (server_kib[0], server_kib[server_kib.len() - 1]);
    println!(
        "{directories},000 files: the mount cached at most {peak} bytes and has {} KiB; the server \
         grew from {early} to {late} KiB",
        resident_kib(mount.pid())
    );
    assert!((CLIENT_BYTES_MAX / 2..=CLIENT_BYTES_MAX).contains(&peak));
    assert!(late <= early + SERVER_GROWTH_KIB_MAX);
    for (name, data) in samples() {
        assert!(fs::read(mount.join(&name)).expect("reads") == data, "{name} after its eviction");
    }
    wait_until_cached(&mount, "top/tree/d/f");
}
