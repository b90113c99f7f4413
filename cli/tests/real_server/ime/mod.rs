//! IME's commands. See docs/ime-migration.md.

mod administration;
mod general;
mod job_scripts;
mod juelich;
mod mistakes;
mod residency;
mod server;
mod staging;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use bb_testkit::ClusterSpec;
use tempfile::TempDir;

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, public_directory};
use crate::support::{TestCluster, is_root, not_run};

const NAMES: &str =
    "cat ctl file-to-fid frag-stat lsfiles pin prestage release rm stage-in stage-out stat sync";
const WRAPPER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/ime/wrapper.sh");

/// Functions for the scripts. `alice` runs a command as another user, who may not be able to reach
/// the target directory. `counts` prints the dirty, clean and syncing bytes of a file.
const PRELUDE: &str = r#"
    alice() { setpriv --reuid 4242 --regid 4242 --clear-groups bash -c 'exec -a "$0" /proc/self/fd/9 "$@"' "$@" 9<"$BBCTL"; }
    counts() { ime-frag-stat "$@" | sed -nE 's/^ *(Dirty|Clean|Syncing): //p' | xargs; }
    pinned() { bbctl --json frag-stat "$1" | grep -o '"pinned":[a-z]*' | cut -d: -f2; }
"#;

/// A cluster with the commands on the `PATH`, and perhaps a mount. Scripts find the backing file
/// system in `$SCRATCH`, the mount in `$CSCRATCH`, and a directory for other files in `$OUTSIDE`.
/// Their output has these names in place of the paths.
struct Site {
    mount: Option<TestMount>,
    cluster: TestCluster,
    outside: TempDir,
}

impl Site {
    fn new(cluster: TestCluster, is_mounted: bool) -> Self {
        let outside = public_directory();
        for name in NAMES.split(' ') {
            let link = outside.path().join(format!("ime-{name}"));
            symlink(env!("CARGO_BIN_EXE_bbctl"), link).expect("a link");
        }
        for name in ["ime-stage-in.sh", "ime-stage-out.sh"] {
            fs::copy(WRAPPER, outside.path().join(name)).expect("a copy");
        }
        fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o755)).expect("chmod");
        Self { mount: is_mounted.then(|| TestMount::new(&cluster, &[])), cluster, outside }
    }

    fn places(&self) -> Vec<(&'static str, String)> {
        let mount = self.mount.iter().map(|mount| ("CSCRATCH", mount.path()));
        let all = mount.chain([("SCRATCH", self.cluster.bfs()), ("OUTSIDE", self.outside.path())]);
        all.map(|(name, path)| (name, path.display().to_string())).collect()
    }

    /// Runs a script, which stops at its first error. Returns its status, output and errors.
    fn run(&self, script: &str) -> (i32, String, String) {
        let (outside, programs) = (self.outside.path(), self.cluster.programs());
        let inherited = std::env::var("PATH").expect("PATH is set");
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &format!("{PRELUDE}{script}")]).current_dir(outside);
        bash.env("PATH", format!("{}:{}:{inherited}", outside.display(), programs.display()));
        bash.env("BBCTL", env!("CARGO_BIN_EXE_bbctl")).env("LC_ALL", "C").envs(self.places());
        bash.env("BB_SERVERS", self.cluster.addresses().join(","));
        let output = bash.env("IM_CLIENT_COMMAND_TIMEOUT", "60").output().expect("bash starts");
        let text = |bytes: &[u8]| {
            let named =
                |text: String, (name, path): &(_, String)| text.replace(path, &format!("${name}"));
            self.places().iter().fold(String::from_utf8_lossy(bytes).into_owned(), named)
        };
        (output.status.code().expect("an exit status"), text(&output.stdout), text(&output.stderr))
    }

    /// Asserts that a script succeeds and prints `expected`.
    #[track_caller]
    fn prints(&self, script: &str, expected: &str) {
        let (status, output, errors) = self.run(script);
        assert_eq!((status, output.as_str()), (0, expected), "{script}\n{errors}");
    }

    /// Repeats a script until it prints `expected`, for the result of a command that does not block.
    #[track_caller]
    fn soon_prints(&self, script: &str, expected: &str) {
        if bb_testkit::clock::wait(script, 60, || Ok(self.run(script).1 == expected)).is_err() {
            self.prints(script, expected);
        }
    }

    /// Asserts that a script exits with `status` and that its errors contain `message`. Returns its
    /// output.
    #[track_caller]
    fn fails(&self, script: &str, status: i32, message: &str) -> String {
        let (actual, output, errors) = self.run(script);
        assert!(actual == status && errors.contains(message), "{script}\n{actual}: {errors}");
        output
    }
}

#[test]
fn real_ime_ctl_follows_the_documents_through_a_mount() {
    if !can_mount() {
        return;
    }
    let site = Site::new(TestCluster::balanced(3, "2+1", None), true);
    juelich::follow_the_page(&site);
    residency::through_the_mount(&site);
    residency::links_and_wildcards_in_the_mount(&site);
    mistakes::of_ime_ctl(&site);
    mistakes::in_the_ioctl(&site);
    staging::links_into_the_mount(&site);
    job_scripts::follow_the_page(&site);
    administration::stale_files(&site);
    administration::unmap(&site);
    administration::log_levels(&site);
}

#[test]
fn ime_commands_follow_the_guide_without_a_mount() {
    let site =
        Site::new(TestCluster::started(ClusterSpec { partitions: Some(2), ..single(256) }), false);
    residency::without_a_mount(&site);
    general::common_options(&site);
    general::cat_and_fid(&site);
    general::stat(&site);
    general::lsfiles(&site);
    general::rm(&site);
    mistakes::without_a_mount(&site);
    if is_root() {
        general::lsfiles_checks_rights(&site);
    } else {
        not_run("acting as another user needs root");
    }
}

#[test]
fn staging_scripts_follow_their_policy_without_a_mount() {
    let site =
        Site::new(TestCluster::started(ClusterSpec { partitions: Some(2), ..single(256) }), false);
    staging::keywords_and_options(&site);
    staging::names_are_literal(&site);
    staging::mistakes_prevent_everything(&site);
    staging::purge_keeps_data_whose_sync_failed(&site);
    staging::discard_spares_what_other_keywords_reach(&site);
    if is_root() {
        staging::rights_are_the_callers(&site);
    } else {
        not_run("acting as another user needs root");
    }
}
