//! The mount of a job, and jobs that end suddenly. The scripts beside this file have the cases.

/// With munge, the servers would accept only groups that their host's database gives the user.
fn run(commands: &str) {
    super::scripts::run("jobs", 1, &format!("prepare; {commands}"));
}

#[test]
fn real_job_gets_one_mount_that_ends_with_it() {
    run("job_mount /bb-of-test; alice job_mount own; alice inside_the_mount_point
        alice job_mount /bb-of-user; alice under_slurm");
}

#[test]
fn real_job_uses_only_its_mount() {
    run("alice only_the_mount; alice prefixed_paths --mount-point own; alice with_fakeroot");
}

#[test]
fn real_prefixed_paths_need_no_mount_point() {
    run(
        "private_temporary_directory; alice without_a_mount_point; mount_buffer; alice on_the_hosts_mount",
    );
}

#[test]
fn real_private_mount_covers_the_backing_path_and_its_descriptors() {
    run("add_nested_mount; alice backing_path; alice redirections");
}

#[test]
fn real_mount_outlives_other_jobs_and_the_main_thread() {
    run("beside_a_killed_job; alice after_the_main_thread; alice after_a_killed_bbfs");
}

#[test]
fn real_visible_mount_serves_only_its_running_job() {
    run("alice removed_mount_point; alice unusable_mount_points; beside_a_visible_mount");
}

#[test]
fn real_job_under_a_memory_limit_gets_a_mount_or_the_reason() {
    run("alice with_little_virtual_memory");
}

#[test]
fn real_job_without_a_mount_is_told_once() {
    run("set_fuse_mode 600; alice without_a_mount");
}

#[test]
fn real_instances_get_their_own_mounts() {
    run("alice instances");
}

#[test]
fn real_calls_that_bypass_the_library_see_its_writes() {
    run("alice bypass default; alice bypass write-back");
}

#[test]
fn real_aborted_job_keeps_its_logs() {
    if crate::native_api::mpi::has_mpi() {
        run("alice aborted_job");
    }
}

#[test]
#[ignore = "needs PyTorch and transformers: ./x test --only trainer"]
fn real_trainer_resumes_in_an_instance_after_a_kill() {
    let python = std::env::var("BB_TEST_TRAINER").expect("BB_TEST_TRAINER is set");
    run(&format!("mkdir python; mount --bind '{python}' python; alice training"));
}
