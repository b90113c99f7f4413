//! Everyday tools between the mount and the backing file system, and the layout with one path. The
//! scripts beside this file have the cases.

use std::process::Command;

use crate::support::mount::{bbfs, can_mount, output_of};
use crate::support::random;

/// The cases choose for themselves whether the library has a mount.
fn run(servers: usize, commands: &str) {
    super::scripts::run("two_paths", servers, &format!("export BB_AUTO_MOUNT=0; {commands}"));
}

#[test]
fn real_copies_of_a_file_onto_itself_are_refused() {
    run(1, "mount_buffer; each_way refused_copies; grep -q 'bbctl prestage' mount.log");
}

#[test]
fn real_check_for_a_self_copy_delays_no_other_call() {
    run(1, "hung_backing_mount");
}

#[test]
fn real_owner_recovers_the_data_that_a_mistake_has_taken() {
    run(1, "mount_buffer; each_way tar_pipe; alice direct_mistakes; other_users");
}

#[test]
fn real_tree_can_be_archived_and_removed_by_several_tasks() {
    run(1, "mount_buffer; alice archived_tree; each_way concurrent_removal");
}

#[test]
fn real_one_path_serves_a_node_across_a_restart_of_the_mount() {
    run(1, "whole_node");
}

#[test]
fn real_one_path_serves_a_job_of_an_ordinary_user() {
    run(1, "one_job");
}

#[test]
fn real_one_path_is_refused_where_a_server_would_see_it() {
    if !can_mount() {
        return;
    }
    let cluster = super::one_server();
    bbfs();
    let output = cluster.client_command("bbfs").arg(cluster.bfs()).output().expect("bbfs starts");
    if output.status.success() {
        output_of(Command::new("umount").arg(cluster.bfs()));
    }
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("would see the mount"), "{output:?}");
}

fn differential(servers: usize, steps: u32) {
    let seed = random().u32(..);
    // A tool reads a backing file and then replaces it. A sync in between would change the outcome.
    let prepare = "bbadm cluster set sync-age never; mount_buffer";
    run(servers, &format!("{prepare}; alice python3 $SITE/src/differential.py {seed} {steps}"));
}

#[test]
fn real_tools_between_both_paths_lose_no_data() {
    differential(1, 60);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_tools_between_both_paths_lose_no_data() {
    differential(5, 1_000);
}
