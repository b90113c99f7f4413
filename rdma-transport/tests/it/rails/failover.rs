//! Which rail carries a call as rails fail, heal and change.

use bb_proto::RailProtocol::{Tcp, Verbs};
use bb_proto::ServiceClass::{self, Client as BULK, Control as CONTROL, Replication as METADATA};
use bb_proto::observations::LinkFault;
use bb_transport::sim::PathFault;
use bb_transport::{Caller, ConnectionLimits, ConnectionTable};
use futures_util::future::join_all;

use super::fixture::{Fixture, MAIN, ms, run, verbs};
use crate::common::{EchoSpec, rail};

const LANES: [ServiceClass; 3] = [CONTROL, METADATA, BULK];

/// Keeps calling for longer than the maximum backoff on a standby route.
async fn outlast_backoff(f: &Fixture, class: ServiceClass) {
    for _ in 0..15 {
        f.time_to_success(class, ms(1000)).await;
        f.rt.sleep(ms(1000)).await;
    }
}

#[test]
fn bulk_spreads_over_the_best_tier_and_control_stays_on_one_rail() {
    run(&[rail("eth1", Tcp), verbs("ib0"), verbs("ib1")], async |f| {
        f.spread(BULK, 2).await;
        let expected = [("ib0".to_owned(), 20), ("ib1".to_owned(), 20)];
        assert_eq!(f.spread(BULK, 40).await, expected.into());
        f.spread(CONTROL, 2).await;
        assert_eq!(f.routes(CONTROL).await, ["ib0"]);
    });
}

#[test]
fn a_silent_rail_is_left_within_a_second_and_used_again_after_it_heals() {
    for protocol in [Verbs, Tcp] {
        run(&[rail("fast", protocol)], async |f| {
            assert_eq!(f.routes(CONTROL).await, ["fast"]);
            f.set_failed("fast", true);
            let outage = f.time_to_success(CONTROL, ms(10_000)).await;
            assert!(outage < ms(1200), "{outage:?}");
            assert_eq!(f.client.stats().failovers, 1);
            assert_eq!(f.spread(CONTROL, 1000).await, [(MAIN.to_owned(), 1000)].into());
            f.set_failed("fast", false);
            outlast_backoff(f, CONTROL).await;
            assert_eq!(f.routes(CONTROL).await, ["fast"]);
        });
    }
}

#[test]
fn every_lane_moves_to_the_other_rail_of_its_tier() {
    for (protocol, class) in [Verbs, Tcp].into_iter().flat_map(|p| LANES.map(|class| (p, class))) {
        run(&[rail("a", protocol), rail("b", protocol)], async |f| {
            f.spread(class, 2).await;
            f.set_failed("a", true);
            outlast_backoff(f, class).await;
            assert_eq!(f.routes(class).await, ["b"]);
            f.set_failed("a", false);
            f.set_failed("b", true);
            outlast_backoff(f, class).await;
            assert_eq!(f.routes(class).await, ["a"]);
        });
    }
}

#[test]
fn control_leaves_two_silent_rails_before_a_node_is_suspected() {
    for protocol in [Verbs, Tcp] {
        run(&[rail("a", protocol), rail("b", protocol)], async |f| {
            f.spread(CONTROL, 2).await;
            f.set_failed("a", true);
            f.set_failed("b", true);
            let outage = f.time_to_success(CONTROL, ms(250)).await;
            assert!(outage < ms(2000), "{outage:?}");
            assert_eq!(f.routes(CONTROL).await, [MAIN]);
        });
    }
}

#[test]
fn a_slow_or_paused_server_causes_no_failover() {
    for protocol in [Verbs, Tcp] {
        run(&[rail("a", protocol), rail("b", protocol)], async |f| {
            let call_all = async |spec| {
                let results = join_all(LANES.map(|class| f.call(spec, class, ms(60_000)))).await;
                assert!(results.iter().all(Result::is_ok), "{results:?}");
            };
            call_all(EchoSpec { delay_ms: 20_000, ..EchoSpec::new(1) }).await;
            for pause_ms in [500, 5000, 29_000] {
                f.service.resumes_at.set(f.rt.now() + ms(pause_ms));
                call_all(EchoSpec::new(2)).await;
            }
            assert_eq!(f.client.stats().failovers, 0);
        });
    }
}

#[test]
fn calls_fall_back_tier_by_tier_to_the_main_address() {
    for class in LANES {
        run(&[verbs("ib0"), rail("eth1", Tcp)], async |f| {
            f.set_failed("ib0", true);
            assert_eq!(f.routes(class).await, ["eth1"]);
            f.set_failed("eth1", true);
            outlast_backoff(f, class).await;
            assert_eq!(f.routes(class).await, [MAIN]);
        });
    }
}

#[test]
fn a_rail_that_refuses_connections_is_skipped_at_once() {
    run(&[], async |f| {
        f.client.set_rails(&[(MAIN, &[verbs("absent")])]);
        f.transfer(BULK, ms(10)).await.expect("the main address works");
    });
}

#[test]
fn calls_use_the_rails_while_the_main_address_is_down() {
    run(&[verbs("ib0"), verbs("ib1")], async |f| {
        f.set_failed(MAIN, true);
        for class in LANES {
            f.transfer(class, ms(10)).await.expect("a rail works");
        }
        f.set_failed("ib0", true);
        for class in LANES {
            outlast_backoff(f, class).await;
            assert_eq!(f.routes(class).await, ["ib1"]);
        }
    });
}

#[test]
fn a_new_map_adds_keeps_and_removes_rails() {
    run(&[verbs("ib0"), verbs("ib1")], async |f| {
        assert_eq!(f.routes(BULK).await, ["ib0", "ib1"]);
        f.client.set_rails(&[(MAIN, &[verbs("ib1")])]);
        assert_eq!(f.routes(BULK).await, ["ib1"]);
        let stats = f.server.stats();
        assert_eq!((stats.accepted, stats.connections), (2, 1), "ib1 keeps its connection");
        f.client.set_rails(&[(MAIN, &[])]);
        assert_eq!(f.routes(BULK).await, [MAIN]);
        f.client.set_rails(&[(MAIN, &[verbs("ib0")])]);
        f.spread(BULK, 1).await;
        assert_eq!(f.routes(BULK).await, ["ib0"]);
    });
}

#[test]
fn calls_with_short_deadlines_reach_a_later_tier() {
    for (class, limit_ms) in [(CONTROL, 600), (BULK, 6200)] {
        run(&[verbs("ib0"), rail("eth1", Tcp)], async |f| {
            f.set_failed("ib0", true);
            f.set_failed("eth1", true);
            let outage = f.time_to_success(class, ms(50)).await;
            assert!(outage < ms(limit_ms), "{class:?}: {outage:?}");
        });
    }
}

#[test]
fn a_flapping_rail_is_used_less_and_less() {
    run(&[rail("fast", Tcp)], async |f| {
        for step in 0..400 {
            f.set_failed("fast", step % 10 == 9);
            f.time_to_success(CONTROL, ms(10_000)).await;
            f.rt.sleep(ms(500)).await;
        }
        let failovers = f.client.stats().failovers;
        assert!((2..=8).contains(&failovers), "{failovers} failovers in 40 outages");
    });
}

#[test]
fn a_rail_that_went_silent_returns_only_if_it_carries_large_messages() {
    run(&[rail("fast", Tcp)], async |f| {
        assert_eq!(f.routes(CONTROL).await, ["fast"]);
        f.set_failed("fast", true);
        f.time_to_success(CONTROL, ms(10_000)).await;
        f.set_failed("fast", false);
        // The test's own calls are smaller, so they keep working on the main address.
        f.net.set_path_fault(&"client".into(), &MAIN.into(), Some(PathFault::DropsAbove(20_000)));
        outlast_backoff(f, CONTROL).await;
        assert_eq!(f.spread(CONTROL, 10).await.get(MAIN), Some(&10));
        f.net.heal_all();
        outlast_backoff(f, CONTROL).await;
        assert_eq!(f.routes(CONTROL).await, ["fast"]);
    });
}

#[test]
fn a_probe_fails_only_if_no_route_carries_large_messages() {
    run(&[verbs("ib0")], async |f| {
        let probe = f.client.link_probe(&MAIN.into()).expect("a network");
        f.set_failed(MAIN, true);
        assert_eq!(probe.run(ms(1000)).await, Ok(()));
        f.set_failed("ib0", true);
        assert_eq!(probe.run(ms(1000)).await, Err(LinkFault::NoReply));
        f.net.heal_all();
        f.net.set_path_fault(&"client".into(), &MAIN.into(), Some(PathFault::DropsAbove(1500)));
        assert_eq!(probe.run(ms(1000)).await, Err(LinkFault::LargeMessages));
        f.net.heal_all();
        assert_eq!(probe.run(ms(1000)).await, Ok(()));
    });
}

#[test]
fn a_long_request_makes_its_peer_unresponsive_only_if_pings_are_lost_too() {
    run(&[], async |f| {
        let call = f.call(EchoSpec { delay_ms: 20_000, ..EchoSpec::new(1) }, BULK, ms(30_000));
        let sample = async {
            for is_failed in [false, true] {
                f.set_failed(MAIN, is_failed);
                let mut peers = Vec::new();
                for _ in 0..20 {
                    f.rt.sleep(ms(250)).await;
                    peers.extend(f.client.sample_unresponsive());
                }
                assert_eq!(peers.contains(&MAIN.into()), is_failed);
            }
        };
        assert!(futures_util::future::join(call, sample).await.0.is_err());
    });
}

#[test]
fn a_rail_is_reported_while_it_is_down_and_its_server_replies() {
    for (protocol, heals) in [(Verbs, true), (Tcp, true), (Tcp, false)] {
        run(&[rail("a", protocol), rail("b", protocol)], async |f| {
            let table = ConnectionTable::new(ConnectionLimits::default(), &[]);
            f.client.report_down_rails(table.clone());
            let after = async |seconds: u64| {
                f.rt.sleep(ms(1000 * seconds)).await;
                table.status(f.rt.now()).down_rails
            };
            f.spread(CONTROL, 2).await;
            assert!(after(10).await.is_empty());
            f.set_failed("a", true);
            f.time_to_success(CONTROL, ms(1000)).await;
            after(10).await;
            for _ in 0..60 {
                assert_eq!(after(1).await, ["a"]);
            }
            for address in ["a", "b", MAIN] {
                f.set_failed(address, !heals);
            }
            assert!(after(20).await.is_empty());
        });
    }
}
