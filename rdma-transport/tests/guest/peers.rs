//! Peers that are killed while payload is in flight.

use std::cell::Cell;
use std::process::{Child, Command, Stdio};

use bb_transport::verbs::KeyScope;
use bb_transport::{Address, CallError};
use futures_util::future::{join, join_all};

use crate::common::{EchoSpec, pool};
use crate::machine::{RAILS, echo, packets, run};

/// Set in a child process, which runs the other half of the same test.
const ROLE: &str = "BB_TEST_PEER";

/// Killed with SIGKILL when it is dropped.
struct Peer(Child);

impl Peer {
    fn start(test: &str, argument: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--ignored", "--exact", test]).env(ROLE, argument).stdout(Stdio::null());
        Self(command.spawn().expect("a child"))
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("our own child");
    }
}

fn large(id: u64) -> EchoSpec {
    EchoSpec { put_len: 1 << 20, get_len: 1 << 20, ..EchoSpec::new(id) }
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_a_server_killed_in_mid_transfer_fails_its_calls_and_frees_their_buffers() {
    const TEST: &str =
        "peers::short_a_server_killed_in_mid_transfer_fails_its_calls_and_frees_their_buffers";
    const PORT: u16 = 7611;
    if std::env::var_os(ROLE).is_some() {
        return run(|reactor| async move {
            let _server = reactor.serve(PORT).await;
            std::future::pending::<()>().await;
        });
    }
    run(|reactor| async move {
        let (pool, to) = (pool(32), Address::from(format!("{}:{PORT}", RAILS[0]).as_str()));
        let client = reactor.client(&pool, KeyScope::Window);
        for _incarnation in 0..2 {
            let server = Peer::start(TEST, "server");
            let end = reactor.rt.now() + crate::machine::LONG;
            while echo(&client, &to, &pool, large(0)).await.is_err() {
                assert!(reactor.rt.now() < end, "the server does not start");
            }
            let (before, lost) = (packets(0), Cell::new(0));
            let calls = join_all((0..8).map(async |id| {
                let error = loop {
                    if let Err(error) = echo(&client, &to, &pool, large(id)).await {
                        break error;
                    }
                };
                let CallError::Disconnected { maybe_sent } = error else { panic!("{error}") };
                lost.set(lost.get() + u32::from(maybe_sent));
            }));
            let kill = async {
                reactor.until("payload moves", || packets(0) > before + 500).await;
                drop(server);
            };
            join(calls, kill).await;
            assert!(lost.get() > 0, "requests were in flight");
            reactor.until("all buffers are free", || pool.stats().used_bytes == 0).await;
        }
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_client_killed_in_mid_transfer_leaves_nothing_on_the_server() {
    const TEST: &str = "peers::a_client_killed_in_mid_transfer_leaves_nothing_on_the_server";
    if let Ok(address) = std::env::var(ROLE) {
        return run(|reactor| async move {
            let (pool, to) = (pool(32), Address::from(address.as_str()));
            let client = reactor.client(&pool, KeyScope::Window);
            join_all(
                (0..8).map(async |id| while echo(&client, &to, &pool, large(id)).await.is_ok() {}),
            )
            .await;
        });
    }
    run(|reactor| async move {
        let (server, service) = reactor.serve(0).await;
        let used = || service.pool.stats().used_bytes;
        for _incarnation in 0..3 {
            let before = server.stats().requests;
            let client = Peer::start(TEST, &server.address().0);
            reactor
                .until("payload moves", || server.stats().requests > before + 4 && used() > 0)
                .await;
            drop(client);
            reactor
                .until("nothing is left", || server.stats().connections == 0 && used() == 0)
                .await;
        }
        assert_eq!(server.stats().bad_peers, 0);
    });
}
