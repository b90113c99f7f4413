//! Transfers, hints and data operations, as an unprivileged user of a cluster with munge. The scripts
//! beside this file have the cases.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use bb_testkit::{S3Server, tie_to_parent};
use tempfile::TempDir;

use crate::support::cluster::{server, single, spec};
use crate::support::mount::output_of;
use crate::support::munged::Munged;
use crate::support::programs::{preload_library, translator_library};
use crate::support::{TestCluster, bbd, not_run};

const USER: u32 = 4242;

/// A cluster, and an installation that every user can reach.
struct Site {
    prefix: TempDir,
    cluster: TestCluster,
    munged: Munged,
    environment: Vec<(String, String)>,
}

impl Site {
    fn start(servers: usize, has_munge: bool) -> Option<Self> {
        let munged = Munged::start("transfers").map_err(|missing| not_run(&missing)).ok()?;
        let (tables, auth) = match has_munge {
            true => (munged.section("cluster.key"), "munge"),
            false => ("[auth]\nmethod = 'none'\n".to_owned(), "none"),
        };
        let mut spec = if servers == 1 { single(256) } else { spec(vec![server(1, 256); servers]) };
        spec.servers.iter_mut().for_each(|server| server.tables.clone_from(&tables));
        let mut spec = crate::metrics::with_metrics(spec);
        spec.client_environment
            .push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
        spec.client_environment.push(("BB_AUTH", auth));
        let cluster = TestCluster::started(spec);
        fs::set_permissions(cluster.bfs(), Permissions::from_mode(0o1777))
            .expect("the site is set up");
        // /tmp may be in memory, and then has no birth times.
        let prefix = TempDir::with_prefix_in("transfers-", "/var/tmp").expect("the site is set up");
        let layout = r#"chmod 755 "$1"; mkdir "$1"/{bin,lib,home,src,bfs}; mount --bind "$2" "$1/bfs"
            cp tests/real_server/{transfers/*,adhoc/common}.sh "$1/src""#;
        let mut shell = Command::new("bash");
        shell.args(["-ec", layout, "bash"]).arg(prefix.path()).arg(cluster.bfs());
        output_of(shell.current_dir(env!("CARGO_MANIFEST_DIR")));
        let bbctl = PathBuf::from(crate::support::bbctl());
        for (from, name) in [
            (bbctl, "bin/bbctl"),
            (bbd(), "bin/bbd"),
            (preload_library(), "lib/libbb_preload.so"),
            (translator_library(), "lib/libbb_paths.so"),
        ] {
            let to = prefix.path().join(name);
            fs::hard_link(&from, &to)
                .or_else(|_| fs::copy(from, to).map(drop))
                .expect("the site is set up");
        }
        chown(prefix.path().join("home"), Some(USER), Some(USER)).expect("the site is set up");
        let first = &cluster.servers[0];
        let environment = vec![
            ("BB_AUTH".to_owned(), auth.to_owned()),
            ("METRICS".to_owned(), first.metrics_address().expect("has a port").to_owned()),
            ("AUTHORIZATION".to_owned(), first.authorization().expect("has a token")),
        ];
        Some(Self { prefix, cluster, munged, environment })
    }

    fn shell(&self, script: &str) -> Command {
        let (mut shell, prefix) = (Command::new("bash"), self.prefix.path());
        shell.arg("-c").arg(format!("for file in ../src/*.sh; do source $file; done; {script}"));
        shell
            .env_clear()
            .env("PATH", format!("{0}/home/bin:{0}/bin:/usr/bin:/bin", prefix.display()));
        shell.env("HOME", prefix.join("home")).current_dir(prefix.join("home"));
        shell.env("BB_SERVERS", self.cluster.addresses().join(",")).env("BFS", prefix.join("bfs"));
        shell.env("BB_MUNGE_SOCKET", self.munged.socket()).envs(self.environment.clone());
        tie_to_parent(shell.uid(USER).gid(USER));
        shell
    }

    fn run(&self, script: &str) {
        println!("{}", output_of(&mut self.shell(script)));
    }

    fn run_as(&self, uid: u32, script: &str) {
        output_of(self.shell(script).uid(uid).gid(uid));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = self.shell("clean_up; movers | xargs -r kill -KILL").output();
        let _ = Command::new("umount").arg("--lazy").arg(self.prefix.path().join("bfs")).output();
    }
}

#[test]
fn real_transfers_keep_trees_between_all_tiers() {
    let Some(site) = Site::start(5, true) else { return };
    site.run("trees; in_place; ranges; single_files; obstacles; mistakes");
}

#[test]
fn real_transfers_keep_attributes_and_notice_changed_sources() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("extended_attributes; changing_source; removed_source");
}

#[test]
fn real_transfer_refuses_a_backing_directory_inside_a_local_source() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("backing_inside_the_source");
}

#[test]
fn real_transfers_reach_other_hosts_and_read_once() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("broadcast; between_hosts; missing_mover");
}

#[test]
fn real_transfer_queue_orders_limits_and_cancels() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("order; limits; dependencies; idle");
    site.run_as(USER + 1, "other_user");
    site.run_as(0, "administrator");
}

#[test]
fn real_transfer_resumes_after_its_mover_and_all_servers_were_killed() {
    let Some(mut site) = Site::start(5, true) else { return };
    site.run("interrupt");
    (0..5).for_each(|index| site.cluster.kill(index));
    (0..5).for_each(|index| site.cluster.spawn(index));
    site.run("resume");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_transfer_continues_while_each_server_fails() {
    let Some(mut site) = Site::start(5, true) else { return };
    site.run("start_slow");
    for index in 0..5 {
        site.cluster.kill(index);
        site.cluster.wait_until_failed_over(index, 60);
        site.run("advances");
        site.cluster.start(index);
        site.cluster.wait_until_full(120);
    }
    site.run("finish_slow");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_mover_keeps_no_state_for_finished_files() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("many_files");
}

#[test]
fn real_hints_keep_pin_and_remove_only_the_jobs_files() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("temporary; residency_hints");
}

#[test]
fn real_data_operations_run_as_their_owner_and_lose_nothing() {
    let Some(site) = Site::start(1, true) else { return };
    site.run("operations; failing_operations");
}

#[test]
fn real_mover_without_authentication_runs_only_signed_plans() {
    let Some(site) = Site::start(1, false) else { return };
    site.run("signed; instance_alone");
}

#[test]
fn real_transfers_use_s3() {
    let Some(mut site) = Site::start(1, true) else { return };
    let s3 = S3Server::start().unwrap();
    site.environment = s3.environment();
    site.environment.push(("BUCKET".to_owned(), s3.bucket().to_owned()));
    site.run("objects; resumed_upload; streamed_upload; resumed_download");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_transfer_to_s3_survives_its_mover_and_the_server() {
    let Some(mut site) = Site::start(1, true) else { return };
    let mut s3 = S3Server::start().unwrap();
    site.environment = s3.environment();
    site.environment.push(("BUCKET".to_owned(), s3.bucket().to_owned()));
    site.run("many_objects; interrupt_objects");
    s3.stop();
    site.run("bbctl ops wait --for 15 || true");
    s3.restart().unwrap();
    site.run("resume_objects; streamed_upload; unusable_downloads; cancelled_hole");
}
