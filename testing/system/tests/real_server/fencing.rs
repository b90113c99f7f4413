//! An isolated server fences itself, and the fence command ends a frozen one.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use bb_testkit::clock::wait;

use crate::support::cluster::{server, spec};
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, not_run, write};

#[test]
fn real_isolated_server_releases_its_lock() {
    let net = match Namespaces::new(3) {
        Ok(net) => net,
        Err(why) => return not_run(&why),
    };
    let cluster = TestCluster::balanced(3, "2+1", Some(&net));
    let starts = || cluster.log(2).matches("listening").count();
    let before = starts();
    net.link(3, false);
    wait("a restart", 90, || Ok(starts() > before)).expect("the server fences itself");
    assert!(cluster.log(2).contains("marked this node down, and cannot reach it"));
}

/// Stands for a power switch. It notes its arguments, and waits for the id of the process to kill.
const SWITCH: &str = r#"cd "$(dirname "$0")" || exit
printf '%s|' "$@" >>arguments
until [ -s pid ]; do [ -e "$0" ] && sleep 0.1 || exit; done
kill -KILL "$(cat pid)"
"#;

#[test]
fn real_frozen_server_is_named_and_then_fenced_by_the_command() {
    let switch = tempfile::tempdir().expect("a directory");
    let path = |name| switch.path().join(name);
    fs::write(path("switch"), SWITCH).expect("writes");
    let mut each = server(1, 64);
    each.tables = format!(
        "[fence]\ncommand = ['/bin/sh', {:?}, '{{node}}', '{{host}}', '$HOME; *']\n\
         delay = '3s'\ntimeout = '300s'\n",
        path("switch")
    );
    let mut cluster = TestCluster::started(spec(vec![each; 3]));
    cluster.wait_until_balanced(90).expect("balanced");
    let (client, is_paused) = (cluster.client(120), AtomicBool::new(false));
    let status = cluster.status();
    let home = (0..3_usize).find(|at| status["nodes"][at]["sessions"].as_u64() > Some(0));
    let index = home.expect("a node has the session");
    let node = index + 1;
    let bbadm = |cluster: &TestCluster, command| {
        let output = cluster.client_command("bbadm").arg(command).output().expect("bbadm starts");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    std::thread::scope(|scope| {
        for writer in 0..16 {
            let (client, is_paused) = (&client, &is_paused);
            scope.spawn(move || {
                for round in (0..10_000).take_while(|_| !is_paused.load(Ordering::SeqCst)) {
                    let name = format!("/{writer}.{round}");
                    match writer % 2 {
                        0 => write(client, &name, b"").expect("creates"),
                        _ => client.mkdir(name.as_bytes(), 0o755).map(drop).expect("creates"),
                    }
                }
            });
        }
        wait("creates", 60, || Ok(cluster.bfs().join("0.3").exists())).expect("they run");
        cluster.pause(index);
        // The writers share log writes, so the pause can find all of them between two intents. The
        // blanket intent of the current tick covers this create.
        scope.spawn(|| write(&client, "/late", b"").expect("creates"));
        is_paused.store(true, Ordering::SeqCst);
        let blocks = format!("node {node} blocks file operations");
        cluster.wait("the cause", 90, |status| status["problems"].to_string().contains(&blocks));
        let health = bbadm(&cluster, "health");
        assert!(health.contains(&blocks) && health.contains("power its host off"), "{health}");
        write(&client, "/other", b"data").expect("other files of the session work");
        let pid = cluster.servers[index].pid().expect("it runs");
        fs::write(path("pid"), pid.to_string()).expect("writes");
    });
    cluster.servers[index].wait_for_exit(60).expect("the command has killed it");
    let arguments = fs::read_to_string(path("arguments")).expect("the command ran");
    assert_eq!(arguments, format!("{node}|127.0.0.1|$HOME; *|"));
    wait("the event", 60, || Ok(bbadm(&cluster, "events").contains("fenced the node")))
        .expect("logged");
}
