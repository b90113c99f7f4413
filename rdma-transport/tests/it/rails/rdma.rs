//! The RDMA protocol on one rail.

use bb_proto::ServiceClass::Client as BULK;
use bb_proto::{BODY_BYTES_MAX, Kind};
use bb_transport::sim::SimNetConfig;
use bb_transport::{CallError, Caller, Outgoing};
use futures_util::future::{join, join_all};

use super::fixture::{Fixture, MAIN, ms, run, run_with, verbs};
use crate::common::{EchoSpec, cancel_lent_read};

#[test]
fn many_reads_are_in_flight_on_one_connection() {
    run(&[verbs("ib0")], async |f| {
        assert_eq!(f.routes(BULK).await, ["ib0"]);
        f.set_latency(ms(10));
        let (began, moved) = (f.rt.now(), f.net.counters().one_sided_bytes);
        let put =
            |id| f.call(EchoSpec { put_len: 16 << 10, ..EchoSpec::new(id) }, BULK, ms(10_000));
        assert!(join_all((0..64).map(put)).await.iter().all(Result::is_ok));
        assert_eq!(f.net.counters().one_sided_bytes - moved, 64 << 14);
        // One read at a time would take 64 round trips of 20 ms.
        assert!(f.rt.now().since(began) < ms(250), "{:?}", f.rt.now().since(began));
        assert_eq!(f.server.stats().accepted, 1);
    });
}

/// Sends the longest possible body, and expects it back.
async fn echo_long_body(f: &Fixture, spec: EchoSpec) {
    let mut body = spec.body();
    body.extend((0..=250).cycle().take(BODY_BYTES_MAX as usize - body.len()));
    let request = Outgoing::new(Kind::Ping, BULK, ms(10_000), body.clone());
    let reply = f.client.call(&MAIN.into(), request).await.expect("a reply");
    assert!(reply.body == body, "the body changed");
}

#[test]
fn bodies_of_one_mib_cross_in_both_directions_at_once() {
    run(&[verbs("ib0")], async |f| {
        join_all((0..3).map(|id| echo_long_body(f, EchoSpec::new(id)))).await;
        assert_eq!(f.server.stats().accepted, 1);
    });
}

#[test]
fn a_receiver_that_takes_no_messages_stops_its_sender() {
    run_with(
        &[verbs("ib0")],
        |config| config.requests_max = 1,
        async |f| {
            assert_eq!(f.routes(BULK).await, ["ib0"]);
            let batches = f.client.stats().batches;
            let occupy = f.call(EchoSpec { delay_ms: 900, ..EchoSpec::new(1) }, BULK, ms(10_000));
            let send = async |after| {
                f.rt.sleep(ms(after)).await;
                echo_long_body(f, EchoSpec::new(after)).await;
            };
            let observe = async {
                f.rt.sleep(ms(800)).await;
                // The first long body is out of credits, and the others queue behind it.
                assert_eq!(f.client.stats().batches - batches, 2);
            };
            let (occupied, _) =
                join(occupy, join(join_all([100, 200, 300].map(send)), observe)).await;
            occupied.expect("a reply");
            assert_eq!((f.server.stats().accepted, f.server.stats().bad_peers), (1, 0));
        },
    );
}

#[test]
fn a_reply_larger_than_its_sink_is_rejected_and_not_written() {
    run(&[verbs("ib0")], async |f| {
        for sink_bytes in [Some(4096), None] {
            let body = EchoSpec { get_len: 4097, ..EchoSpec::new(1) }.body();
            let mut request = Outgoing::new(Kind::Ping, BULK, ms(10_000), body);
            request.sink = sink_bytes.and_then(|bytes| f.pool.try_alloc(bytes));
            let result = f.client.call(&MAIN.into(), request).await;
            assert!(matches!(result, Err(CallError::Disconnected { maybe_sent: true })));
        }
        assert_eq!(f.net.counters().one_sided_bytes, 0);
        assert_eq!(f.routes(BULK).await, ["ib0"]);
    });
}

#[test]
fn invariant_6_sink_stays_allocated_while_a_write_is_in_flight() {
    run(&[verbs("ib0")], async |f| {
        assert_eq!(f.routes(BULK).await, ["ib0"]);
        f.set_latency(ms(100));
        let result = f.call(EchoSpec { get_len: 8192, ..EchoSpec::new(1) }, BULK, ms(150)).await;
        assert!(matches!(result, Err(CallError::TimedOut)));
        let moved = f.net.counters().one_sided_bytes;
        assert_eq!(f.pool.stats().used_bytes, 8192);
        f.rt.sleep(ms(500)).await;
        assert_eq!(f.net.counters().one_sided_bytes - moved, 8192);
        assert_eq!(f.pool.stats().used_bytes, 0);
    });
}

#[test]
fn invariant_6_cancelled_read_keeps_lent_memory_until_no_write_can_land() {
    run(&[verbs("ib0")], async |f| {
        assert_eq!(f.routes(BULK).await, ["ib0"]);
        assert!(cancel_lent_read(&f.rt, &f.client, &MAIN.into(), &f.pool, 500).await);
        assert_eq!(f.server.stats().accepted, 1);
        assert!(!cancel_lent_read(&f.rt, &f.client, &MAIN.into(), &f.pool, 5000).await);
    });
}

#[test]
fn a_graceful_stop_delivers_its_replies_before_the_process_exits() {
    run(&[verbs("ib0")], async |f| {
        assert_eq!(f.routes(BULK).await, ["ib0"]);
        // The writes are still in flight when the last request ends.
        f.net.slow_down(&MAIN.into(), ms(20));
        let spec =
            |id| EchoSpec { put_len: 4096, get_len: 65_536, delay_ms: 300, ..EchoSpec::new(id) };
        let calls = join_all((0..8).map(|id| f.call(spec(id), BULK, ms(10_000))));
        let stop = async {
            f.rt.sleep(ms(100)).await;
            assert!(f.server.stop(ms(5000)).await);
            f.rt.kill(f.server_rt.domain());
        };
        let (results, ()) = join(calls, stop).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    });
}

#[test]
fn the_keepalive_finds_a_dead_client_and_spares_an_idle_one() {
    run(&[verbs("ib0")], async |f| {
        // Without a probe, the simulated network would hide the death for an hour.
        let keepalive = ms(3_600_000);
        f.net.set_config(SimNetConfig { half_open_ppm: 1_000_000, keepalive, ..f.net.config() });
        assert_eq!(f.routes(BULK).await, ["ib0"]);
        f.rt.sleep(ms(100_000)).await;
        assert_eq!(f.server.stats().connections, 1);
        f.rt.kill(f.client_rt.domain());
        f.rt.sleep(ms(1000)).await;
        assert_eq!(f.server.stats().connections, 1, "the death is silent");
        f.rt.sleep(ms(32_000)).await;
        assert_eq!(f.server.stats().connections, 0);
    });
}
