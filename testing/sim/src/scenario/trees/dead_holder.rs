//! On a calm cluster, a holder answers repeated calls itself. When its host then stops, it delays a
//! change by at most one lease.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::lease::LEASE;

use super::calls::Caller;
use super::{Race, TREE};
use crate::check::linearizable::Op;

const FILE: &str = "/top/tree/last";
const READS: [(Op<&str>, &str); 4] =
    [(Op::Stat, FILE), (Op::Stat, "/top/tree/missing"), (Op::List, TREE), (Op::OpenToRead, FILE)];
/// The change's own time, with delayed mailboxes and clock drift.
const SLACK: Duration = Duration::from_millis(750);
/// Passes in which the holder finds the tree, gets its lease and fills its cache.
const WARM_PASSES: u32 = 8;

pub async fn run(race: &Rc<Race>) -> Result<(), String> {
    let (ctx, rt) = (&race.ctx, race.ctx.rt());
    ctx.log_event(|| "directed test: a holder stops".to_owned());
    let (changer, mut holder) = (Caller::connect(race).await?, Caller::connect(race).await?);
    holder.uses_handles = false;
    changer.call(0, Op::Create { exclusive: true }, FILE).await;
    for pass in 0..=WARM_PASSES {
        rt.sleep(Duration::from_millis(400 + ctx.world.draw(400))).await;
        for (op, path) in READS {
            let (name, hits) = (op.name(), race.hits.get());
            holder.call(0, op, path).await;
            if pass == WARM_PASSES && race.hits.get() == hits {
                return Err(format!("a repeated {name} of {path} made a request"));
            }
        }
    }
    // Unlike a kill, this closes no connection.
    let (frozen, began) = (holder.process.rt.freeze(), rt.now());
    changer.call(0, Op::Unlink, FILE).await;
    changer.call(0, Op::Mkdir, "/top/tree/missing").await;
    let waited = rt.now().since(began);
    if waited > LEASE + SLACK {
        return Err(format!("a dead holder delayed two changes by {waited:?}"));
    }
    // The first call runs before any task of the holder could notice the expiry.
    drop(frozen);
    for (op, path) in ctx.world.choose(READS.to_vec(), READS.len()) {
        holder.call(0, op, path).await;
    }
    Ok(())
}
