//! Runs the whole benchmark program in its smallest form. The figures are meaningless, and no test
//! depends on timing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Once;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// Returns the directory of the programs under test. It builds them first under a plain cargo run;
/// `./x test` has built them already.
fn programs() -> PathBuf {
    static BUILT: Once = Once::new();
    BUILT.call_once(|| {
        let built = std::env::var_os("BB_TEST_BUILT").is_some();
        let Some(cargo) = std::env::var_os("CARGO").filter(|_| !built) else { return };
        let packages = ["server", "cli", "capi", "fuse", "preload", "trace"]
            .map(|name| format!("--package=bb-{name}"));
        let mut build = Command::new(cargo);
        build.args(["build", "--quiet", "--locked"]).args(packages);
        let status = build.status().expect("cargo starts");
        assert!(status.success(), "the programs under test build");
    });
    let folder = Path::new(env!("CARGO_BIN_EXE_bench")).parent().expect("a folder");
    folder.to_path_buf()
}

/// Returns whether this machine can mount. In CI it must.
fn can_mount() -> bool {
    let can = rustix::process::geteuid().is_root() && Path::new("/dev/fuse").exists();
    if !can {
        bb_testkit::not_run("a mount needs root and /dev/fuse");
    }
    can
}

/// A temporary directory for one test.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        Self(TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory"))
    }

    fn bench(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
        let programs = programs();
        command.arg("--smoke").arg("--reserve=0").arg("--directory").arg(self.0.path());
        command
            .arg("--library")
            .arg(programs.join("libbb_capi.so"))
            .arg("--programs")
            .arg(programs);
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Lists the working directories that the benchmark left behind.
    fn leftovers(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.path()).expect("a directory").flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("burstbay-bench")).collect()
    }
}

/// Finds the sample of a benchmark on a system.
fn sample_of<'a>(report: &'a Value, benchmark: &str, system: &str) -> &'a Value {
    let samples = report["samples"].as_array().expect("samples");
    let found = samples.iter().find(|s| s["row"] == benchmark && s["system"] == system);
    found.unwrap_or_else(|| panic!("no {benchmark} of {system}"))
}

/// Runs all benchmarks, checks the samples of `burstbay-2+1`, and returns the report.
fn run_every_benchmark(arguments: &[&str]) -> Value {
    let scratch = Scratch::new();
    let (file, plot) = (scratch.0.path().join("bench.json"), scratch.0.path().join("bench.svg"));
    let mut command = scratch.bench(arguments);
    command.arg("--json");
    let output = command.arg(&file).arg("--svg").arg(&plot).output().expect("bench starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}\n{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let text = fs::read_to_string(&file).expect("a file");
    let report: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(report["version"], 1);
    let of = |benchmark: &str, system: &str| sample_of(&report, benchmark, system);
    for summary in report["summary"].as_array().expect("summaries") {
        assert!(summary["rate"]["median"].as_f64().is_some_and(|rate| rate > 0.0), "{summary}");
    }
    // The kernel counted the servers' writes, and the cluster reports the geometry.
    let sample = of("seq-write", "burstbay-2+1");
    let servers = sample["servers"].as_array().expect("servers");
    let written: u64 = servers.iter().map(|s| s["write_bytes"].as_u64().unwrap_or(0)).sum();
    let bytes = sample["bytes"].as_u64().expect("bytes");
    assert_eq!((servers.len(), bytes), (4, 8 << 20));
    assert!(written >= bytes * 3 / 2, "{written}");
    assert_eq!((&sample["placed"]["data"], &sample["placed"]["parity"]), (&2.into(), &1.into()));
    // The servers' device and log counters match the kernel's counts for their processes.
    let stores = sample["stores"].as_array().expect("stores");
    assert_eq!(stores.len(), 4 * 3, "two devices and a log each");
    let counted: u64 = stores.iter().map(|s| s["write_bytes"].as_u64().unwrap_or(0)).sum();
    assert!(counted.abs_diff(written) <= written / 10 + (1 << 20), "{counted} {written}");
    assert!(stores.iter().all(|store| store["flushes"].as_u64().is_some()));
    assert!(of("small-create", "burstbay-2+1")["bfs"]["calls"].as_i64() > Some(0));
    // Read-through does not read from the devices.
    for benchmark in ["read-through", "read-through-small"] {
        let stores = of(benchmark, "burstbay-2+1")["stores"].as_array().expect("stores");
        assert!(stores.iter().all(|store| store["read_bytes"] == 0), "{benchmark}: {stores:?}");
    }
    assert!(fs::read_to_string(&plot).is_ok_and(|text| text.contains("burstbay-2+1")));
    report
}

#[test]
fn real_hundreds_of_sessions_connect_at_once() {
    let mut sessions = Command::new(env!("CARGO_BIN_EXE_sessions"));
    sessions.args(["--sessions=500", "--json", "--directory", env!("CARGO_TARGET_TMPDIR")]);
    let output = sessions.arg("--programs").arg(programs()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["connections"] == 500 && report["sessions"] == 500, "{report}");
    // The heap may grow by several huge pages at once.
    assert!(report["bytes_per_connection"].as_u64().unwrap() < 32 << 10, "{report}");
}

#[test]
fn real_every_benchmark_runs_and_reports_its_work() {
    run_every_benchmark(&["--systems=direct,burstbay-2+1"]);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_every_benchmark_runs_on_every_kind_of_system() {
    let report = run_every_benchmark(&[]);
    let of = |benchmark: &str, system: &str| sample_of(&report, benchmark, system);
    let samples = report["samples"].as_array().expect("samples");
    let benchmarks: std::collections::BTreeSet<&str> =
        samples.iter().filter_map(|sample| sample["row"].as_str()).collect();
    assert_eq!(benchmarks.len(), 28, "{benchmarks:?}");
    // A client's peak memory does not include its parent's.
    for system in ["direct", "floor-2+1"] {
        let peak = of("fsync-1", system)["clients"]["peak_kib"][0].as_u64().expect("KiB");
        assert!((256..12 << 10).contains(&peak), "{system}: {peak} KiB");
    }
    // Writes with a slow server, under both placement modes.
    for benchmark in ["seq-write", "seq-write-fixed"] {
        assert!(
            of(benchmark, "slow-2+1")["rate"].as_f64().is_some_and(|rate| rate > 0.0),
            "{benchmark}"
        );
    }
    assert!(of("seq-read", "floor-2+1")["bytes"] == 8 << 20);
    // The reference also writes two copies of small operations to disk.
    let small = ["small-create", "small-create-spread"].map(|benchmark| (benchmark, 4 * 16));
    for (benchmark, operations) in small.into_iter().chain([("fsync-1", 1), ("fsync-64", 64)]) {
        let sample = of(benchmark, "floor-2+1");
        let servers = sample["servers"].as_array().expect("servers");
        let written: u64 = servers.iter().map(|s| s["write_bytes"].as_u64().unwrap_or(0)).sum();
        assert!(sample["operations"].as_u64() >= Some(operations), "{sample}");
        assert!(sample["bytes"].as_u64().is_some_and(|bytes| written >= 2 * bytes), "{sample}");
        assert!(sample["latency_us"]["p50"].as_f64().is_some(), "{sample}");
    }
    assert!(of("fsync-64", "direct")["latency_us"]["p99.9"].as_f64().is_some());
    // The mount's process counts beside the servers.
    if can_mount() {
        let processes = of("shared-write", "mount-2+1")["servers"].as_array().expect("servers");
        let mount = processes.iter().find(|process| process["process"] == "bbfs").expect("bbfs");
        assert!(mount["cpu_seconds"].as_f64() > Some(0.0), "{mount}");
    }
    assert_eq!(report["goals"].as_array().map(Vec::len), Some(67));
}

#[test]
fn real_against_reports_ratios_to_another_build() {
    let scratch = Scratch::new();
    let mut command = scratch.bench(&["--systems=burstbay-2+1", "--only=fsync-1", "--against"]);
    let output = command.arg(programs()).output().expect("bench starts");
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    );
    assert!(output.status.success(), "{stderr}\n{stdout}");
    let mut lines =
        stdout.lines().skip_while(|line| !line.starts_with("burstbay-2+1 to other-2+1"));
    let ratios = lines.nth(1).expect("a line for the benchmark");
    // There are three ratios (rate, client CPU, server CPU), each with a range.
    assert!(
        ratios.trim_start().starts_with("fsync-1 ") && ratios.matches("..").count() == 3,
        "{stdout}"
    );
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
}

fn wait_for(child: &mut Child) -> std::process::ExitStatus {
    child.wait().expect("a child")
}

/// Counts the processes whose command line names the directory.
fn servers_in(directory: &Path) -> usize {
    let wanted = directory.display().to_string();
    let processes = fs::read_dir("/proc").expect("/proc").flatten();
    let line = |entry: fs::DirEntry| fs::read(entry.path().join("cmdline")).unwrap_or_default();
    processes.map(line).filter(|line| String::from_utf8_lossy(line).contains(&wanted)).count()
}

#[test]
fn real_interrupted_run_leaves_no_process_or_file() {
    use std::io::{BufRead, BufReader};
    let scratch = Scratch::new();
    let mut command = scratch.bench(&["--rounds=1000000", "--only=seq-write"]);
    command.arg("--systems=floor-2+1,ext4,burstbay-2+1,mount-2+1");
    let mut child =
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("bench starts");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let measured = |line: &String| line.contains("seq-write") && line.contains("burstbay-2+1");
    let line = lines.by_ref().map_while(Result::ok).find(measured);
    assert!(line.is_some(), "bench reports a measurement");
    assert!(servers_in(scratch.0.path()) >= 4);
    kill_process(Pid::from_child(&child), Signal::INT).expect("the child is running");
    let rest: Vec<String> = lines.map_while(Result::ok).collect();
    assert_eq!(wait_for(&mut child).code(), Some(1), "{rest:?}");
    assert!(rest.iter().any(|line| line.contains("interrupted")), "{rest:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    assert_eq!(servers_in(scratch.0.path()), 0);
}

#[test]
fn real_rebuild_benchmark_counts_the_device_traffic() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("rebuild.json");
    let output = scratch.bench(&["--rebuild", "--json"]).arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    // With a dozen blocks, one retry on a busy machine exceeds the goal's 5 %.
    for (name, expected) in [("blocks_read", 2.0), ("blocks_written", 1.0)] {
        let ratio = report["goals"][name]["ratio"].as_f64().expect(name);
        assert!((0.5..=1.5).contains(&(ratio / expected)), "{report:#}");
    }
}

#[test]
fn real_listing_and_walk_count_requests_and_memory() {
    if !can_mount() {
        return;
    }
    let scratch = Scratch::new();
    let file = scratch.0.path().join("files.json");
    let mut command = scratch.bench(&["--listing=500", "--walk=2000", "--json"]);
    let output = command.arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    assert!(report["listing"]["requests"].as_u64() > Some(0), "{report:#}");
    let [tenth, whole] = [0, 1].map(|stage| &report["walk"]["stages"][stage]);
    assert!(tenth["files"] == 200 && whole["files"] == 2000, "{report:#}");
    assert!(report["walk"]["ratio"].as_f64() >= Some(1.0), "{report:#}");
}

/// Runs a separate benchmark such as `--metadata`, and returns the report.
fn metadata_report(arguments: &[&str]) -> Value {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("metadata.json");
    let output = scratch.bench(arguments).arg("--json").arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON")
}

#[test]
fn real_metadata_benchmark_runs_without_its_peers() {
    if !can_mount() {
        return;
    }
    let no_peers = Scratch::new();
    let peers = format!("--peers={}", no_peers.0.path().display());
    let plot = no_peers.0.path().join("metadata.svg");
    let svg = format!("--svg={}", plot.display());
    let report =
        metadata_report(&["--metadata", "--systems=burstbay-2+1,mount-2+1,moosefs", &peers, &svg]);
    let plot = fs::read_to_string(plot).expect("a plot");
    let samples = report["samples"].as_array().expect("samples");
    assert_eq!(plot.matches("<rect").count(), samples.len(), "{plot}");
    for benchmark in [
        "create",
        "stat",
        "remove",
        "untar",
        "import-again",
        "tree-first",
        "rm-r",
        "remove-shared",
        "epoch-again",
    ] {
        assert!(sample_of(&report, benchmark, "mount-2+1")["rate"].as_f64() > Some(0.0));
    }
    assert!(report["goals"][0]["median"].as_f64() > Some(0.0), "{report:#}");
    assert_eq!(report["goals"][9]["verdict"], "not measured");
    assert!(report["notes"].to_string().contains("moosefs is missing: mfsmaster"), "{report:#}");
}

#[test]
fn real_job_benchmark_measures_and_plots_every_row() {
    if !can_mount() {
        return;
    }
    let scratch = Scratch::new();
    let plot = scratch.0.path().join("job.svg");
    let svg = format!("--svg={}", plot.display());
    // The disk stands in for the peers, which would have to be downloaded.
    let report = metadata_report(&["--job", "--systems=ext4", &svg]);
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 11, "{report:#}");
    for row in rows {
        assert!(row["direct"]["median"].as_f64() > Some(0.0), "{row}");
        assert!(row["mount"]["median"].as_f64() > Some(0.0), "{row}");
    }
    assert!(rows[0]["preload"]["median"].as_f64() > Some(0.0), "{report:#}");
    let plot = fs::read_to_string(plot).expect("a plot");
    let verdicts = plot.matches("class=\"verdict").count();
    assert_eq!(verdicts, rows.len(), "{plot}");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_calls_of_two_builds_are_counted() {
    if !can_mount() {
        return;
    }
    let against = format!("--against={}", programs().display());
    let report = metadata_report(&["--calls", "--systems=mount-2+1", &against]);
    for counter in ["bfs_calls", "log_flushes"] {
        assert!(report["counts"]["mount-2+1"]["untar"][counter].as_f64() > Some(0.0), "{report:#}");
    }
    assert!(report["goals"][0]["median"].as_f64() > Some(0.0), "{report:#}");
}

#[test]
fn real_engine_benchmark_measures_all_goals() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("engine.json");
    let output = scratch.bench(&["--engine", "--json"]).arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    assert!(report["random"]["request_bytes"].as_u64() >= Some(1 << 20), "{report:#}");
    assert!(report["full"]["write_rate"].as_f64() > Some(0.0), "{report:#}");
    assert!(report["choice"][1]["synced"].as_u64() >= Some(16), "{report:#}");
}

#[test]
fn real_encryption_benchmark_compares_both_interfaces() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("encryption.json");
    let output =
        scratch.bench(&["--encryption", "--json"]).arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    let goals = report["goals"].as_array().expect("goals").iter();
    let is_own = |goal: &&Value| goal["number"].as_str().is_some_and(|it| it.starts_with("19"));
    let is_measured = |goal: &&Value| goal["verdict"] != "not measured";
    // A smoke run can end within one tick of the CPU clock, so only the eight rates are certain.
    assert!(goals.filter(is_own).filter(is_measured).count() >= 8, "{report:#}");
}

#[test]
#[ignore = "starts forty MPI jobs: ./x test --long"]
fn real_long_mpi_benchmark_measures_each_consistency() {
    let report = metadata_report(&["--mpi", "--clients=2"]);
    for name in ["random two-mounts auto", "collective preload auto", "read preload strict"] {
        assert!(report["figures"][name][0].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
#[ignore = "needs PyTorch, the wheel and Ceph: ./x test --only wheel"]
fn real_wheel_benchmark_measures_all_goals() {
    let [python, peers] = ["BB_TEST_PYTHON", "BB_TEST_PEERS"]
        .map(|name| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set")));
    let report = metadata_report(&[
        "--python",
        "--systems=cephfs-2+1",
        &format!("--interpreter={python}"),
        &format!("--peers={peers}"),
    ]);
    for name in ["write python", "read c", "save python", "save mount"] {
        assert!(report["figures"][name][0].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
fn real_adhoc_benchmark_measures_all_goals() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("adhoc.json");
    let output = scratch.bench(&["--adhoc", "--json"]).arg(&file).output().expect("bench starts");
    if String::from_utf8_lossy(&output.stderr).contains("/dev/shm does not support O_DIRECT") {
        return bb_testkit::not_run("the reference on tmpfs needs Linux 6.6");
    }
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    for name in ["empty_mib", "seq-write reference", "shared-read instance", "shared-read tmpfs"] {
        assert!(report["figures"][name][0].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
fn real_qos_benchmark_measures_latency_shares_and_limits() {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        return bb_testkit::not_run("needs root and /dev/fuse");
    }
    let scratch = Scratch::new();
    let file = scratch.0.path().join("qos.json");
    let output = scratch.bench(&["--qos", "--json"]).arg(&file).output().expect("bench starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    for name in ["this fast p99_ms", "this fast share", "operations"] {
        assert!(report["figures"][name][0].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
fn real_transfer_benchmark_measures_rates_and_memory() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("transfers.json");
    let output = scratch.bench(&["--transfers", "--json"]).arg(&file).output().expect("starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    for name in ["transfer in", "transfer out", "MiB, many"] {
        assert!(report["figures"][name][0].as_f64() > Some(0.0), "{report:#}");
    }
}

#[test]
fn real_trace_benchmark_measures_all_goals() {
    let scratch = Scratch::new();
    let file = scratch.0.path().join("trace.json");
    let output = scratch.bench(&["--trace", "--json"]).arg(&file).output().expect("starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(scratch.leftovers(), Vec::<String>::new());
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    for name in ["bytes per event, sequential calls", "bytes per event, random calls"] {
        assert!(report["figures"][name][0].as_f64().is_some_and(|it| it < 16.0), "{report:#}");
    }
}

#[test]
fn real_existing_cluster_is_measured_and_keeps_its_own_files() {
    let scratch = Scratch::new();
    let server = bb_testkit::ServerSpec::on_files(128 << 20, 3, 128 << 20).with_shards(2);
    let mut spec = bb_testkit::ClusterSpec::new(&programs(), scratch.0.path(), vec![server]);
    (spec.partitions, spec.format_arguments) = (Some(8), vec!["--sparse".to_owned()]);
    let mut cluster = bb_testkit::LocalCluster::create(spec).expect("created");
    cluster.bootstrap().expect("it starts");
    let (directory, file) =
        (cluster.bfs().join("a user's files"), scratch.0.path().join("out.json"));
    fs::create_dir(&directory)
        .and_then(|()| fs::write(directory.join("stream.0.0"), "mine"))
        .expect("written");
    let run = |directory: &Path| {
        let mut command = scratch.bench(&["--only=seq-read,small-read,sync", "--cluster"]);
        command.arg(directory).arg("--json").arg(&file).env("BB_SERVERS", &cluster.addresses()[0]);
        command.output().expect("bench starts")
    };
    let output = run(&directory);
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    let samples = report["samples"].as_array().expect("samples");
    assert!(samples.len() == 6 && samples.iter().all(|s| s["system"] == "existing"), "{report:#}");
    assert!(samples.iter().any(|s| s["row"] == "seq-read" && s["bytes"] == 8 << 20), "{report:#}");
    assert_eq!(fs::read_dir(&directory).expect("listed").count(), 1);
    assert_eq!(fs::read(directory.join("stream.0.0")).expect("kept"), b"mine");
    let refused = run(&directory.join("missing"));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("No such file"), "{refused:?}");
    cluster.check_logs().expect("no server logs an error");
}

#[test]
fn real_write_back_benchmark_measures_its_goals() {
    if can_mount() {
        let report = metadata_report(&["--write-back"]);
        assert_eq!(report["goals"].as_array().map(Vec::len), Some(3), "{report:#}");
        assert!(report["rates"][1][0].as_f64() > Some(0.0), "{report:#}");
    }
}
