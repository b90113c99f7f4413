//! `bbd run` under a service manager: notifications, SIGHUP and journal priorities.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use bb_testkit::{Process, clock};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::TestCluster;
use crate::support::cluster::{server, spec};

/// Returns the next notification that contains `text`, and those before it.
#[track_caller]
pub fn receive_until(socket: &UnixDatagram, text: &str) -> (String, String) {
    let (mut earlier, mut bytes) = (String::new(), [0; 1024]);
    for _ in 0..600 {
        let len = socket.recv(&mut bytes).expect("a notification");
        let message = String::from_utf8_lossy(&bytes[..len]).into_owned();
        if message.contains(text) {
            return (message, earlier);
        }
        earlier += &message;
    }
    panic!("no notification contains {text}");
}

#[test]
fn server_notifies_extends_its_timeout_reloads_and_logs_priorities() {
    let mut cluster = TestCluster::started(spec(vec![server(1, 64); 3]));
    cluster.wait("three voters", 60, |status| status["raft"]["spare_voters"] == 1);
    (0..3).for_each(|index| cluster.kill(index));

    // A fence command that cannot run gives a warning at the start.
    let config = cluster.servers[0].config();
    let formatted = std::fs::read_to_string(&config).expect("reads");
    let original = formatted + "[fence]\ncommand = [\"/missing/fence\", \"{host}\"]\n";
    std::fs::write(&config, &original).expect("writes");

    let directory = tempfile::tempdir().expect("a directory");
    let (socket_path, journal_path) =
        (directory.path().join("notify"), directory.path().join("log"));
    let socket = UnixDatagram::bind(&socket_path).expect("binds");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("sets");
    let journal = File::create(&journal_path).expect("creates");
    let stream = journal.metadata().map(|m| format!("{}:{}", m.dev(), m.ino())).expect("stats");
    let mut command = cluster.bbd(&["run"]);
    command.env("NOTIFY_SOCKET", &socket_path).env("WATCHDOG_USEC", "400000").env_remove("BB_LOG");
    command.env("JOURNAL_STREAM", stream).stderr(journal);
    let mut process = Process::spawn(&mut command, "bbd").expect("starts");
    let pid = i32::try_from(process.pid()).ok().and_then(Pid::from_raw).expect("a process id");

    for _ in 0..5 {
        let (waiting, earlier) = receive_until(&socket, "STATUS=waiting for a quorum");
        assert!(waiting.contains("EXTEND_TIMEOUT_USEC=") && waiting.contains("WATCHDOG=1"));
        assert!(!(waiting + &earlier).contains("READY"));
    }
    cluster.spawn(1);
    receive_until(&socket, "READY=1");
    let (ping, _) = receive_until(&socket, "WATCHDOG=1");
    assert!(!ping.contains("EXTEND"), "an extension would delay the watchdog");

    // The socket's queue fills from here on, which must not affect the server.
    let log = || std::fs::read_to_string(&journal_path).expect("reads");
    let reload = |level: &str, expected: &str| {
        let text = original.replace("[node]\n", &format!("[node]\nlog_level = \"{level}\"\n"));
        std::fs::write(&config, text).expect("writes");
        kill_process(pid, Signal::HUP).expect("signals");
        let is_logged = || Ok(log().lines().any(|line| line.starts_with(expected)));
        clock::wait(expected, 30, || is_logged().inspect(|_| drop(cluster.code_and_status())))
            .unwrap_or_else(|error| panic!("{error}: {}", log()));
    };
    assert!(!log().contains("<7>"), "{}", log());
    reload("loud", "<3>bb_server::daemon::signals: the log level stays unchanged");
    reload("info,bb_server::node=debug", "<7>bb_server::node");
    let has_priority = |line: &str| ["<3>", "<4>", "<6>", "<7>"].contains(&&line[..3]);
    assert!(log().lines().all(has_priority), "{}", log());
    assert!(log().contains("<4>bb_server::daemon::fence_command"), "{}", log());

    kill_process(pid, Signal::TERM).expect("signals");
    receive_until(&socket, "STOPPING=1");
    assert_eq!(process.wait(60).expect("exits").code(), Some(0), "{}", log());
}
