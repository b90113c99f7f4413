//! A rolling upgrade under load. `./x test --long` sets `BB_PREVIOUS_PROGRAMS` to the last release.
//! Without it, the tests replace this build by itself.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bb_client::Observer;
use bb_proto::transfer::{Action, Part, Transfer};
use bb_testkit::{Auth, ClusterSpec, clock};

use crate::compat::run_with_released_headers;
use crate::load::{Model, Stop, check, check_backing, under_load};
use crate::mount::directory_leases::lease;
use crate::native_api::mpi::has_mpi;
use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, bbfs, can_mount, output_of};
use crate::support::programs::{Programs, compile_posix};
use crate::support::{TestCluster, bbd, bytes, pause, random, read, write};

fn install(file: &Path, link: &Path) {
    let _ = fs::remove_file(link);
    std::os::unix::fs::symlink(file, link).expect("links");
}

fn previous_programs() -> PathBuf {
    let own = || bbd().parent().expect("a directory").to_owned();
    std::env::var_os("BB_PREVIOUS_PROGRAMS").map_or_else(own, PathBuf::from)
}

/// Whether the servers have enabled the format of the last release.
fn has_new_format(cluster: &TestCluster) -> bool {
    let (executor, ring) = bb_client::executor().expect("an executor");
    let observer = Observer::over_tcp(&executor, &ring, &cluster.addresses(), "test");
    let observer = observer.expect("an observer");
    let view = executor.block_on(observer.poll(Duration::from_secs(30)));
    view.expect("a server replies").map.has_format_21()
}

/// Changes the cluster map with this build's tool.
fn set_quota(cluster: &TestCluster, limit: &str) {
    let mut command = Command::new(bbd().with_file_name("bbadm"));
    output_of(command.args(["--server", cluster.address(), "quota", "set", "4242", limit]));
}

/// Commands of this build's tools that change the annex.
const ANNEX_COMMANDS: [(&str, &str); 3] = [
    ("bbctl", "tree cached /tree"),
    ("bbctl", "tree write-back /new-tree"),
    ("bbadm", "qos set --path /slow --bandwidth 1MiB"),
];

fn run_new_tool(cluster: &TestCluster, (program, arguments): (&str, &str)) {
    for name in ["tree", "new-tree", "slow"] {
        fs::create_dir_all(cluster.bfs().join(name)).expect("mkdir");
    }
    let mut command = Command::new(bbd().with_file_name(program));
    output_of(command.args(["--server", cluster.address()]).args(arguments.split(' ')));
}

fn submit_transfer(cluster: &TestCluster) {
    let transfer = Transfer { id: 1, parts: vec![Part::default()], ..Transfer::default() };
    crate::transfer_queue::send(&cluster.addresses(), Action::Submit(transfer)).expect("is queued");
}

/// Writes, appends to and renames a file. This build's library reads it from the buffer, and the
/// mount reads it after a purge.
fn use_mount(cluster: &TestCluster, mount: &TestMount, round: usize) {
    let (name, mut data) = (format!("mounted{round}"), bytes(round as u64, 1_500_000));
    fs::write(mount.join("new"), &data).expect("writes");
    output_of(&mut mount.shell(&format!("echo end >>new; sync new; chmod 640 new; mv new {name}")));
    data.extend(b"end\n");
    let (client, path) = (cluster.client(60), format!("/{name}"));
    assert!(read(&client, &path) == data, "the library reads other bytes from {path}");
    client.disconnect().expect("ends");
    cluster.bbctl_ok(&["sync", &path]);
    cluster.bbctl_ok(&["purge", &path]);
    assert!(fs::read(mount.join(&name)).expect("reads") == data, "{path} differs after a purge");
}

/// Makes the same changes in a write-back tree and in a plain directory, and compares them after a
/// sync. Eight directories are likely to have hosts of both releases.
fn use_tree(cluster: &TestCluster, mount: &TestMount, round: usize) {
    const CHANGES: &str = "for n in 1 2 3 4 5 6 7 8; do
        mkdir -p -m 700 $n/$round; echo $round | tee -a $n/log $n/$round/f >$n/new
        mv $n/new $n/checkpoint; last=$n/$((round - 1))
        if [ -d $last ]; then chmod 755 $last; mv $last/f $n/moved; fi
    done";
    const LIST: &str = "find . -name .burstbay-hidden.tree -prune -o -printf '%p %m\n' \
        -type f -exec cksum {} + | sort";
    let run = |directory: &Path, script: &str| {
        let mut shell = Command::new("sh");
        output_of(
            shell.args(["-ec", script]).env("round", round.to_string()).current_dir(directory),
        )
    };
    let plain = cluster.path("plain");
    fs::create_dir_all(&plain).expect("mkdir");
    run(&plain, CHANGES);
    run(&mount.join("live-tree"), CHANGES);
    cluster.bbctl_ok(&["sync", "-r", "/live-tree"]);
    assert_eq!(run(&cluster.bfs().join("live-tree"), LIST), run(&plain, LIST), "round {round}");
}

/// Keeps a file of the mount open, and extends it until `stop` is set.
fn keep_writing(path: &Path, stop: &AtomicBool) -> Vec<u8> {
    let (mut file, mut written) = (File::create(path).expect("creates"), Vec::new());
    while !stop.load(Ordering::Relaxed) {
        let data = bytes(written.len() as u64, 10_000);
        file.write_all(&data).and_then(|()| file.sync_data()).expect("the mount writes");
        written.extend(data);
        pause(100);
    }
    written
}

/// Runs an MPI job with one rank on each mount until `stop` is set. Returns its last checkpoint.
fn run_mpi_job(mounts: [&Path; 2], scratch: &Path, stop: &AtomicBool) -> Vec<u8> {
    const RECORD_BYTES: usize = 47_008;
    const RECORDS: usize = 8;
    let program = compile_posix("mpicc", "mpi_checkpoints", &["-O1"], scratch);
    let stop_file = scratch.join("stop");
    let mut job = Command::new("mpirun");
    job.args(["-launcher", "fork", "-hosts", "127.0.0.1"]).env("UCX_TLS", "self,sm");
    for (start, mount) in ["-n 1", ": -n 1"].into_iter().zip(mounts) {
        job.args(start.split(' ')).arg(&program).arg(mount.join("checkpoint")).arg(&stop_file);
    }
    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| output_of(&mut job));
        while !stop.load(Ordering::Relaxed) && !running.is_finished() {
            pause(100);
        }
        fs::write(&stop_file, "").expect("writes");
        running.join().expect("the job succeeds")
    });
    let count: usize = output.trim().parse().expect("a number of checkpoints");
    assert!(count > 3, "only {count} checkpoints");
    let record = |index: usize| vec![(count - 1 + index).to_le_bytes()[0]; RECORD_BYTES];
    (0..RECORDS).flat_map(record).collect()
}

#[test]
fn real_rolling_upgrade_keeps_clients_running() {
    let old = previous_programs();
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let programs = installed.path().to_owned();
    for program in ["bbd", "bbctl", "bbadm", "bbfs"] {
        install(&old.join(program), &programs.join(program));
    }
    let servers = vec![server(2, 256); 3];
    let mut cluster = TestCluster::started(ClusterSpec { programs, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    install(&bbd(), &installed.path().join("bbd"));
    // The old tools, C library and mount are clients throughout, beside this build's library.
    let library = Programs::new(&cluster, 60);
    install(&old.join("libbb_capi.so"), &library.path("lib/libbb_client.so.1"));
    let mount = can_mount().then(|| TestMount::new(&cluster, &[]));
    if let Some(mount) = &mount {
        fs::create_dir(mount.join("live-tree")).expect("mkdir");
        cluster.bbctl_ok(&["tree", "write-back", "/live-tree"]);
        use_tree(&cluster, mount, 0);
    }
    let second_mount = (can_mount() && has_mpi()).then(|| TestMount::new(&cluster, &[]));
    let job_mounts = mount.as_ref().zip(second_mount.as_ref());
    let job_mounts = job_mounts.map(|(first, second)| [first.path(), second.path()]);
    let stop = AtomicBool::new(false);
    let model = std::thread::scope(|scope| {
        let guard = Stop(&stop);
        let writer = mount.as_ref().map(|m| scope.spawn(|| keep_writing(&m.join("open"), &stop)));
        let (scratch, stop) = (installed.path(), &stop);
        let job = job_mounts.map(|mounts| scope.spawn(move || run_mpi_job(mounts, scratch, stop)));
        let mut model = upgrade_servers(&mut cluster, |cluster, round| {
            run_with_released_headers(&library, "functions", &format!("library{round}"));
            if let Some(mount) = &mount {
                use_mount(cluster, mount, round);
                use_tree(cluster, mount, round + 1);
            }
        });
        if let Some(mount) = &mount {
            install(&bbfs(), &installed.path().join("bbfs"));
            change_leased_directory(&cluster, mount, &TestMount::new(&cluster, &[]));
        }
        drop(guard);
        model.extend(writer.map(|w| ("/open".to_owned(), w.join().expect("no write failed"))));
        model.extend(job.map(|job| ("/checkpoint".to_owned(), job.join().expect("the job runs"))));
        model
    });
    check(&cluster, &model);
    check_backing(&cluster, &model);
    assert_all_encrypted(&cluster);
    if let Some(mount) = &mount {
        cluster.bbctl_ok(&["tree", "off", "/live-tree"]);
        limits_apply(&cluster, mount);
        run_new_tool(&cluster, ANNEX_COMMANDS[1]);
        fs::write(mount.join("new-tree/f"), "data").expect("writes");
    }
}

/// Three opens of one file: a writer of each release, and a reader of this build.
struct SharedCounter {
    writers: [File; 2],
    reader: File,
}

impl SharedCounter {
    fn new(name: &str, [old, new, reading]: [&TestMount; 3]) -> Self {
        fs::write(old.join(name), 0_u64.to_le_bytes()).expect("writes");
        let open = |mount: &TestMount| {
            File::options().read(true).write(true).open(mount.join(name)).expect("opens")
        };
        let reader = File::open(reading.join(name)).expect("opens");
        Self { writers: [open(old), open(new)], reader }
    }

    fn value(file: &File) -> u64 {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, 0).expect("reads");
        u64::from_le_bytes(bytes)
    }

    /// The writers add to the counter in turn. A primary of the last release lets the reader lag.
    fn count(&self, may_lag: bool) {
        let start = Self::value(&self.writers[0]);
        for (value, writer) in (start..start + 4).zip(self.writers.iter().cycle()) {
            assert_eq!(Self::value(writer), value);
            writer.write_all_at(&(value + 1).to_le_bytes(), 0).expect("writes");
            if may_lag {
                Self::value(&self.reader);
            } else {
                assert_eq!(Self::value(&self.reader), value + 1);
            }
        }
        let is_current = || Ok(Self::value(&self.reader) == start + 4);
        clock::wait("the reader", 10, is_current).expect("follows");
    }
}

/// Clients that are upgraded before their servers keep working, and become coherent with them.
#[test]
fn real_mounts_of_both_releases_share_open_files_during_an_upgrade() {
    if !can_mount() {
        return;
    }
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let programs = installed.path().to_owned();
    for program in ["bbd", "bbctl", "bbadm", "bbfs"] {
        install(&previous_programs().join(program), &programs.join(program));
    }
    let servers = vec![server(1, 256); 3];
    let mut cluster = TestCluster::started(ClusterSpec { programs, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    let old = TestMount::new(&cluster, &[]);
    install(&bbd(), &installed.path().join("bbd"));
    install(&bbfs(), &installed.path().join("bbfs"));
    let new = TestMount::new(&cluster, &[]);
    let reading = TestMount::new(&cluster, &[]);
    // Three files are likely to have primaries of both releases.
    let counters = ["a", "b", "c"].map(|name| SharedCounter::new(name, [&old, &new, &reading]));
    for index in 0..cluster.servers.len() {
        counters.iter().for_each(|counter| counter.count(true));
        cluster.stop(index);
        cluster.start(index);
        cluster.wait_until_full(120);
    }
    counters.iter().for_each(|counter| counter.count(true));
    counters.iter().for_each(|counter| counter.count(false));
}

/// The configuration has never mentioned encryption, and the old clients still run.
fn assert_all_encrypted(cluster: &TestCluster) {
    let status = cluster.status();
    for node in status["nodes"].as_array().expect("nodes") {
        let connections = &node["connections"];
        assert!(connections["encrypted"].as_u64() > Some(0), "{status}");
        assert!(connections["unencrypted"] == 0 && connections["encryption"] == "required");
    }
}

/// Follows CHANGELOG.md: the check stops the upgrade, and then both of its choices work.
#[test]
fn real_upgrade_without_authentication_stops_and_names_both_choices() {
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let programs = installed.path().to_owned();
    install(&previous_programs().join("bbd"), &programs.join("bbd"));
    for program in ["bbctl", "bbadm"] {
        install(&bbd().with_file_name(program), &programs.join(program));
    }
    let servers = vec![server(1, 256); 3];
    // The data must stay unsynced.
    let spec = ClusterSpec { programs, auth: Auth::None, automatic: false, ..spec(servers) };
    let mut cluster = TestCluster::started(spec);
    cluster.wait_until_full(60);
    let data = bytes(1, 1 << 20);
    let client = |cluster: &TestCluster| cluster.configured_client(&[], 60);
    write(&client(&cluster), "/unsynced", &data).expect("writes");
    install(&bbd(), &installed.path().join("bbd"));

    let config = cluster.servers[0].config();
    let assert_check_stops = |cluster: &TestCluster| {
        let original = fs::read_to_string(&config).expect("reads");
        fs::write(&config, original.replace("\nmethod =", "\n# method =")).expect("writes");
        let output = cluster.bbd(&["check"]).output().expect("bbd starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(text.contains("(1) Keep it so") && text.contains("(2) Secure it"), "{text}");
        assert_eq!(output.status.code(), Some(2));
        fs::write(&config, original).expect("writes");
    };
    assert_check_stops(&cluster);

    for index in 0..2 {
        output_of(cluster.servers[index].command().arg("check"));
        cluster.stop(index);
        cluster.start(index);
        cluster.wait_until_full(120);
    }
    assert!(read(&client(&cluster), "/unsynced") == data);

    // A key and a working munge must not let a single server restart either.
    cluster.set_auth(Auth::Munge).expect("configures");
    assert_check_stops(&cluster);
    cluster.shut_down(60);
    (0..3).for_each(|index| cluster.spawn(index));
    cluster.wait_until_full(120);
    assert!(read(&client(&cluster), "/unsynced") == data);
    assert_all_encrypted(&cluster);
}

/// Switches directory leases on, as the manual advises after an upgrade. The old mount knows no
/// leases, but its changes must show at once on a new mount that has one.
fn change_leased_directory(cluster: &TestCluster, old: &TestMount, new: &TestMount) {
    const FILE: &str = "job/latest/f";
    run_new_tool(cluster, ("bbadm", "cluster set directory-leases on"));
    let leased = new.join("job/latest");
    for round in 0..5 {
        fs::create_dir_all(old.join("job/latest")).expect("mkdir");
        fs::write(old.join(FILE), "data").expect("writes");
        lease(new, FILE);
        fs::set_permissions(old.join("job/latest"), Permissions::from_mode(0o700)).expect("chmod");
        assert_eq!(fs::metadata(&leased).expect("exists").mode() & 0o777, 0o700);
        lease(new, FILE);
        fs::rename(old.join("job/latest"), old.join(&format!("job/{round}"))).expect("renames");
        let late = fs::write(new.join(FILE), "late").map_err(|error| error.raw_os_error());
        assert_eq!(late, Err(Some(libc::ENOENT)));
    }
}

/// The old mount and the old tool wait for the limits of a directory and of a user.
fn limits_apply(cluster: &TestCluster, mount: &TestMount) {
    let takes_a_second = |command: &mut Command| {
        let began = clock::now();
        output_of(command);
        assert!(clock::now() - began > Duration::from_secs(1), "{command:?}");
    };
    run_new_tool(cluster, ("bbadm", "qos set --user 4242 --bandwidth 1MiB"));
    takes_a_second(&mut mount.shell("head -c 2M /dev/zero >slow/f; touch own; chmod 666 own"));
    takes_a_second(&mut cluster.bbctl_command(&["cat", "/slow/f"]));
    let script =
        "setpriv --reuid 4242 --regid 4242 --clear-groups dd if=/dev/zero of=own bs=1M count=2";
    takes_a_second(&mut mount.shell(script));
}

/// Restarts the servers in turn under load, and calls `after_each` with each one's index.
fn upgrade_servers(cluster: &mut TestCluster, after_each: impl Fn(&TestCluster, usize)) -> Model {
    clock::wait("the newest format", 120, || Ok(has_new_format(cluster))).expect("is on");
    under_load(cluster, &mut random(), |cluster, _, writes| {
        for index in 0..cluster.servers.len() {
            submit_transfer(cluster);
            set_quota(cluster, &format!("{}TB", index + 1));
            cluster.stop(index);
            cluster.start(index);
            cluster.wait_until_full(120);
            let pid = cluster.servers[index].pid().expect("runs");
            let program = fs::read_link(format!("/proc/{pid}/exe")).expect("runs");
            assert_eq!(program, bbd().canonicalize().expect("exists"));
            if index + 1 == cluster.servers.len() {
                for command in ANNEX_COMMANDS {
                    run_new_tool(cluster, command);
                }
                submit_transfer(cluster);
            }
            let before = writes.count();
            after_each(cluster, index);
            clock::wait("more writes", 60, || Ok(writes.count() > before + 50)).expect("writes");
            cluster.bbctl_ok(&["sync", "-r", "/"]);
        }
    })
}
