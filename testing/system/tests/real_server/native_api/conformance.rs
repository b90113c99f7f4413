//! Runs one C program for each area of behaviour that IME applications rely on.

use std::os::unix::fs::symlink;

use bb_testkit::ClusterSpec;

use crate::support::cluster::{server, single, spec};
use crate::support::programs::Programs;
use crate::support::{TestCluster, is_root, not_run};

fn one_server() -> (TestCluster, Programs) {
    let spec = single(512);
    let cluster = TestCluster::started(spec);
    let programs = Programs::new(&cluster, 60);
    (cluster, programs)
}

#[test]
fn real_every_function_works_under_both_prefixes() {
    let (_cluster, programs) = one_server();
    programs.run("functions", &[]);
}

#[test]
fn real_file_semantics_match_what_ime_programs_expect() {
    let (_cluster, programs) = one_server();
    let (directory, local) = programs.create_directory("behaviour");
    programs.run_in("behaviour", &[&directory, local.to_str().expect("UTF-8")]);
}

#[test]
fn real_all_path_forms_resolve_to_the_same_file() {
    let (_cluster, programs) = one_server();
    let (_, _) = programs.create_directory("dir");
    let (mount, link) = (programs.path("mount"), programs.path("link"));
    std::fs::create_dir(&mount).expect("a directory");
    symlink(&mount, &link).expect("a link");
    let text = |path: &std::path::Path| path.to_str().expect("UTF-8").to_owned();
    let mut command = programs.command("paths");
    command.args([&text(&programs.backing), "dir", &text(&mount), &text(&link)]);
    let output = command.env("BB_FUSE_MOUNT", &mount).output().expect("it starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_eq!(
        std::fs::read_dir(&mount).expect("there").count(),
        0,
        "nothing went past the library"
    );
}

#[test]
fn real_aio_callback_runs_once_per_request() {
    let (_cluster, programs) = one_server();
    programs.run("aio", &[]);
}

#[test]
fn real_writes_are_shortened_to_the_maximum_file_size() {
    let (_cluster, programs) = one_server();
    programs.run("size_limit", &[]);
}

#[test]
fn real_ring_completes_reads_writes_and_fsyncs() {
    let (_cluster, programs) = one_server();
    programs.run("ring", &[]);
}

#[test]
fn real_large_transfers_use_helpers_and_read_without_a_copy() {
    let (cluster, programs) = one_server();
    let (directory, _) = programs.create_directory("large");
    let copied_mib = |driver: &str, mode: &str| {
        let mut command = programs.command("large_transfers");
        command.args([&directory, mode]).env("BB_IO_DRIVER", driver).env("BB_HELPER_THREADS", "2");
        let output = command.env("IM_MONITOR_FILE", cluster.path("counters")).output().unwrap();
        assert!(output.status.success(), "{mode}: {output:?}");
        let counters = std::fs::read_to_string(cluster.path("counters")).unwrap();
        let copied = counters.lines().find_map(|line| line.strip_prefix("copied_bytes "));
        copied.unwrap().parse::<u64>().unwrap() >> 20
    };
    assert!(copied_mib("epoll", "write") >= 18);
    for driver in ["epoll", "io_uring"] {
        for mode in ["read", "ring", "protected"] {
            // On a busy machine, some blocks come from hedged reads, which copy.
            assert!((0..10).any(|_| copied_mib(driver, mode) <= 2), "{driver}, {mode}");
        }
    }
}

#[test]
fn real_library_works_in_forked_children() {
    let (_cluster, programs) = one_server();
    programs.run("forks", &["6"]);
}

#[test]
fn real_threads_share_the_library_while_some_finalize() {
    let (_cluster, programs) = one_server();
    programs.run("threads", &["12", "15"]);
}

#[test]
fn real_blocked_signal_stays_pending() {
    let (_cluster, programs) = one_server();
    programs.run("signals", &[]);
}

#[test]
fn real_file_size_limit_does_not_kill_a_reader() {
    let (_cluster, programs) = one_server();
    programs.run("limits", &[]);
}

#[test]
fn real_thread_cancellation_takes_effect_between_calls() {
    let (_cluster, programs) = one_server();
    programs.run("cancel", &["60"]);
}

#[test]
fn real_fork_is_safe_during_calls_of_other_threads() {
    let (_cluster, programs) = one_server();
    programs.run("storm", &["8", "40"]);
}

#[test]
fn real_init_and_finalize_can_be_repeated() {
    let (_cluster, programs) = one_server();
    programs.run("cycles", &["30"]);
}

#[test]
fn real_call_sequences_of_known_drivers_work() {
    let (_cluster, programs) = one_server();
    programs.run("drivers", &[]);
    programs.run("samples", &[]);
    let local = programs.backing.join("samples/newer");
    assert_eq!(std::fs::metadata(local).expect("synchronized").len(), 1_020);
}

#[test]
fn real_calls_use_the_credentials_of_their_thread() {
    if !is_root() {
        return not_run("only root can act as others");
    }
    let (_cluster, programs) = one_server();
    let (directory, local) = programs.create_directory("credentials");
    programs.run_in("credentials", &[&directory, local.to_str().expect("UTF-8")]);
}

/// Needs 5 GB of disk and of memory, and half a minute:
/// `cargo nextest run --run-ignored only huge`.
#[test]
#[ignore = "moves 10 GB"]
fn real_huge_calls_of_more_than_two_gib_are_not_cut() {
    let spec = ClusterSpec { geometry: "1+0".to_owned(), ..spec(vec![server(2, 6_144)]) };
    let cluster = TestCluster::started(spec);
    let programs = Programs::new(&cluster, 600);
    programs.run("huge", &["whole"]);
}
