//! Serves the token buckets that hash to this node. They are not stored, so any node can take over.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::bucket_coordinator;
use bb_context::Shared;
use bb_context::authorize::{check_server, owner};
use bb_context::payer::verified;
use bb_proto::accounting::{JOB_BYTES_MAX, clipped};
use bb_proto::meta::{decode, encode};
use bb_proto::qos::{Draw, GetTerms, Grant, Payer, Terms, Throttled};
use bb_proto::{Code, Failure};
use bb_qos::{Bucket, RecentMap};
use bb_runtime::Rt;
use bb_transport::{Incoming, Peer, Response, Role};

use super::waits::Waits;

/// An idle bucket keeps its evidence against a client for this long.
const BUCKET_LIFETIME: Duration = Duration::from_secs(3_600);

pub(crate) struct Coordinator {
    rt: Rt,
    shared: Rc<Shared>,
    /// By [`Draw::bucket`] and [`Draw::is_check`].
    buckets: RecentMap<(u64, bool), Rc<Bucket>>,
    pub waits: Waits,
}

impl Coordinator {
    pub fn new(rt: &Rt, shared: Rc<Shared>) -> Self {
        let buckets = RecentMap::new(BUCKET_LIFETIME);
        Self { rt: rt.clone(), shared, buckets, waits: Waits::new(rt.clone()) }
    }

    fn terms(&self, asked: GetTerms, peer: &Peer) -> Result<(Payer, Terms), Failure> {
        if asked.stamp > self.shared.rules_stamp().0 {
            return Err(Failure::new(Code::Busy, "this node has older QoS rules"));
        }
        let payer =
            if peer.role == Role::Client { verified(asked.payer, peer) } else { asked.payer };
        Ok((payer, self.shared.rules().terms(payer)))
    }

    pub fn serve_terms(&self, request: &Incoming) -> Result<Response, Failure> {
        let peer = &request.peer;
        let (_, mut terms) = self.terms(decode(&request.body)?, peer)?;
        // The data path must not wait for the user database, so administrators are not exempt.
        if let Some(uid @ 1..) = owner(&self.shared, peer)? {
            terms.limits.iter_mut().for_each(|limit| limit.subject.hide_path_from(uid));
        }
        Ok(Response::body(encode(&terms)))
    }

    pub async fn serve_draw(&self, request: &Incoming) -> Result<Response, Failure> {
        let draw: Draw = decode(&request.body)?;
        if draw.is_check || draw.served > 0 {
            check_server(&request.peer)?;
        }
        let (payer, Terms { limits, share, .. }) = self.terms(draw.terms, &request.peer)?;
        let Some(limit) = limits.into_iter().find(|limit| limit.bucket == draw.bucket) else {
            return Ok(Response::body(encode(&Grant::default())));
        };
        // Without its lease, this node may have been replaced.
        let map = self.shared.map();
        if bucket_coordinator(&map, draw.bucket).is_none_or(|node| node.id != self.shared.node.0)
            || !self.shared.lease.is_valid(map.epoch)
        {
            return Err(Failure::new(Code::Fenced, "this node does not hold the token bucket"));
        }
        let create = || Bucket::new(&self.rt, limit.rate);
        let bucket = self.buckets.keep((draw.bucket, draw.is_check), self.rt.now(), create);
        bucket.set_rate(limit.rate);
        let mut grant = Grant { rate: limit.rate, ..Grant::default() };
        if draw.served > 0 {
            grant.is_exceeded = bucket.audit(limit.class(), draw.served);
        } else {
            let on_wait = || {
                self.waits.begin(Throttled {
                    uid: payer.uid,
                    job: clipped(&draw.job, JOB_BYTES_MAX).to_owned(),
                    subject: limit.subject,
                    class: limit.class,
                    rule: limit.rule,
                    ..Throttled::default()
                })
            };
            let waited = Duration::from_millis(draw.waited_ms);
            grant.amount = bucket.draw(share, draw.amount, waited, on_wait).await;
        }
        Ok(Response::body(encode(&grant)))
    }
}
