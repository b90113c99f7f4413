//! Seeded tests that run many calls under a nemesis (random fault injection).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::common::{Echo, EchoSpec, identity, listen_on, matches_pattern, pool, rail, relayed};
use bb_proto::{Rail, RailProtocol};
use bb_runtime::{BufMut, BufPool, Executor, Rt};
use bb_transport::sim::{SimNet, SimNetConfig, SimNetCounters};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, Role, Server, ServerConfig, ServerStats,
    Service,
};

const CALLS: u64 = 400;
const POISON: u8 = 0xA5;

/// Counts of call outcomes.
#[derive(Default, Clone, Copy, Debug, PartialEq, Eq)]
struct Outcomes {
    succeeded: u64,
    refused: u64,
    timed_out: u64,
    disconnected: u64,
}

#[derive(Debug, PartialEq, Eq)]
struct RunReport {
    outcomes: Outcomes,
    network: SimNetCounters,
    server: ServerStats,
    trace: u64,
}

/// The rails of a server that offers RDMA.
fn verbs() -> [Rail; 2] {
    ["ib0", "ib1"].map(|address| rail(address, RailProtocol::Verbs))
}

fn random_spec(rt: &Rt, id: u64) -> EchoSpec {
    let below = |bound| u32::try_from(rt.random_below(bound)).unwrap_or(0);
    let len = || match below(4) {
        0 => 0,
        1 => below(5000),
        2 => below(100_000),
        _ => 1 << 20 >> below(6),
    };
    EchoSpec {
        id,
        put_len: len(),
        get_len: len(),
        delay_ms: if below(10) == 0 { below(800) } else { 0 },
        reject: below(20) == 0,
    }
}

/// Allocates and poisons every free buffer, to detect writes to memory that has been released.
fn poison(pool: &BufPool) -> Vec<BufMut> {
    let mut taken = Vec::new();
    let mut len = 1 << 20;
    while len >= 4096 {
        while let Some(mut buf) = pool.try_alloc(len) {
            buf.fill(POISON);
            taken.push(buf);
        }
        len /= 2;
    }
    taken
}

fn is_poison(buf: &BufMut) -> bool {
    buf.first() == Some(&POISON) && buf[1..] == buf[..buf.len() - 1]
}

fn run_nemesis(seed: u64, config: &SimNetConfig, is_relayed: bool, rails: &[Rail]) -> RunReport {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let (outcomes, network, server) = executor.block_on(async {
        let net = SimNet::new(&rt, config.clone());
        let to = Address::from("server");
        let mut server_config = ServerConfig::new(identity(Role::Server, "server"), pool(64));
        // Small enough that calls wait for credit.
        server_config.window_bytes_max = 1 << 20;
        let echo = Echo::new(&rt, &server_config.pool);
        let network = net.host(&rt, "server");
        let listener = network.listen(&to).await.expect("free");
        let server_pool = server_config.pool.clone();
        let (service, host): (Rc<dyn Service>, _) = if is_relayed {
            let (relay, host) = relayed(&rt, echo);
            (relay, Some(host))
        } else {
            (echo, None)
        };
        let server = Server::start(&rt, listener, service, server_config);
        listen_on(&server, &*network, rails).await;
        let pool = pool(48);
        let client_config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        let client = Client::new(&rt, net.host(&rt, "client"), client_config);
        client.set_rails(&[("server", rails)]);
        let outcomes = Rc::new(Cell::new(Outcomes::default()));
        let left = Rc::new(Cell::new(CALLS));
        for id in 0..CALLS {
            let (rt, client, to) = (rt.clone(), client.clone(), to.clone());
            let (pool, outcomes, left) = (pool.clone(), outcomes.clone(), left.clone());
            rt.clone().spawn(async move {
                rt.sleep(Duration::from_millis(rt.random_below(20_000))).await;
                let spec = random_spec(&rt, id);
                // Skip the call if other calls hold all buffers.
                let deadline = Duration::from_millis(1 + rt.random_below(1000));
                if let Some(request) = spec.request(&pool, deadline) {
                    let began = rt.now();
                    let result = client.call(&to, request).await;
                    assert!(rt.now().since(began) <= deadline, "no call outlives its deadline");
                    record_outcome(
                        &outcomes,
                        spec,
                        result.map(|reply| (reply.body, reply.payload)),
                    );
                }
                left.set(left.get() - 1);
            });
        }
        while left.get() > 0 {
            rt.sleep(Duration::from_secs(1)).await;
        }
        // Wait for late replies and overdue connections. All buffers must be free afterwards.
        let taken = poison(&pool);
        rt.sleep(Duration::from_secs(60)).await;
        assert!(taken.iter().all(is_poison), "seed {seed}: a buffer was written after its release");
        drop(taken);
        assert_eq!(pool.stats().used_bytes, 0, "seed {seed}: buffers leaked");
        assert_eq!(server.stats().running, 0);
        assert_eq!(server_pool.stats().used_bytes, 0, "seed {seed}: buffers leaked");
        if let Some(host) = host {
            assert_eq!(host.stats().running, 0);
            // A request whose payload arrived after its deadline is rejected before the relay.
            assert_eq!(host.stats().requests, server.stats().requests - server.stats().expired);
        }
        (outcomes.get(), net.counters(), server.stats())
    });
    RunReport { outcomes, network, server, trace: executor.trace_hash() }
}

fn record_outcome(
    outcomes: &Cell<Outcomes>,
    spec: EchoSpec,
    result: Result<(Vec<u8>, Option<BufMut>), CallError>,
) {
    let mut so_far = outcomes.get();
    match result {
        Ok((body, payload)) => {
            so_far.succeeded += 1;
            assert_eq!(body, spec.body(), "the reply must match its request");
            let payload = payload.as_deref().unwrap_or(&[]);
            assert_eq!(payload.len(), spec.get_len as usize);
            assert!(matches_pattern(payload, !spec.id));
        }
        Err(CallError::Refused(..)) => so_far.refused += 1,
        Err(CallError::TimedOut) => so_far.timed_out += 1,
        Err(CallError::Disconnected { .. }) => so_far.disconnected += 1,
        Err(CallError::Rejected(why)) => panic!("{why}"),
    }
    outcomes.set(so_far);
}

fn seeds() -> u64 {
    std::env::var("BB_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(10)
}

#[test]
fn every_call_terminates_under_network_faults() {
    let mut total = SimNetCounters::default();
    let mut outcomes = Outcomes::default();
    for seed in 0..seeds() {
        let report = run_nemesis(seed, &SimNetConfig::faulty(), false, &[]);
        let (o, n) = (report.outcomes, report.network);
        assert!(o.succeeded > CALLS / 4, "seed {seed}: {report:?}");
        outcomes.succeeded += o.succeeded;
        outcomes.timed_out += o.timed_out;
        outcomes.disconnected += o.disconnected;
        total.lost += n.lost;
        total.duplicated += n.duplicated;
        total.reordered += n.reordered;
        total.late += n.late;
        total.resets += n.resets;
        total.corrupted += n.corrupted;
        total.slow += n.slow;
    }
    // Check that every fault actually occurred.
    for (what, count) in [
        ("lost", total.lost),
        ("duplicated", total.duplicated),
        ("reordered", total.reordered),
        ("late", total.late),
        ("resets", total.resets),
        ("corrupted", total.corrupted),
        ("slow", total.slow),
        ("timed out", outcomes.timed_out),
        ("disconnected", outcomes.disconnected),
    ] {
        assert!(count > 0, "{what} never happened: {total:?} {outcomes:?}");
    }
}

#[test]
fn every_rdma_call_terminates_under_network_faults() {
    let config = SimNetConfig { late_max: Duration::from_secs(5), ..SimNetConfig::faulty() };
    let (mut late_writes, mut resets, mut timed_out, mut disconnected) = (0, 0, 0, 0);
    for seed in 0..seeds() {
        let report = run_nemesis(seed, &config, seed % 2 == 1, &verbs());
        assert!(report.outcomes.succeeded > CALLS / 4, "seed {seed}: {report:?}");
        assert!(report.network.one_sided_bytes > 10 << 20, "seed {seed}: {report:?}");
        assert!(report.server.in_flight_bytes_max <= 1 << 20, "seed {seed}: {report:?}");
        late_writes += report.network.late_writes;
        resets += report.network.resets;
        timed_out += report.outcomes.timed_out;
        disconnected += report.outcomes.disconnected;
    }
    let counts = [late_writes, resets, timed_out, disconnected];
    assert!(!counts.contains(&0), "a fault never happened: {counts:?}");
}

#[test]
fn relayed_calls_terminate_under_network_faults() {
    for seed in 0..seeds() {
        let report = run_nemesis(seed, &SimNetConfig::faulty(), true, &[]);
        assert!(report.outcomes.succeeded > CALLS / 4, "seed {seed}: {report:?}");
        assert!(report.outcomes.refused > 0, "seed {seed}: {report:?}");
    }
}

#[test]
fn client_never_overruns_its_window() {
    // No duplicates, as on TCP: a payload that arrives twice is charged twice.
    let config = SimNetConfig { duplicate_ppm: 0, corrupt_ppm: 0, ..SimNetConfig::faulty() };
    let mut most = 0;
    for seed in 0..seeds() {
        let report = run_nemesis(seed, &config, seed % 2 == 1, &[]);
        assert_eq!(report.server.bad_peers, 0, "seed {seed}: {report:?}");
        most = most.max(report.server.in_flight_bytes_max);
    }
    assert!((900_000..=1 << 20).contains(&most), "the window was never full: {most} bytes");
}

/// Restarts the server repeatedly, with partitions and client crashes in between.
fn run_crashes(seed: u64, rails: &[Rail]) -> (Outcomes, SimNetCounters, u64) {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let (outcomes, network) = executor.block_on(async {
        let net = SimNet::new(&rt, SimNetConfig::faulty());
        let (to, from) = (Address::from("server"), Address::from("client"));
        let pool = pool(16);
        let outcomes = Rc::new(Cell::new(Outcomes::default()));
        let mut client_rt = rt.new_domain();
        for round in 0..12 {
            let server_rt = rt.new_domain();
            let config =
                ServerConfig::new(identity(Role::Server, "server"), crate::common::pool(64));
            let echo = Echo::new(&server_rt, &config.pool);
            let network = net.host(&server_rt, "server");
            let listener = network.listen(&to).await.expect("free");
            let server = Server::start(&server_rt, listener, echo, config);
            listen_on(&server, &*network, rails).await;
            if round % 3 == 0 {
                client_rt = rt.new_domain();
            }
            let config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
            let client = Client::new(&client_rt, net.host(&client_rt, "client"), config);
            client.set_rails(&[("server", rails)]);
            for id in 0..60 {
                let (task_rt, client, to) = (client_rt.clone(), client.clone(), to.clone());
                let (pool, outcomes) = (pool.clone(), outcomes.clone());
                client_rt.spawn(async move {
                    let rt = task_rt;
                    rt.sleep(Duration::from_millis(rt.random_below(4000))).await;
                    let spec = random_spec(&rt, id);
                    if let Some(request) = spec.request(&pool, Duration::from_secs(1)) {
                        let result = client.call(&to, request).await;
                        record_outcome(&outcomes, spec, result.map(|a| (a.body, a.payload)));
                    }
                });
            }
            rt.sleep(Duration::from_millis(rt.random_below(3000))).await;
            match rt.random_below(3) {
                0 => net.partition(&to, &from),
                1 => net.block(&from, &to),
                _ => net.reset_between(&to, &from),
            }
            rt.sleep(Duration::from_millis(rt.random_below(3000))).await;
            net.heal_all();
            if round % 3 == 2 {
                rt.kill(client_rt.domain());
            }
            if rt.random_below(2) == 0 {
                server.stop(Duration::from_millis(100)).await;
            }
            rt.kill(server_rt.domain());
        }
        drop(client_rt);
        rt.sleep(Duration::from_secs(60)).await;
        assert_eq!(pool.stats().used_bytes, 0, "seed {seed}: buffers leaked");
        (outcomes.get(), net.counters())
    });
    (outcomes, network, executor.trace_hash())
}

#[test]
fn processes_that_die_at_any_await_leak_no_buffers() {
    run_crash_seeds(&[]);
}

#[test]
fn processes_that_die_during_rdma_transfers_leak_no_buffers() {
    assert!(run_crash_seeds(&verbs()).one_sided_bytes > 0);
}

fn run_crash_seeds(rails: &[Rail]) -> SimNetCounters {
    let mut total = SimNetCounters::default();
    let mut succeeded = 0;
    for seed in 0..seeds() {
        let (outcomes, network, trace) = run_crashes(seed, rails);
        assert!(outcomes.succeeded > 0, "seed {seed}: {outcomes:?} {network:?}");
        succeeded += outcomes.succeeded;
        total.one_sided_bytes += network.one_sided_bytes;
        total.blackholed += network.blackholed;
        total.died_with_reset += network.died_with_reset;
        total.died_silently += network.died_silently;
        total.connects_failed += network.connects_failed;
        if seed == 0 {
            assert_eq!((outcomes, network, trace), run_crashes(seed, rails), "same seed, same run");
        }
    }
    assert!(succeeded > 100 * seeds(), "{succeeded} replies");
    for count in
        [total.blackholed, total.died_with_reset, total.died_silently, total.connects_failed]
    {
        assert!(count > 0, "a fault never happened: {total:?}");
    }
    total
}

#[test]
fn same_seed_gives_the_same_run() {
    let rough = SimNetConfig::faulty();
    assert_eq!(run_nemesis(5, &rough, true, &[]), run_nemesis(5, &rough, true, &[]));
    assert_ne!(run_nemesis(5, &rough, true, &[]).trace, run_nemesis(6, &rough, true, &[]).trace);
    assert_eq!(run_nemesis(5, &rough, true, &verbs()), run_nemesis(5, &rough, true, &verbs()));
}

/// Delivers a late reply to a timed-out request while all free pool memory is poisoned. Returns
/// true if that memory was overwritten.
fn late_reply_overwrites_reused_memory(rails: &[Rail]) -> bool {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let net = SimNet::new(&rt, SimNetConfig::fault_free());
        let to = Address::from("server");
        let server_config = ServerConfig::new(identity(Role::Server, "server"), pool(64));
        let echo = Echo::new(&rt, &server_config.pool);
        let network = net.host(&rt, "server");
        let listener = network.listen(&to).await.expect("free");
        let server = Server::start(&rt, listener, echo.clone(), server_config);
        listen_on(&server, &*network, rails).await;
        let pool = pool(4);
        let client_config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        let client = Client::new(&rt, net.host(&rt, "client"), client_config);
        client.set_rails(&[("server", rails)]);
        let spec = EchoSpec { get_len: 8192, delay_ms: 500, ..EchoSpec::new(1) };
        let request = spec.request(&pool, Duration::from_millis(100)).expect("free buffers");
        let outcome = client.call(&to, request).await;
        assert!(matches!(outcome, Err(CallError::TimedOut)));
        // Leave one buffer for the transport.
        let mut taken = poison(&pool);
        let spare = taken.iter().rposition(|buf| buf.len() == 1 << 20);
        drop(spare.map(|at| taken.remove(at)));
        rt.sleep(Duration::from_secs(1)).await;
        assert_eq!(echo.seen.borrow().len(), 1);
        assert_eq!(net.counters().one_sided_bytes, if rails.is_empty() { 0 } else { 8192 });
        !taken.iter().all(is_poison)
    })
}

#[test]
fn invariant_6_late_reply_never_lands_in_a_released_buffer() {
    assert!(!late_reply_overwrites_reused_memory(&[]));
}

#[cfg(feature = "mutants")]
#[test]
fn injected_reuse_of_a_timed_out_buffer_is_detected() {
    let _injection = bb_mutants::Mutant::ReuseTimedOutBuffer.inject();
    let hit = late_reply_overwrites_reused_memory(&[]);
    assert!(hit);
}

#[test]
fn invariant_6_late_rdma_write_never_lands_in_a_released_buffer() {
    assert!(!late_reply_overwrites_reused_memory(&verbs()));
}

#[cfg(feature = "mutants")]
#[test]
fn injected_reuse_of_an_exposed_buffer_is_detected() {
    let _injection = bb_mutants::Mutant::ReuseExposedBuffer.inject();
    let hit = late_reply_overwrites_reused_memory(&verbs());
    assert!(hit);
}
