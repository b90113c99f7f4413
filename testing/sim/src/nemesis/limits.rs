//! QoS rules that come and go during a scenario's other faults. They may delay calls, but must not
//! change any result.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::qos::{Class, RuleChange, Scope, Subject};

use crate::workload::RunContext;
use crate::world::Operator;

const INTERVAL_MAX: Duration = Duration::from_secs(4);
const LIFETIME_MAX_MS: u64 = 20_000;

/// Sets random rules until the operations of the run are used up.
pub async fn change_limits(ctx: Rc<RunContext>) {
    let world = &ctx.world;
    let Ok(operator) = Operator::new(world) else { return };
    while ctx.remaining.get() > 0 && !ctx.has_failed() {
        let subject = match world.draw(5) {
            0 => Subject::user(0),
            1 => Subject::new(Scope::DefaultJob, ""),
            2 => Subject::new(Scope::Job, "1"),
            3 => Subject::new(Scope::Node, "client1"),
            _ => Subject::new(Scope::Path, "/"),
        };
        let class = world.choose(Class::ALL.into(), 1)[0];
        let unit = if class == Class::Operations { 100 } else { 2 << 20 };
        let change = RuleChange {
            weight: u32::try_from(world.draw(4) * 50).ok(),
            lifetime_ms: Some(1 + world.draw(LIFETIME_MAX_MS)),
            ..RuleChange::limit(subject, class, unit << world.draw(4))
        };
        ctx.log_event(|| change.to_string());
        // The cluster may be down.
        if operator.set_rule(change).await.is_ok() {
            world.tally.borrow_mut().rules += 1;
        }
        // Each change starts an epoch, and a site pauses its clients until the map has settled.
        let before = ctx.remaining.get();
        while before > 0 && ctx.remaining.get() == before {
            world.sleep_up_to(INTERVAL_MAX).await;
        }
    }
}
