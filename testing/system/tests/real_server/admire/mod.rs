//! The C library of ADMIRE, as an unprivileged user. The cases are in client-lib/admire/tests. With
//! `BB_TEST_VALGRIND=1` they run under valgrind, and fail on a leak.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use bb_testkit::{ClusterSpec, ServerSpec};

use crate::adhoc::User;
use crate::support::cluster::{server, single, spec};
use crate::support::mount::output_of;
use crate::support::munged::Munged;
use crate::support::programs::admire_library;
use crate::support::{TestCluster, not_run};

const LAYOUT: &str = r#"
    cp tests/real_server/admire/admire.sh "$1/src"
    cd ../../client-lib/admire
    cp -r include "$1/src"
    cp -r tests "$1/src/admire"
    cp install/libscord.ld "$1/lib/libscord.so"
    cp install/libscord.ld "$1/lib/libscord-user.so"
    cp "$2" "$1/lib/libbb_admire.so.1""#;

/// A site's cluster, and a user who has the library.
struct Site {
    cluster: TestCluster,
    /// Its directory also holds the cluster, so it is dropped later.
    user: User,
    environment: Vec<(&'static str, &'static str)>,
}

impl Site {
    fn new(spec: ClusterSpec) -> Self {
        let (user, mut layout) = (User::new(), Command::new("bash"));
        layout.args(["-ec", LAYOUT, "bash"]).arg(user.path("")).arg(admire_library());
        output_of(layout.current_dir(env!("CARGO_MANIFEST_DIR")));
        let environment = spec.client_environment.clone();
        let cluster = TestCluster::started(ClusterSpec { parent: user.path(""), ..spec });
        fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o755)).expect("chmod");
        fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o1777)).expect("chmod");
        Self { cluster, user, environment }
    }

    fn run(&self, script: &str) {
        let mut shell = self.user.shell(script);
        shell.env("BB_SERVERS", self.cluster.addresses().join(","));
        shell.env("IM_CLIENT_BFS_PATH", self.cluster.bfs()).envs(self.environment.clone());
        shell.env("BB_TEST_VALGRIND", std::env::var_os("BB_TEST_VALGRIND").unwrap_or_default());
        output_of(&mut shell);
    }
}

fn run(script: &str) {
    Site::new(single(64)).run(script);
}

#[test]
fn real_transfers_are_mapped_reordered_and_cancelled() {
    // The first case must find no mover.
    run("admire transfers queue mappings transfer_limits bad_input");
}

#[test]
fn real_library_suits_any_host_program() {
    run("admire_headers; admire_user; admire transfers host_program");
}

#[test]
fn real_hints_and_staging_act_at_the_end_of_a_job() {
    run("admire transfers hints; admire storage staging long_names file_systems");
}

#[test]
fn real_rules_statistics_and_operations_work_with_munge() {
    let munged = match Munged::start("admire") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let mut spec =
        spec(vec![ServerSpec { tables: munged.section("cluster.key"), ..server(4, 64) }]);
    spec.client_environment.push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
    let site = Site::new(spec);
    let mut bbadm = site.cluster.client_command("bbadm");
    output_of(bbadm.args(["qos", "set", "--job", "21", "--bandwidth", "50MiB"]));
    site.run("admire transfers statistics rules administrators_rule");
    site.run("admire operations in_situ in_transit failures");
}

#[test]
fn real_storage_is_deployed_staged_and_resized() {
    run("admire storage life_cycle resizing");
}

#[test]
fn real_existing_storage_is_flushed_and_left_running() {
    run("admire storage existing own_queue");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_storage_ends_at_its_walltime() {
    run("admire storage walltime");
}
