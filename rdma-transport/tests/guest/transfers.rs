//! Payload, bodies and keys on one healthy rail.

use std::time::Duration;

use bb_transport::verbs::{KeyScope, Verbs, conformance};
use bb_transport::{CallError, Caller, Client, ClientConfig, Identity, Role};
use futures_util::future::join_all;

use crate::common::{EchoSpec, cancel_lent_read, identity, pool};
use crate::machine::{LONG, RAILS, echo, packets, run, tcp_segments};

/// The largest path MTU.
const PACKET_BYTES_MAX: u64 = 4096;

fn every_size_arrives_whole(keys: KeyScope, sizes: &[u32]) {
    run(|reactor| async move {
        let (server, service) = reactor.serve(0).await;
        let pool = pool(32);
        let client = reactor.client(&pool, keys);
        let before = (packets(0), tcp_segments());
        let pairs = sizes.iter().flat_map(|put| sizes.iter().map(move |get| (*put, *get)));
        let specs: Vec<EchoSpec> = (0..)
            .zip(pairs)
            .map(|(id, (put_len, get_len))| EchoSpec { put_len, get_len, ..EchoSpec::new(id) })
            .collect();
        let calls = specs.iter().map(|spec| echo(&client, server.address(), &pool, *spec));
        join_all(calls).await.into_iter().for_each(|result| result.expect("a reply"));
        let bytes: u64 = specs.iter().map(|spec| u64::from(spec.put_len + spec.get_len)).sum();
        assert!((packets(0) - before.0) * PACKET_BYTES_MAX >= bytes, "the adapter moved it all");
        assert_eq!(tcp_segments(), before.1, "TCP moved nothing");
        assert_eq!(server.stats().requests, specs.len() as u64);
        assert!(server.stats().in_flight_bytes_max > 1 << 20, "several reads were in flight");
        assert_eq!(pool.stats().used_bytes, 0);
        reactor.until("the server's pool is free", || service.pool.stats().used_bytes == 0).await;
        assert!(server.stop(LONG).await);
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_payload_of_every_size_moves_over_the_adapter() {
    every_size_arrives_whole(KeyScope::Window, &[0, 1, 4096, 65_537, 1 << 20]);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn payload_also_moves_without_memory_windows() {
    every_size_arrives_whole(KeyScope::Registration, &[0, 1, 4095, 4096, 65_537, 1 << 20]);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_a_revoked_key_is_rejected_by_the_adapter() {
    for keys in [KeyScope::Window, KeyScope::Registration] {
        run(|reactor| async move {
            let verbs = Verbs::with_key_scope(&reactor.rt, &reactor.uring, &pool(2), keys);
            let at = format!("{}:0", RAILS[0]).parse().expect("an address");
            conformance::check_revoked_key(&verbs, at).await;
        });
    }
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn long_bodies_and_more_requests_than_the_send_queue_holds_arrive() {
    run(|reactor| async move {
        let (server, _) = reactor.serve(0).await;
        let pool = pool(16);
        let client = reactor.client(&pool, KeyScope::Window);
        for round in 0..3_u64 {
            let spec = |id: u64| EchoSpec {
                put_len: 4096,
                get_len: 4096,
                ..EchoSpec::new(round * 1000 + id)
            };
            let calls = (0..500).map(|id| echo(&client, server.address(), &pool, spec(id)));
            join_all(calls).await.into_iter().for_each(|result| result.expect("a reply"));
        }
        // One window, so that its key wraps around.
        let client = reactor.client(&pool, KeyScope::Window);
        for id in 0..300 {
            let spec = EchoSpec { get_len: 100, ..EchoSpec::new(id) };
            echo(&client, server.address(), &pool, spec).await.expect("a reply");
        }
        let mut request = EchoSpec::new(1).request(&pool, LONG).expect("no buffers");
        request.body.resize(1 << 20, 7);
        let body = request.body.clone();
        assert!(client.call(server.address(), request).await.expect("a reply").body == body);
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_timed_out_request_keeps_its_sink_until_the_late_write_is_over() {
    run(|reactor| async move {
        let (server, _) = reactor.serve(0).await;
        let pool = pool(4);
        let client = reactor.client(&pool, KeyScope::Window);
        echo(&client, server.address(), &pool, EchoSpec::new(0)).await.expect("connected");
        let spec = EchoSpec { get_len: 1 << 20, delay_ms: 3000, ..EchoSpec::new(1) };
        let request = spec.request(&pool, Duration::from_secs(1)).expect("buffers");
        assert!(matches!(client.call(server.address(), request).await, Err(CallError::TimedOut)));
        assert_eq!(pool.stats().used_bytes, 1 << 20);
        reactor.until("the sink is free", || pool.stats().used_bytes == 0).await;
        assert_eq!(server.stats().accepted, 1, "the reply freed it, not a reconnect");
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn cancelled_read_keeps_lent_memory_until_no_write_can_land() {
    run(|reactor| async move {
        let (server, _) = reactor.serve(0).await;
        let pool = pool(4);
        let client = reactor.client(&pool, KeyScope::Window);
        echo(&client, server.address(), &pool, EchoSpec::new(0)).await.expect("connected");
        assert!(cancel_lent_read(&reactor.rt, &client, server.address(), &pool, 400).await);
        assert!(!cancel_lent_read(&reactor.rt, &client, server.address(), &pool, 5000).await);
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn the_reason_for_a_refused_handshake_reaches_the_client() {
    run(|reactor| async move {
        let (server, _) = reactor.serve(0).await;
        let pool = pool(2);
        let foreign = Identity { cluster: vec![2; 16], ..identity(Role::Client, "client") };
        let config =
            ClientConfig { connect_limit: LONG, ..ClientConfig::new(foreign, pool.clone()) };
        let verbs = std::rc::Rc::new(Verbs::new(&reactor.rt, &reactor.uring, &pool));
        let client = Client::new(&reactor.rt, verbs, config);
        let error =
            echo(&client, server.address(), &pool, EchoSpec::new(0)).await.expect_err("refused");
        assert!(
            matches!(&error, CallError::Rejected(why) if why.contains("another cluster")),
            "{error}"
        );
    });
}
