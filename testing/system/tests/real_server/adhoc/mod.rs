//! Ad hoc instances and the interface of Hercules, as an unprivileged user. The scripts beside this
//! file have the cases. `./x adhoc-test` covers ssh, Slurm and several hosts.

use std::fs;
use std::os::unix::fs::{chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{CallFilter, Kernel, tie_to_parent};
use tempfile::TempDir;

use crate::support::cluster::single;
use crate::support::mount::{bbfs, can_mount, output_of};
use crate::support::munged::munge_variable;
use crate::support::programs::{hercules_library, library, preload_library, translator_library};
use crate::support::{TestCluster, bbd, is_root, not_run};

/// fusermount3 needs a user with a name.
const UNPRIVILEGED: u32 = 65534;

/// An installation and a home directory. Another user may be unable to reach the build.
pub struct User {
    prefix: TempDir,
}

impl User {
    pub fn new() -> Self {
        // /tmp may be in memory, which `--directory` refuses.
        let prefix = TempDir::with_prefix_in("adhoc-", "/var/tmp").expect("a directory");
        let (user, bbctl) = (Self { prefix }, PathBuf::from(crate::support::bbctl()));
        let layout = r#"chmod 755 "$1"; mkdir "$1"/{bin,lib,home,src}
            cp tests/real_server/adhoc/*.sh ../../client-lib/hercules/{include,tests}/* "$1/src"
            cp ../../client-lib/c-api/{include/*,tests/*.h,tests/write.c} "$1/src""#;
        let mut shell = Command::new("bash");
        shell.args(["-ec", layout, "bash"]).arg(user.prefix.path());
        output_of(shell.current_dir(env!("CARGO_MANIFEST_DIR")));
        for (from, name) in [
            (bbctl.with_file_name("bbadm"), "bin/bbadm"),
            (bbctl, "bin/bbctl"),
            (bbd(), "bin/bbd"),
            (bbfs(), "bin/bbfs"),
            (library(), "lib/libbb_client.so.1"),
            (preload_library(), "lib/libbb_preload.so"),
            (translator_library(), "lib/libbb_paths.so"),
            (hercules_library(), "lib/libimss_shared.so.1"),
            (hercules_library().with_extension("a"), "lib/libimss_static.a"),
        ] {
            let to = user.path(name);
            fs::hard_link(&from, &to).or_else(|_| fs::copy(from, to).map(drop)).expect("a copy");
        }
        for name in ["imssfs", "imss-server", "mount.imss", "umount.imss"] {
            symlink("bbctl", user.path("bin").join(name)).expect("a link");
        }
        symlink("libimss_shared.so.1", user.path("lib/libimss_shared.so")).expect("a link");
        symlink("libbb_preload.so", user.path("lib/libimss_posix.so")).expect("a link");
        if is_root() {
            chown(user.path("home"), Some(UNPRIVILEGED), Some(UNPRIVILEGED)).expect("chown");
        }
        user
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.prefix.path().join(name)
    }

    pub fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("bash");
        shell.arg("-c").arg(format!("for file in ../src/*.sh; do source $file; done; {script}"));
        shell.env_clear().env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()));
        shell.envs(munge_variable());
        shell.env("HOME", self.path("home")).current_dir(self.path("home"));
        if is_root() {
            shell.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        }
        tie_to_parent(&mut shell);
        shell
    }

    fn run(&self, script: &str) {
        output_of(&mut self.shell(script));
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let _ = self.shell("clean_up").output();
    }
}

#[test]
fn real_attached_instance_ends_with_its_program() {
    User::new().run("attached; balanced_at_start; killed_owner");
}

#[test]
fn real_instance_runs_if_a_lock_query_misses_other_hosts() {
    let user = User::new();
    let shim = crate::lustre::compile_shim(&user.path("lib"));
    output_of(user.shell("on_new -- bbctl ls /; await nothing_is_left").env("LD_PRELOAD", shim));
}

#[test]
fn real_instance_follows_a_setting_that_requires_encryption() {
    let script = "BB_ENCRYPTION=required bbctl adhoc run --scratch --hosts localhost -- sh -ec \
                  'unset BB_ENCRYPTION; bbadm cluster status | grep \"^tls *required; .* 0 unencrypted\"
                   bbctl --json adhoc list | grep \"encrypted.:true\"'
                  BB_ENCRYPTION=off bbctl adhoc run --scratch --hosts localhost --encrypt -- bbctl ls /";
    output_of(&mut User::new().shell(script));
}

#[test]
fn real_instance_runs_on_linux_4_18_and_without_unshare() {
    let user = User::new();
    output_of(Kernel::Rhel8.filter().apply(&mut user.shell("backing")));
    let container = CallFilter::forbidding(libc::SYS_unshare, libc::EPERM);
    output_of(container.apply(&mut user.shell("rm -rf saved; backing")));
}

#[test]
fn real_full_instance_gives_enospc_within_its_memory() {
    User::new().run("full");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_instance_has_room_for_the_requested_files() {
    User::new().run("many_files");
}

#[test]
fn real_instance_discards_nothing_unasked() {
    User::new().run("existing_mount_point");
}

#[test]
fn real_instance_refuses_a_mount_point_that_cannot_keep_its_files() {
    if can_mount() {
        User::new().run("unusable_mount_points; mount_point_on_a_local_disk");
    }
}

#[test]
fn real_scratch_instance_refuses_a_sync_through_every_interface() {
    if can_mount() {
        User::new().run("refused_syncs");
    }
}

#[test]
fn real_instance_without_parity_saves_closed_files_at_once() {
    User::new().run("closed_files");
}

#[test]
fn real_every_ending_syncs_first() {
    User::new().run("endings");
}

#[test]
fn real_instance_stays_if_its_sync_fails() {
    User::new().run("failed_sync");
}

#[test]
fn real_instance_grows_and_shrinks_under_load() {
    User::new().run("resize");
}

#[test]
fn real_instance_with_parity_survives_a_server() {
    User::new().run("parity");
}

#[test]
fn real_failed_start_names_its_host_and_leaves_nothing() {
    User::new().run("bad_input; bad_host; through_mpirun");
}

#[test]
fn real_instance_serves_all_interfaces_beside_a_cluster() {
    if !can_mount() {
        return;
    }
    let (site, user) = (TestCluster::started(single(64)), User::new());
    let mut shell = user.shell("interfaces");
    shell.env("BB_SERVERS", site.addresses().join(",")).env("IM_CLIENT_BFS_PATH", site.bfs());
    output_of(&mut shell);
}

#[test]
fn real_slurm_hooks_stage_a_job_and_protect_its_consumer() {
    let (site, user) = (TestCluster::started(single(64)), User::new());
    let scripts = user.path("share/burstbay");
    fs::create_dir_all(&scripts).expect("a directory");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/slurm");
    output_of(Command::new("cp").args(["-r", source]).arg(scripts));
    output_of(Command::new("chmod").arg("1777").arg(site.bfs()));
    let mut shell = user.shell("admire_hooks");
    shell.env("BB_SERVERS", site.addresses().join(",")).env("IM_CLIENT_BFS_PATH", site.bfs());
    output_of(&mut shell);
}

#[test]
fn real_clients_fail_at_once_when_their_instance_has_ended() {
    if can_mount() {
        User::new().run("survivors");
    }
}

#[test]
fn real_instance_refuses_other_users() {
    if !is_root() {
        return not_run("a second user needs root");
    }
    let user = User::new();
    user.run("publish_address");
    output_of(user.shell("other_user").uid(4242).gid(4242));
}

#[test]
fn real_hercules_calls_have_their_effects() {
    User::new().run("hercules_calls");
}

#[test]
fn real_hercules_programs_and_variables_work() {
    let user = User::new();
    user.run("hercules_preload; hercules_server");
    if can_mount() {
        user.run("hercules_mount");
    }
}

#[test]
fn real_trial_cluster_needs_no_root() {
    User::new().run("trial_cluster");
}

#[test]
fn real_instance_outlives_all_processes_of_its_job() {
    User::new().run("late_writers; signalled_wrapper; nested_instances");
}

#[test]
fn real_status_of_a_job_tells_of_a_writer_that_was_cut_off() {
    User::new().run("cut_off_writer");
}

#[test]
fn real_ending_instance_completes_its_transfers() {
    User::new().run("declared_outputs");
}

#[test]
fn real_instance_on_its_backing_directory_shows_no_old_data() {
    User::new().run("mount_point_on_the_backing_directory");
}

#[test]
fn real_instance_frees_the_files_of_a_killed_program_but_not_of_a_stopped_one() {
    // A session without a connection ends after a minute.
    let seconds = if std::env::var_os("BB_TEST_LONG").is_some() { 80 } else { 1 };
    User::new().run(&format!("killed_and_stopped_programs {seconds}"));
}
