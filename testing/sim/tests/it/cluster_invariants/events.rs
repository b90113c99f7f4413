//! The event log and the annex in a running cluster.

use bb_cluster::{AnnexChange, AnnexSettings, Command, Event, EventKind, EventLog, EventQuery};
use bb_proto::Kind;
use bb_proto::cluster::Propose;
use bb_proto::meta::{decode, encode};
use bb_sim::world::{Operator, World};

use super::{FAILOVER_TIME, in_cluster};

/// The log, which all running nodes must agree on, voters or not.
async fn read_log(world: &World) -> Vec<Event> {
    let (operator, mut logs) = (Operator::new(world).expect("an operator"), Vec::new());
    for machine in world.machines.iter().filter(|machine| machine.is_serving()) {
        let reply = operator.call(&machine.address, Kind::Events, encode(&EventQuery::default()));
        logs.push(decode::<EventLog>(&reply.await.expect("replies")).expect("decodes"));
    }
    assert!(logs.iter().all(|log| *log == logs[0]));
    logs.remove(0).events
}

#[test]
fn events_and_annex_survive_the_leader_and_a_power_cut() {
    in_cluster(6, |world| async move {
        let stop = Command::annex(AnnexChange::Settings(AnnexSettings { rebalance: Some(false) }));
        let body = encode(&Propose { command: stop.encode_command() });
        let operator = Operator::new(&world).unwrap();
        operator.call(&world.first().address, Kind::AdminPropose, body).await.unwrap();
        for node in world.nodes() {
            let ctx = node.context();
            ctx.shared
                .record_event(&ctx.rt, Event::new(EventKind::Fence, ctx.shared.node.0, "own"));
        }
        world.rt.sleep(FAILOVER_TIME).await;
        let before = read_log(&world).await;
        assert_eq!(before.iter().filter(|event| event.text == "own").count(), 6);

        let leader = world.nodes()[0].membership().leader().unwrap().0;
        let machine = world.machines.iter().find(|machine| machine.entry().unwrap().id == leader);
        machine.unwrap().take_out();
        world.rt.sleep(FAILOVER_TIME).await;
        let after = read_log(&world).await;
        let new = after.strip_prefix(&before[..]).unwrap();
        let kinds: Vec<&str> = new.iter().map(|event| event.kind.as_str()).collect();
        assert_eq!(kinds, ["leader", "down", "failover"]);

        for machine in &world.machines {
            if machine.is_serving() {
                machine.cut_power();
                machine.start();
            }
        }
        world.rt.sleep(FAILOVER_TIME * 3).await;
        assert!(read_log(&world).await.starts_with(&after));
        assert_eq!(world.nodes().len(), 5);
        for node in world.nodes() {
            let annex = node.context().shared.annex();
            assert!(!annex.settings.rebalance());
            assert_eq!(annex.outage(leader).unwrap().since_ms, new[1].time_ms);
        }
    });
}
