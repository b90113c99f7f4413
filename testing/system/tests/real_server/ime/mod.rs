//! IME's commands. See docs/users/ime-migration.md.

mod administration;
mod general;
mod job_scripts;
mod juelich;
mod mistakes;
mod mounts;
mod residency;
mod server;
mod staging;
mod trees;
mod users;
mod write_back;

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::{chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use bb_testkit::{ClusterSpec, ServerSpec};
use tempfile::TempDir;

use crate::support::cluster::{server, single, spec};
use crate::support::mount::{TestMount, can_mount, public_directory};
use crate::support::munged::Munged;
use crate::support::{TestCluster, is_root, not_run};

/// The user and group of the scripts. Like Alice, this user is in no database.
const USER: u32 = 4241;
const ALICE: u32 = 4242;
const ROOT: u32 = 0;

const NAMES: &str =
    "cat ctl file-to-fid frag-stat lsfiles pin prestage release rm stage-in stage-out stat sync";
const WRAPPER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/ime/wrapper.sh");

/// Functions for the scripts. `counts` prints the dirty, clean and syncing bytes of a file.
const PRELUDE: &str = r#"
    counts() { ime-frag-stat "$@" | sed -nE 's/^ *(Dirty|Clean|Syncing): //p' | xargs; }
    pinned() { bbctl --json frag-stat "$1" | grep -o '"pinned":[a-z]*' | cut -d: -f2; }
"#;

/// A cluster with the commands on the `PATH`, and perhaps a mount. Scripts find the backing file
/// system in `$SCRATCH`, the mount in `$CSCRATCH`, and a directory for other files in `$OUTSIDE`.
/// Their output has these names in place of the paths.
///
/// The cluster uses munge, the mount is root's, and scripts run as [`USER`]. That user may be unable
/// to reach the target directory, so the programs and the backing file system are elsewhere.
struct Site {
    mount: Option<TestMount>,
    cluster: TestCluster,
    outside: TempDir,
    _scratch: TempDir,
    munged: Option<Munged>,
    user: Cell<u32>,
}

impl Site {
    fn new(mut spec: ClusterSpec, is_mounted: bool) -> Self {
        let (outside, scratch) = (public_directory(), public_directory());
        let munged = Munged::start("ime").inspect_err(|missing| not_run(missing)).ok();
        if let Some(munged) = &munged {
            spec.servers
                .iter_mut()
                .for_each(|server| server.tables += &munged.section("cluster.key"));
            spec.client_environment
                .push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
        }
        for directory in [&outside, &scratch].into_iter().filter(|_| is_root()) {
            chown(directory, Some(USER), Some(USER)).expect("chown");
        }
        for name in NAMES.split(' ') {
            symlink("bbctl", outside.path().join(format!("ime-{name}"))).expect("a link");
        }
        for name in ["ime-stage-in.sh", "ime-stage-out.sh"] {
            fs::copy(WRAPPER, outside.path().join(name)).expect("a copy");
        }
        let cluster =
            TestCluster::started(ClusterSpec { bfs: Some(scratch.path().into()), ..spec });
        if cluster.servers.len() > 1 {
            cluster.wait_until_balanced(120).expect("the cluster forms");
        }
        let mount = is_mounted.then(|| TestMount::new(&cluster, &[]));
        let site =
            Self { mount, cluster, outside, _scratch: scratch, munged, user: Cell::new(USER) };
        site.install(crate::support::bbctl().as_ref());
        site.install(crate::support::bbadm().as_ref());
        site
    }

    /// Puts a program or library into `$OUTSIDE`.
    fn install(&self, file: &Path) {
        let to = self.outside.path().join(file.file_name().expect("a name"));
        fs::hard_link(file, &to).or_else(|_| fs::copy(file, &to).map(drop)).expect("a copy");
    }

    /// Runs the scripts of `steps` as another user.
    fn as_user<T>(&self, user: u32, steps: impl FnOnce() -> T) {
        let before = self.user.replace(user);
        steps();
        self.user.set(before);
    }

    fn places(&self) -> Vec<(&'static str, String)> {
        let mount = self.mount.iter().map(|mount| ("CSCRATCH", mount.path()));
        let all = mount.chain([("SCRATCH", self.cluster.bfs()), ("OUTSIDE", self.outside.path())]);
        all.map(|(name, path)| (name, path.display().to_string())).collect()
    }

    /// Runs a script, which stops at its first error. Returns its status, output and errors.
    fn run(&self, script: &str) -> (i32, String, String) {
        let outside = self.outside.path();
        let inherited = std::env::var("PATH").expect("PATH is set");
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &format!("{PRELUDE}{script}")]).current_dir(outside);
        bash.env("PATH", format!("{}:{inherited}", outside.display()));
        if is_root() {
            bash.uid(self.user.get()).gid(self.user.get());
        }
        bash.envs(self.munged.iter().map(|munged| ("BB_MUNGE_SOCKET", munged.socket())));
        bash.env("HOME", outside).env("LC_ALL", "C").envs(self.places());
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
    let site =
        Site::new(spec([1, 3, 2].map(|shards| server(2, 512).with_shards(shards)).into()), true);
    juelich::follow_the_page(&site);
    residency::through_the_mount(&site);
    residency::links_and_wildcards_in_the_mount(&site);
    mistakes::of_ime_ctl(&site);
    mistakes::in_the_ioctl(&site);
    staging::links_into_the_mount(&site);
    job_scripts::follow_the_page(&site);
    site.as_user(ROOT, || {
        administration::stale_files(&site);
        administration::unmap(&site);
        administration::log_levels(&site);
    });
}

#[test]
fn real_ime_commands_work_wherever_the_mount_does() {
    if !can_mount() {
        return;
    }
    let in_slice = ServerSpec { slice: Some("fast".to_owned()), ..server(2, 256) };
    let mut site = Site::new(ClusterSpec { partitions: Some(4), ..spec(vec![in_slice; 3]) }, true);
    if site.munged.is_some() {
        users::operations_belong_to_their_caller(&site);
        users::missing_groups_are_named(&site);
        users::rootless_container(&site);
    }
    mounts::slices(&site);
    mounts::links_under_either_mount_point(&site);
    mounts::messages_keep_the_users_spelling(&site);
    mounts::bind_mounts(&site);
    mounts::deep_trees(&site);
    mounts::first_server_is_down(&mut site);
}

#[test]
fn ime_commands_follow_the_guide_without_a_mount() {
    let site = Site::new(ClusterSpec { partitions: Some(2), ..single(256) }, false);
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
fn real_commands_and_policies_start_and_end_trees() {
    let site = Site::new(ClusterSpec { partitions: Some(2), ..single(256) }, false);
    trees::commands(&site);
    trees::staging(&site);
    if is_root() {
        trees::rights(&site);
    } else {
        not_run("acting as another user needs root");
    }
}

#[test]
fn staging_scripts_follow_their_policy_without_a_mount() {
    let site = Site::new(ClusterSpec { partitions: Some(2), ..single(256) }, false);
    staging::keywords_and_options(&site);
    staging::names_are_literal(&site);
    staging::mistakes_prevent_everything(&site);
    staging::remarks_and_misspelt_keywords_discard_nothing(&site);
    staging::purge_keeps_data_whose_sync_failed(&site);
    staging::discard_spares_what_other_keywords_reach(&site);
    if is_root() {
        staging::rights_are_the_callers(&site);
    } else {
        not_run("acting as another user needs root");
    }
}
