//! Connects quality of service to a shard's dispatch and to its job statistics.

use std::rc::Rc;

use bb_files::throttle::Throttle;
use bb_proto::Kind;
use bb_proto::qos::Throttled;
use bb_transport::{Incoming, Role, Service, ServiceReply};

use super::Shard;
use crate::qos::RuleRegistry;

impl Shard {
    pub(super) fn rule_registry(&self) -> RuleRegistry {
        RuleRegistry { ctx: (&self.ctx).into(), membership: self.membership().clone() }
    }

    /// The recent waits for this node's token buckets. Call it on the first shard.
    pub fn throttled(&self) -> Vec<Throttled> {
        self.coordinator.waits.rows(None)
    }

    /// Whether a request must take [`Self::serve_limited`].
    #[inline]
    pub(super) fn is_limited(&self, request: &Incoming) -> bool {
        use Kind::{Append, Commit, GetBlock, GetInline, ReadThrough};
        self.ctx.shared.rules_stamp().has_rules()
            && request.peer.role == Role::Client
            && matches!(request.header.kind, Commit | Append | GetBlock | GetInline | ReadThrough)
            && Throttle::concerns(request)
    }

    pub(super) async fn serve_limited(self: Rc<Self>, request: Incoming) -> ServiceReply {
        let (kind, target) = (request.header.kind, request.header.target);
        let admitted = match self.throttle.admit_data(&request).await {
            Ok(admitted) => admitted,
            Err(failure) => return (Err(failure), self.load_report(kind, target)),
        };
        let reply = self.clone().serve(request).await;
        if let Ok(response) = &reply.0 {
            self.throttle.finish(admitted, (kind == Kind::GetInline).then_some(response));
        }
        reply
    }

    /// Adds the waits to the job statistics, in any partition of this node, in an endless loop.
    pub(super) async fn record_waits(self: Rc<Self>) {
        loop {
            let rows = self.coordinator.waits.next_step().await;
            for index in (0..self.id().count).filter(|_| !rows.is_empty()) {
                let rows = rows.clone();
                let record = async move |shard: Rc<Self>| {
                    let partitions: Vec<_> = shard.partitions().collect();
                    shard.sessions.ledger().record_waits(&partitions, rows).await
                };
                if self.links.call(index, record).await {
                    break;
                }
            }
        }
    }
}
