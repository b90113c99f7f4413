//! Limits on connections: many clients, on simulated adapters with few queue pairs and slow setup.

use std::sync::Arc;
use std::time::Duration;

use bb_proto::connections::ConnectionStatus;
use bb_proto::{Kind, Rail, RailProtocol};
use bb_runtime::limiter::Rate;
use bb_runtime::{BufPool, Executor, Rt};
use bb_transport::link::{Link, LinkError, Listener, LocalFuture};
use bb_transport::sim::{SimNet, SimNetConfig};
use bb_transport::verbs::{QueuePairBudget, VerbsSettings};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, ConnectionLimits, ConnectionTable, Outgoing,
    Role, Server, ServerConfig,
};
use futures_util::future::{join, join_all};

use crate::common::{Echo, EchoSpec, identity, listen_on, pool, rail};

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

struct Node {
    address: String,
    rails: Vec<Rail>,
    table: Arc<ConnectionTable>,
}

struct Site {
    rt: Rt,
    net: SimNet,
    pool: BufPool,
    nodes: Vec<Node>,
}

/// Runs `test` with `servers` that have `rails` verbs rails each. The subnet manager answers 200
/// queries per second.
fn run(servers: usize, rails: usize, limits: ConnectionLimits, test: impl AsyncFnOnce(&Site)) {
    let executor = Executor::simulated(45);
    let rt = executor.rt();
    executor.block_on(async {
        let config = SimNetConfig {
            adapter_queue_pairs: 64,
            queue_setup: ms(1),
            path_query: ms(5),
            ..SimNetConfig::fault_free()
        };
        let (net, pool, mut nodes) = (SimNet::new(&rt, config), pool(64), Vec::new());
        for address in (0..servers).map(|number| format!("server{number}")) {
            let rails: Vec<Rail> = (0..rails)
                .map(|at| rail(&format!("{address}-ib{at}"), RailProtocol::Verbs))
                .collect();
            let table = ConnectionTable::new(limits, &rails);
            let settings = VerbsSettings {
                queue_pairs: table.queue_pairs(),
                is_server: true,
                ..VerbsSettings::default()
            };
            let network = net.host_with(&rt, address.as_str(), settings);
            let listener = network.listen(&address.as_str().into()).await.expect("free");
            let mut config = ServerConfig::new(identity(Role::Server, &address), pool.clone());
            config.connections = table.clone();
            let server = Server::start(&rt, listener, Echo::new(&rt, &pool), config);
            listen_on(&server, &*network, &rails).await;
            nodes.push(Node { address, rails, table });
        }
        test(&Site { rt: rt.clone(), net, pool, nodes }).await;
    });
}

impl Site {
    fn client(&self, adjust: impl FnOnce(&mut ClientConfig)) -> Client {
        self.counted_client(QueuePairBudget::default(), adjust)
    }

    fn counted_client(
        &self,
        queue_pairs: QueuePairBudget,
        adjust: impl FnOnce(&mut ClientConfig),
    ) -> Client {
        let mut config = ClientConfig::new(identity(Role::Client, "rank"), self.pool.clone());
        adjust(&mut config);
        let is_server = config.identity.role == Role::Server;
        let settings = VerbsSettings { queue_pairs, is_server, ..VerbsSettings::default() };
        let client = Client::new(&self.rt, self.net.host_with(&self.rt, "rank", settings), config);
        let rails: Vec<(&str, &[Rail])> =
            self.nodes.iter().map(|node| (node.address.as_str(), node.rails.as_slice())).collect();
        client.set_rails(&rails);
        client
    }

    /// Sends 100 bytes of payload, which the server takes 100 ms to handle.
    async fn call(&self, client: &Client, server: usize, kind: Kind) -> Result<(), CallError> {
        let spec = EchoSpec { put_len: 100, delay_ms: 100, ..EchoSpec::new(self.rt.random_u64()) };
        let request = Outgoing { kind, ..spec.request(&self.pool, ms(5000)).expect("buffers") };
        let address = self.nodes[server % self.nodes.len()].address.as_str();
        client.call(&address.into(), request).await.map(drop)
    }

    /// Retries a put. No attempt may fail as it would with a dead server.
    async fn put(&self, client: &Client, server: usize) {
        let deadline = self.rt.now() + ms(120_000);
        while let Err(error) = self.call(client, server, Kind::PutBlock).await {
            assert!(error.is_connection_wait() && self.rt.now() < deadline, "{error}");
            self.rt.sleep(ms(100)).await;
        }
    }

    fn total(&self, figure: fn(&ConnectionStatus) -> u64) -> u64 {
        self.nodes.iter().map(|node| figure(&node.table.status(self.rt.now()))).sum()
    }

    /// 32 ranks start together. Each sends metadata to all servers and data to four, twice.
    async fn job(&self, adjust: fn(&mut ClientConfig)) {
        let ranks = (0..32_usize).map(async |rank| {
            let client = self.client(adjust);
            for _ in 0..2 {
                let commits = (0..self.nodes.len()).map(|at| self.call(&client, at, Kind::Commit));
                assert!(join_all(commits).await.iter().all(Result::is_ok));
                join_all((rank..rank + 4).map(|at| self.put(&client, at))).await;
                self.rt.sleep(ms(100_000)).await;
            }
        });
        join_all(ranks).await;
    }
}

fn no_fallback() -> ConnectionLimits {
    ConnectionLimits { allows_fallback: false, ..ConnectionLimits::default() }
}

#[test]
fn rationed_job_stays_on_verbs_and_spares_the_subnet_manager() {
    run(11, 2, ConnectionLimits::default(), async |site| {
        site.job(|config| {
            config.queue_pairs_max = 4;
            // The interval of a job of 128,000 ranks.
            config.connect_rate = Rate::per_second(25).divided_by(128);
            config.idle_limit = Some(ms(10_000));
        })
        .await;
        let counters = site.net.counters();
        assert_eq!((counters.path_queries, counters.path_queries_failed), (32 * 4, 0));
        assert!(counters.path_queries_waiting_max < 8, "{counters:?}");
        assert_eq!(site.total(|s| s.fallback_bytes + s.refused), 0);
    });
}

#[test]
fn unrationed_job_floods_the_subnet_manager_and_is_reported() {
    run(11, 2, ConnectionLimits::default(), async |site| {
        site.job(|_| {}).await;
        assert!(site.net.counters().path_queries_failed > 100);
        assert!(site.total(|s| s.fallback_bytes) > 0);
    });
}

#[test]
fn client_at_its_limit_falls_back_or_trades_queue_pairs() {
    for (limits, fallback_bytes) in [(ConnectionLimits::default(), 600), (no_fallback(), 0)] {
        run(5, 2, limits, async |site| {
            let budget = QueuePairBudget::default();
            let client = site.counted_client(budget.clone(), |config| config.queue_pairs_max = 2);
            assert_eq!(client.write_peers_max(), Some(2));
            for server in 0..10 {
                site.put(&client, server).await;
                assert!(budget.stats().open <= 2);
            }
            // Unused queue pairs make room in either case.
            site.rt.sleep(ms(6000)).await;
            site.put(&client, 2).await;
            assert_eq!(site.total(|s| s.fallback_bytes), fallback_bytes);
        });
    }
}

#[test]
fn clients_take_turns_on_a_full_adapter_and_servers_still_connect() {
    run(1, 2, no_fallback(), async |site| {
        let rank = |_| site.client(|config| config.queue_pairs_max = 1);
        let clients: Vec<Client> = (0..100).map(rank).collect();
        let peer = async {
            site.rt.sleep(ms(2000)).await;
            assert_eq!(site.total(|s| s.queue_pairs), site.total(|s| s.queue_pairs_max));
            let peer = site.client(|config| config.identity.role = Role::Server);
            site.call(&peer, 0, Kind::PutBlock).await.expect("is admitted");
        };
        join(join_all(clients.iter().map(|client| site.put(client, 0))), peer).await;
        assert!(site.total(|s| s.refused) > 0 && site.total(|s| s.evicted) > 0);
        assert_eq!(site.total(|s| s.fallback_bytes), 0);
    });
}

#[test]
fn busy_tcp_clients_take_turns_without_a_lost_request() {
    run(
        1,
        0,
        ConnectionLimits { tcp_connections: 4, ..ConnectionLimits::default() },
        async |site| {
            let end = site.rt.now() + ms(30_000);
            let ranks = (0..10).map(async |_| {
                let (client, mut puts) = (site.client(|_| {}), 0);
                while site.rt.now() < end {
                    site.put(&client, 0).await;
                    assert!(site.total(|s| s.tcp_connections) <= 5);
                    puts += 1;
                }
                assert!(puts > 20, "a client starved");
            });
            let others = async {
                site.rt.sleep(ms(500)).await;
                let refused = site.call(&site.client(|_| {}), 0, Kind::Ping).await.unwrap_err();
                assert!(refused.to_string().contains("limit of 4 connections"), "{refused}");
                let admin = site.client(|config| config.is_admin = true);
                for client in [admin, site.client(|config| config.identity.role = Role::Server)] {
                    site.call(&client, 0, Kind::Ping).await.expect("is admitted");
                }
            };
            join(join_all(ranks), others).await;
        },
    );
}

/// Accepts ten connections per second.
struct SlowListener(Rt, Box<dyn Listener>);

impl Listener for SlowListener {
    fn accept(&mut self) -> LocalFuture<'_, Result<Link, LinkError>> {
        Box::pin(async move {
            self.0.sleep(ms(100)).await;
            self.1.accept().await
        })
    }

    fn address(&self) -> Address {
        self.1.address()
    }
}

#[test]
fn server_catches_up_with_a_queue_longer_than_the_connect_timeout() {
    run(0, 0, ConnectionLimits::default(), async |site| {
        let (rt, address) = (&site.rt, Address::from("slow"));
        let listener = site.net.host(rt, "slow").listen(&address).await.expect("free");
        let listener = Box::new(SlowListener(rt.clone(), listener));
        let config = ServerConfig::new(identity(Role::Server, "slow"), site.pool.clone());
        let _server = Server::start(rt, listener, Echo::new(rt, &site.pool), config);
        let deadline = rt.now() + ms(120_000);
        let ranks = (0..100).map(async |id| {
            let client = site.client(|_| {});
            let request = || EchoSpec::new(id).request(&site.pool, ms(10_000)).expect("no buffers");
            while client.call(&address, request()).await.is_err() {
                assert!(rt.now() < deadline);
            }
        });
        join_all(ranks).await;
    });
}

#[test]
fn idle_connections_stay_open_until_a_limit_needs_their_room() {
    for rails in [0, 1] {
        let limits = ConnectionLimits { tcp_connections: 2, queue_pairs: 2, ..no_fallback() };
        run(1, rails, limits, async |site| {
            let rank = || site.client(|config| config.idle_limit = Some(ms(360_000)));
            let clients = [rank(), rank()];
            for _ in 0..2 {
                join_all(clients.iter().map(|client| site.put(client, 0))).await;
                site.rt.sleep(ms(3 * 3_600_000)).await;
                assert_eq!(site.total(|s| s.tcp_connections + s.queue_pairs), 2);
            }
            assert!(clients.iter().all(|client| client.stats().attempts == 1));
            site.put(&rank(), 0).await;
            assert!(site.total(|s| s.evicted) > 0);
        });
    }
}

#[test]
fn idle_client_frees_a_dead_queue_pair_and_returns_to_its_rail() {
    run(1, 1, ConnectionLimits::default(), async |site| {
        let budget = QueuePairBudget::default();
        let client =
            site.counted_client(budget.clone(), |config| config.idle_limit = Some(ms(5000)));
        site.put(&client, 0).await;
        site.rt.sleep(ms(7000)).await;
        assert_eq!(budget.stats().open, 1);
        let rail = Address::from("server0-ib0");
        site.net.set_rail_failed(&rail, true);
        // The server's own probe is not due yet.
        site.rt.sleep(ms(15_000)).await;
        assert_eq!(budget.stats().open, 0);
        site.net.set_rail_failed(&rail, false);
        site.put(&client, 0).await;
        assert_eq!(site.total(|s| s.fallback_bytes), 0);
    });
}

#[test]
fn configured_idle_timeout_ignores_keepalives_and_spares_servers() {
    run(
        1,
        1,
        ConnectionLimits { idle_timeout: Some(ms(20_000)), ..ConnectionLimits::default() },
        async |site| {
            let clients = [
                site.client(|config| config.idle_limit = Some(ms(7000))),
                site.client(|_| {}),
                site.client(|config| config.identity.role = Role::Server),
            ];
            for round in 1..=2 {
                for client in &clients {
                    site.call(client, 0, Kind::PutBlock).await.expect("connects");
                }
                for open in [3, 3, 1] {
                    site.rt.sleep(ms(8000)).await;
                    assert_eq!(site.total(|s| s.queue_pairs), open);
                }
                assert_eq!(site.total(|s| s.idle_closed), 2 * round);
            }
            assert!(clients.iter().all(|client| client.stats().failures == 0));
        },
    );
}

#[test]
fn forbidden_fallback_fails_only_data_and_only_while_all_rails_are_down() {
    for repaired in ["server0-ib0", "server0-ib1"] {
        run(1, 2, no_fallback(), async |site| {
            let client = site.client(|config| config.queue_pairs_max = 1);
            for rail in &site.nodes[0].rails {
                site.net.set_rail_failed(&rail.address.as_str().into(), true);
            }
            let mut errors = Vec::new();
            for _ in 0..4 {
                errors.push(site.call(&client, 0, Kind::PutBlock).await.unwrap_err());
            }
            // The caller must turn to another server.
            assert!(!errors[3].is_connection_wait());
            assert!(errors[3].to_string().contains("forbids file data"), "{errors:?}");
            site.call(&client, 0, Kind::Commit).await.expect("metadata may use the main address");
            site.net.set_rail_failed(&repaired.into(), false);
            let deadline = site.rt.now() + ms(20_000);
            while site.call(&client, 0, Kind::PutBlock).await.is_err() {
                assert!(site.rt.now() < deadline);
                site.rt.sleep(ms(100)).await;
            }
            assert_eq!(site.total(|s| s.fallback_bytes), 0);
        });
    }
}
