//! Usage by job, user and client node. See docs/admin/accounting.md.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use bb_client::{BatchJob, ClientOptions};
use bb_testkit::{ServerSpec, clock};
use serde_json::{Value, json};

use crate::metrics::{get, sum, with_metrics};
use crate::support::cluster::{server, single, spec};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::munged::Munged;
use crate::support::programs::{Programs, preloaded};
use crate::support::{TestCluster, bytes, not_run, read, write};

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn stats(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let text = cluster.bbctl_ok(&[&["job", "stats", "--json"], arguments].concat());
    parsed(&text)["job_statistics"].take()
}

/// The numbers of the operations with these names.
fn operations(job: &Value, names: &str) -> String {
    let lists = ["metadata", "data"].map(|kind| job["number_of_operations"][kind].as_array());
    let count = |name| {
        let entry = lists.iter().flatten().copied().flatten().find(|entry| entry["type"] == name);
        entry.and_then(|entry| entry["ops"].as_str()).expect(name)
    };
    names.split(' ').map(count).collect::<Vec<_>>().join(" ")
}

fn c_api_is_counted_by_job_on_request(cluster: &TestCluster) {
    let programs = Programs::new(cluster, 60);
    let (directory, local) = programs.create_directory("native");
    fs::write(local.join("cold"), [1; 5_000]).expect("written");
    let run = || programs.command("accounted");
    output_of(run().arg(&directory).env("SLURM_JOB_ID", "10"));
    let untracked = cluster.bbctl(&["job", "stats", "10"]);
    let errors = String::from_utf8_lossy(&untracked.stderr);
    assert!(untracked.status.code() == Some(1) && errors.contains("JOB_TRACKING"), "{errors}");
    let tracked = [("IM_CLIENT_JOB_TRACKING_ENABLED", "1"), ("SLURM_STEP_ID", "4")];
    output_of(run().arg(&directory).env("SLURM_JOB_ID", "10").envs(tracked));
    let job = stats(cluster, &["10", "--step", "4"]);
    assert_eq!((&job["job_id"], &job["job_step"]), (&json!("10"), &json!("4")));
    assert_eq!(job["bytes"], json!({ "read": 5_100, "written": (3 << 20) + 100 }));
    assert_eq!(operations(&job, "create open close stat remove read write"), "2 1 3 1 1 2 4");
    assert!(job["runtime"].as_str().is_some_and(|runtime| runtime.ends_with('s')));
    assert!(!cluster.bbctl(&["job", "stats", "10", "--step", "5"]).status.success());
}

fn preload_is_counted_unless_refused(cluster: &TestCluster) {
    let script = r#"cd "$BB_FUSE_MOUNT"; mkdir d
        SLURM_STEP_ID=0 dd if=/dev/zero of=d/a bs=4k count=300 status=none
        SLURM_STEP_ID=1 dd if=d/a of=/dev/null bs=64k status=none
        IM_CLIENT_JOB_TRACKING_ENABLED=0 dd if=/dev/zero of=d/untracked count=1 status=none
        env -u SLURM_JOB_ID 'PBS_JOBID=7[1].head' dd if=/dev/zero of=d/pbs count=1 status=none
        mv d/a d/b; ls d; rm d/b"#;
    let mut shell = preloaded(cluster, &cluster.path("buffer"));
    output_of(shell.args(["bash", "-euc", script]).env("SLURM_JOB_ID", "20"));
    let job = stats(cluster, &["20"]);
    assert_eq!(job["bytes"], json!({ "read": 300 << 12, "written": 300 << 12 }));
    assert_eq!(operations(&job, "mkdir create write rename readdir remove"), "1 1 300 1 1 1");
    assert_eq!(stats(cluster, &["20", "--step", "1"])["bytes"]["written"], 0);
    assert_eq!(operations(&stats(cluster, &["20", "--step", "batch"]), "write rename"), "0 1");
    assert_eq!(stats(cluster, &["7[1].head"])["bytes"]["written"], 512);
    let table = cluster.bbctl_ok(&["job", "stats", "20"]);
    println!("{table}");
    assert!(table.lines().any(|line| line.starts_with("all") && line.contains("MiB")), "{table}");
}

#[test]
fn real_jobs_add_up_over_libraries_shards_and_servers() {
    let mut cluster = TestCluster::balanced(3, "2+1", None);
    c_api_is_counted_by_job_on_request(&cluster);
    preload_is_counted_unless_refused(&cluster);
    // Sessions spread over all shards of all servers.
    for rank in 0..40 {
        let batch_job = Some(BatchJob { id: "30".to_owned(), step: Some(0) });
        let host = format!("n{}\x1b[2J", rank % 2);
        let client = cluster.client_with(ClientOptions { host, batch_job, ..Default::default() });
        write(&client, &format!("/rank{rank}"), &[1; 1_000]).expect("written");
        client.disconnect().expect("disconnects");
    }
    let job = stats(&cluster, &["30"]);
    assert_eq!((&job["bytes"]["written"], &job["partial"]), (&json!(40_000), &json!(false)));
    let top = |arguments: &[&str]| {
        let mut command = cluster.client_command("bbadm");
        output_of(command.args(["top", "--count", "1", "--interval", "0.1"]).args(arguments))
    };
    let jobs = parsed(&top(&["--by", "job", "--json"]));
    let row = jobs["jobs"].as_array().expect("jobs").iter().find(|row| row["job_id"] == "30");
    assert_eq!(row.expect("job 30")["written_bytes"], 40_000);
    let users = parsed(&top(&["--by", "user", "--json"]));
    let written = |rows: &Value| -> Vec<u64> {
        let rows = rows.as_array().expect("rows").iter();
        rows.map(|row| row["written_bytes"].as_u64().expect("a number")).collect()
    };
    // The only user has also written outside of jobs.
    let [of_user] = written(&users["users"])[..] else { panic!("{users}") };
    assert!(of_user > written(&jobs["jobs"]).iter().sum(), "{users}");
    let clients = top(&["--by", "client"]);
    println!("{}{clients}", top(&["--by", "job"]));
    assert!(clients.contains(r"n1\u{1b}[2J") && !clients.contains('\x1b'), "{clients}");
    cluster.kill(2);
    let job = stats(&cluster, &["30"]);
    assert_eq!((&job["bytes"]["written"], &job["partial"]), (&json!(40_000), &json!(false)));
}

#[test]
fn reads_count_for_their_source_in_job_stats_top_and_the_metrics() {
    const MIB: usize = 1 << 20;
    let cluster = TestCluster::started(with_metrics(single(64)));
    let files = [("/cold", bytes(1, MIB)), ("/staged", bytes(2, 3 * MIB))];
    for (path, data) in &files {
        fs::write(cluster.bfs().join(&path[1..]), data).expect("written");
    }
    cluster.bbctl_ok(&["prestage", "/staged"]);
    let batch_job = Some(BatchJob { id: "40".to_owned(), step: None });
    let client = cluster.client_with(ClientOptions { batch_job, ..Default::default() });
    for (path, data) in &files {
        assert!(read(&client, path) == *data, "{path}");
    }
    client.disconnect().expect("reports its usage");

    // The rates of a job cover only the last seconds, so this comes first.
    let mut top = cluster.client_command("bbadm");
    top.args(["top", "--count", "1", "--interval", "0.1", "--by", "job", "--json"]);
    let row = parsed(&output_of(&mut top))["jobs"][0].take();
    assert!(row["hit_bytes"] == 3 * MIB && row["miss_bytes"] == MIB, "{row}");
    assert_eq!(row["buffer_hit_percent"], 75.0, "{row}");

    let job = stats(&cluster, &["40"]);
    assert_eq!(job["read_from"], json!({ "buffer": 3 * MIB, "backing": MIB }));
    let text = cluster.bbctl_ok(&["job", "stats", "40"]);
    assert!(text.contains(" 75 ") && text.contains("MiB from the backing file system"), "{text}");

    let is_counted = || {
        let scrape = get(&cluster.servers[0], "/metrics");
        let mib = |source| sum(&scrape, "client_read_bytes_total", source) / MIB as f64;
        Ok(mib("source=\"buffer\"") == 3.0 && mib("source=\"backing\"") == 1.0)
    };
    clock::wait("a new sample", 30, is_counted).expect("the prestage is no miss");
}

/// Functions for the scripts. Other users may not be able to reach the target directory. Carol is in
/// the administrators' group.
const PRELUDE: &str = r#"
    user() { setpriv --reuid "$1" --regid "$2" --clear-groups "${@:3}"; }
    alice() { user 4242 4242 "$@"; }; bob() { user 4243 4243 "$@"; }; carol() { user 4244 5000 "$@"; }
    exec 9<"$BBCTL"; bbctl=/proc/self/fd/9
    monitor=(bash -c 'exec -a ime-traffic-monitor /proc/self/fd/9 "$@"' -)
    export IME_TRAFFIC_DIR=$OUTSIDE/tmp/ime; host=$(uname -n)
"#;

/// Two users, and three jobs that write one open file. The shell of job 1 opens it.
const JOBS: &str = r#"
    "${monitor[@]}" -c -l "$host"
    SLURM_JOB_ID=1 alice bash -ec 'exec >shared; printf 12345
        SLURM_JOB_ID=2 SLURM_STEP_ID=7 dd if=/dev/zero bs=1M count=2 status=none; printf 678' &
    SLURM_JOB_ID=3 bob dd if=/dev/zero of=other bs=4k count=10 status=none
    wait $!
    SLURM_JOB_ID=3 bob cat other >/dev/null
    # The command waits for the mount's report, because it runs in the job.
    SLURM_JOB_ID=3 bob $bbctl job stats 3 --json
    alice $bbctl job stats 1 --json; alice $bbctl job stats 2 --step 7 --json
    bob $bbctl job stats 1 --json || true
    carol $bbctl job stats 1 --json; $bbctl job stats 1 --json
"#;

const TRAFFIC: &str = r#"
    own() { sed "s/$host/HOST/"; }
    "${monitor[@]}" -d -l "$host,idle[09-10]" | own
    "${monitor[@]}" -l "$host"; tail -n 1 "$IME_TRAFFIC_DIR/ime_traffic.log" | own
    # The default file is now root's, and Bob sees only his own traffic.
    bob "${monitor[@]}" -l "$host" 2>&1 | grep -c instead
    tail -n 1 "$IME_TRAFFIC_DIR/ime_traffic.4243.log" | own
    echo precious >"$OUTSIDE/victim"; ln -sf "$OUTSIDE/victim" "$IME_TRAFFIC_DIR/ime_traffic.log"
    "${monitor[@]}" -c -v -l "$host" -f "$IME_TRAFFIC_DIR/ime_traffic.log"; cat "$OUTSIDE/victim"
    printf 1 >last
    "${monitor[@]}" --list "$host" --file "$OUTSIDE/report"; tail -n 1 "$OUTSIDE/report" | own
    "${monitor[@]}" -i -l "$host" | { grep -m 1 'WRITE 1 ' | own; printf 1 >>last; grep -m 1 'WRITE 2 ' | own; }
    "${monitor[@]}" -d -l 'n[1' || echo $?
"#;

const TRAFFIC_OUTPUT: &str = "\
Monitored IME Traffic for node HOST,idle09,idle10 in Byte and MiB
_____________________________________________________________________________
HOST: WRITE 2138120 (2 MiB) READ 40960 (0 MiB)
idle09: WRITE 0 (0 MiB) READ 0 (0 MiB)
idle10: WRITE 0 (0 MiB) READ 0 (0 MiB)
HOST: WRITE 2138120 (2 MiB) READ 40960 (0 MiB)
1
HOST: WRITE 40960 (0 MiB) READ 40960 (0 MiB)
precious
HOST: WRITE 1 (0 MiB) READ 0 (0 MiB)
HOST: WRITE 1 (0 MiB) READ 0 (0 MiB)
HOST: WRITE 2 (0 MiB) READ 0 (0 MiB)
2
";

#[test]
fn real_mount_charges_each_caller_and_users_see_only_their_own() {
    if !can_mount() {
        return;
    }
    let munged = match Munged::start("accounting") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let tables = munged.section("cluster.key") + "admin_group = '5000'\n";
    let cluster =
        TestCluster::started(spec(vec![ServerSpec { tables, ..server(4, 256).with_shards(2) }]));
    let public = || fs::Permissions::from_mode(0o1777);
    fs::set_permissions(cluster.bfs(), public()).expect("chmod");
    let mount =
        TestMount::new(&cluster, &["-o", &format!("munge_socket={}", munged.socket().display())]);
    fs::create_dir(mount.directory.path().join("tmp")).expect("a directory");
    let run = |script: &str| {
        let mut shell = mount.shell(&format!("{PRELUDE}{script}"));
        shell.env("BBCTL", crate::support::bbctl()).env("BB_SERVERS", cluster.address());
        output_of(shell.env("BB_MUNGE_SOCKET", munged.socket()).env_remove("SLURM_JOB_ID"))
    };
    let replies: Vec<Value> = run(JOBS).lines().map(parsed).collect();
    let [third, first, second, denied, of_admin, of_root] =
        [0, 1, 2, 3, 4, 5].map(|at| &replies[at]["job_statistics"]);
    assert_eq!(third["bytes"], json!({ "read": 40_960, "written": 40_960 }));
    assert_eq!(operations(third, "create open close write"), "1 1 2 10");
    assert_eq!((&first["bytes"]["written"], &first["steps"][0]["uid"]), (&json!(8), &json!(4242)));
    assert_eq!(second["bytes"]["written"], 2 << 20);
    assert!(denied.is_null() && replies[3]["error"].is_object(), "{}", replies[3]);
    assert_eq!((&of_admin["bytes"], &of_root["bytes"]), (&first["bytes"], &first["bytes"]));
    assert_eq!(run(TRAFFIC), TRAFFIC_OUTPUT);
    // A link in place of the directory is refused.
    let elsewhere = mount.directory.path().join("link");
    symlink("tmp", &elsewhere).expect("a link");
    let script =
        r#"IME_TRAFFIC_DIR=$OUTSIDE/link/ "${monitor[@]}" -l n 2>&1 || ls -A "$OUTSIDE/tmp""#;
    let refused = run(script);
    assert!(refused.contains("cannot use") && refused.ends_with("\nime\n"), "{refused}");
}
