//! Shutdowns, starts and health checks while something around the servers is wrong.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use bb_testkit::clock::wait;
use rustix::mount::{MountFlags, mount, mount_remount};

use super::full::Tmpfs;
use super::salvage::{bbadm, wait_for_log};
use crate::support::cluster::{server, single, spec};
use crate::support::{TestCluster, bytes, is_root, not_run, read, write};

#[test]
fn real_exhausted_bfs_is_unhealthy_and_delays_a_start_until_it_has_room() {
    let mut cluster = TestCluster::unformatted(single(64));
    let bfs = cluster.bfs().to_owned();
    if let Err(error) = mount("tmpfs", &bfs, "tmpfs", MountFlags::empty(), c"nr_inodes=100") {
        assert!(!is_root(), "root can mount: {error}");
        return not_run(&format!("needs the right to mount a tmpfs: {error}"));
    }
    let _mounted = Tmpfs(bfs.clone());
    cluster.format(0);
    cluster.start(0);
    write(&cluster.client(30), "/f", &bytes(1, 100_000)).expect("writes");
    let use_all_inodes = |prefix: &str| {
        (0..)
            .take_while(|number| fs::write(bfs.join(format!("{prefix}{number}")), "").is_ok())
            .count()
    };
    assert!(use_all_inodes("a") > 0);
    cluster.wait("the status shows it", 30, |status| status["nodes"][0]["bfs_problem"] != "");
    let health = bbadm(&cluster, 1, "health");
    assert!(health.contains("No space left") && health.contains(cluster.address()), "{health}");

    cluster.kill(0);
    use_all_inodes("b");
    cluster.spawn(0);
    wait_for_log(&cluster, 0, "waiting for the backing file system: No space left");
    cluster.stop(0);
    cluster.spawn(0);
    wait_for_log(&cluster, 0, "waiting for the backing file system: No space left");
    mount_remount(&bfs, MountFlags::empty(), "nr_inodes=1000").expect("larger now");
    wait_for_log(&cluster, 0, "serving");
    assert!(read(&cluster.client(30), "/f") == bytes(1, 100_000));
    bbadm(&cluster, 0, "health");
    cluster.stop(0);
}

#[test]
fn real_server_without_its_bfs_tells_the_cluster_what_it_waits_for() {
    let mut cluster = TestCluster::started(spec(vec![server(1, 64); 3]));
    cluster.wait_until_full(60);
    cluster.stop(2);
    let mount_point = cluster.path("unmounted");
    fs::create_dir(&mount_point).expect("created");
    let config = cluster.servers[2].config();
    let mounted = fs::read_to_string(&config).expect("reads");
    let unmounted = mounted.replace(
        &format!("\"{}\"", cluster.bfs().display()),
        &format!("\"{}\"", mount_point.display()),
    );
    assert_ne!(mounted, unmounted);
    fs::write(&config, unmounted).expect("writes");

    // The service manager restarts a server that exits with status 1.
    wait("the leader and the status know the cause", 60, || {
        cluster.spawn(2);
        let problems = cluster.status()["problems"].to_string();
        assert_eq!(cluster.servers[2].wait_for_exit(30)?.code(), Some(1), "{}", cluster.log(2));
        let is_kept = (0..2).any(|index| cluster.log(index).contains("that is down is starting"));
        Ok(is_kept && problems.contains("waiting for the backing file system"))
    })
    .expect("known");
    fs::write(&config, mounted).expect("writes");
    cluster.start(2);
    cluster.wait_until_full(60);
}

#[test]
fn real_cluster_returns_after_all_addresses_have_changed() {
    let mut cluster = TestCluster::started(spec(vec![server(1, 64); 4]));
    cluster.wait_until_full(60);
    write(&cluster.client(30), "/f", &bytes(1, 1 << 20)).expect("writes");
    (0..4).for_each(|index| cluster.stop(index));
    let move_away = |text: &str| text.replace("127.0.0.1:", "127.0.5.1:");
    let first = move_away(cluster.address());
    if let Err(error) = TcpListener::bind(&first) {
        return not_run(&format!("needs further loopback addresses: {error}"));
    }
    for index in 0..4 {
        let config = cluster.servers[index].config();
        fs::write(&config, move_away(&fs::read_to_string(&config).expect("reads")))
            .expect("writes");
        cluster.spawn(index);
    }
    (0..4).for_each(|index| wait_for_log(&cluster, index, "serving"));
    let mut cat = Command::new(cluster.programs().join("bbctl"));
    cat.args(["--server", &first, "--timeout", "60", "cat", "/f"]);
    let output = cat.output().expect("starts");
    assert!(output.stdout == bytes(1, 1 << 20), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn real_exchanged_log_and_device_are_named_and_no_format_is_advised() {
    let cluster = TestCluster::formatted(spec(vec![server(2, 64)]));
    let [log, device, spare] = ["log", "device1", "spare"].map(|name| cluster.server_file(name));
    for (from, to) in [(&log, &spare), (&device, &log), (&spare, &device)] {
        fs::rename(from, to).expect("renames");
    }
    for command in ["run", "check"] {
        let output = cluster.bbd(&[command]).output().expect("starts");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        assert_eq!(output.status.code(), Some(3), "{text}");
        assert!(text.contains("exchanged their names") && text.contains("device1"), "{text}");
        assert!(!text.contains("--force") && !text.contains("format it"), "{text}");
    }
}

/// Starts all servers but the second, and reads the files of `cluster_with_files`.
fn check_without_the_second_server(cluster: &mut TestCluster) {
    for index in [0, 2, 3] {
        cluster.spawn(index);
    }
    cluster.wait("the others serve everything", 60, |status| status["state"] == "reduced");
    let client = cluster.client(30);
    for number in 0..16 {
        assert!(read(&client, &format!("/f{number}")) == bytes(number, 200_000), "file {number}");
    }
}

fn cluster_with_files() -> TestCluster {
    let cluster = TestCluster::balanced(4, "2+1", None);
    let client = cluster.client(30);
    for number in 0..16 {
        write(&client, &format!("/f{number}"), &bytes(number, 200_000)).expect("writes");
    }
    client.disconnect().expect("ends");
    cluster
}

#[test]
fn real_stopped_cluster_survives_the_loss_of_a_server() {
    let mut cluster = cluster_with_files();
    assert!(bbadm(&cluster, 1, "cluster stop").contains("--yes"));
    let summary = bbadm(&cluster, 0, "cluster stop --yes");
    assert!(summary.starts_with("stopped 4 servers; the buffer keeps"), "{summary}");
    for server in &mut cluster.servers {
        assert!(server.wait_for_exit(30).expect("exits").success());
    }
    check_without_the_second_server(&mut cluster);
    let events = bbadm(&cluster, 0, "events");
    assert!(events.contains("stop all servers") && !events.contains("clean shutdown"), "{events}");
}

#[test]
fn real_cluster_stop_fails_while_a_server_is_paused() {
    let mut cluster = cluster_with_files();
    cluster.pause(3);
    cluster.wait_until_failed_over(3, 60);
    let message = bbadm(&cluster, 1, "cluster stop --yes");
    assert_eq!(message.matches("does not reply, and may still run").count(), 1, "{message}");
    cluster.kill(3);
}
