//! Applies the limits to the requests of clients.
//!
//! A *paced* client has drawn its tokens. The shard only reports the traffic of an unprivileged
//! one, so that a false claim is found. For any other client, the shard draws the tokens itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_context::payer::{is_paced, payer_of};
use bb_proto::qos::{Class, Draw, GetTerms, Payer};
use bb_proto::{Code, Failure, Kind};
use bb_qos::{Cost, Gate, Link, RecentMap, send_draw};
use bb_runtime::Rt;
use bb_transport::{Address, CallFuture, Incoming, Outgoing, Response};
use futures_util::future::join_all;

use crate::FileContext;

/// The longest delay of one attempt of a request.
const DELAY_MAX: Duration = Duration::from_secs(30);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long gates and the verdicts on users are kept.
const LIFETIME: Duration = Duration::from_secs(30);

impl Link for FileContext {
    fn rt(&self) -> &Rt {
        &self.rt
    }

    fn map(&self) -> Rc<ClusterMap> {
        self.shared.map()
    }

    fn send(&self, to: &Address, request: Outgoing) -> CallFuture {
        self.caller.call(to, request)
    }
}

/// The gates of one service of a shard.
pub struct Throttle {
    ctx: FileContext,
    link: Rc<dyn Link>,
    /// By payer, and by whether the gate checks a paced client.
    gates: RecentMap<(Payer, bool), Rc<Gate>>,
    /// The traffic of paced clients since the last report, by user.
    served: RefCell<BTreeMap<u32, Cost>>,
    /// The users whose paced clients have exceeded a limit.
    suspects: RecentMap<u32, ()>,
}

/// An admitted request.
pub struct Admitted {
    cost: Cost,
    gate: Option<Rc<Gate>>,
    audited_user: Option<u32>,
}

impl Throttle {
    /// Creates the gates of one service.
    pub fn new(ctx: FileContext) -> Rc<Self> {
        Rc::new(Self {
            link: Rc::new(ctx.clone()),
            ctx,
            gates: RecentMap::new(LIFETIME),
            served: RefCell::default(),
            suspects: RecentMap::new(LIFETIME),
        })
    }

    /// The gate of a payer, under the current rules.
    pub fn gate(&self, payer: Payer, job: &str, is_check: bool) -> Rc<Gate> {
        let create = || Rc::new(Gate::new(payer, job, is_check));
        let gate = self.gates.keep((payer, is_check), self.ctx.rt.cached_now(), create);
        if gate.stamp() < self.ctx.shared.rules_stamp() {
            let mut terms = self.ctx.shared.rules().terms(payer);
            terms.limits.retain(|limit| !is_check || limit.subject.is_user());
            gate.set_terms(terms);
        }
        gate
    }

    /// Waits until `gate` admits `cost`.
    pub async fn pay(&self, gate: &Gate, cost: Cost) {
        if !gate.try_admit(cost) {
            Box::pin(gate.admit(&self.link, cost)).await;
        }
    }

    /// False for a paced client that is trusted, because it is root's or authentication is off.
    pub fn concerns(request: &Incoming) -> bool {
        !is_paced(&request.header) || request.peer.user(0) != 0
    }

    /// Admits a request that moves file data.
    pub async fn admit_data(&self, request: &Incoming) -> Result<Admitted, Failure> {
        let header = &request.header;
        let cost = Cost::of_request(header.kind, header.target, &request.body).unwrap_or_default();
        if is_paced(header) {
            return self.admit_paced(request, cost).await;
        }
        // The one byte makes an inline read wait for the cost of the earlier ones.
        let cost = if header.kind == Kind::GetInline { Cost::data(1) } else { cost };
        self.admit(request, payer_of(request), cost.with(Class::Operations, 1)).await
    }

    /// Admits a paced client's request. It waits only if its user has exceeded a limit.
    pub async fn admit_paced(&self, request: &Incoming, cost: Cost) -> Result<Admitted, Failure> {
        let uid = request.peer.user(0);
        let gate = match self.suspects.get(&uid, self.ctx.rt.cached_now()) {
            Some(()) => self.admit(request, Payer { uid, ..Payer::default() }, cost).await?.gate,
            None => None,
        };
        Ok(Admitted { cost, gate, audited_user: Some(uid) })
    }

    /// Delays a request until its tokens are drawn. Just before it would time out, the client is
    /// told to retry.
    pub async fn admit(
        &self,
        request: &Incoming,
        payer: Payer,
        cost: Cost,
    ) -> Result<Admitted, Failure> {
        let gate = self.gate(payer, "", is_paced(&request.header));
        let wait = match request.header.deadline_ms {
            0 => DELAY_MAX,
            ms => DELAY_MAX.min(Duration::from_millis(ms.into()) * 3 / 4),
        };
        let paid = self.ctx.rt.timeout(wait, self.pay(&gate, cost)).await;
        paid.map_err(|_| {
            Failure::new(Code::Busy, "the request waits for the limit of a QoS rule")
        })?;
        Ok(Admitted { cost, gate: Some(gate), audited_user: None })
    }

    /// Counts a request that was served. The cost of an inline read follows from its reply.
    pub fn finish(self: &Rc<Self>, admitted: Admitted, inline_read: Option<&Response>) {
        let Admitted { mut cost, gate, audited_user } = admitted;
        if let Some(reply) = inline_read {
            cost = Cost::data(reply.payload.iter().map(|part| part.len() as u64).sum());
            gate.inspect(|gate| gate.charge(cost));
        }
        let Some(uid) = audited_user else { return };
        let mut served = self.served.borrow_mut();
        if served.is_empty() {
            self.ctx.rt.spawn(self.clone().report());
        }
        served.entry(uid).or_default().add(cost);
    }

    async fn report(self: Rc<Self>) {
        self.ctx.rt.sleep(REPORT_INTERVAL).await;
        let (rules, mut draws) = (self.ctx.shared.rules(), Vec::new());
        for (uid, cost) in self.served.take() {
            let terms =
                GetTerms { payer: Payer { uid, ..Payer::default() }, stamp: rules.stamp().0 };
            for limit in rules.terms(terms.payer).limits.iter().filter(|one| one.subject.is_user())
            {
                let (bucket, served) = (limit.bucket, cost.get(limit.class()));
                draws.push(Draw { terms, bucket, served, ..Draw::default() });
            }
        }
        let report = async |draw: &Draw| {
            if send_draw(&*self.link, draw).await.is_some_and(|grant| grant.is_exceeded) {
                self.suspects.keep(draw.terms.payer.uid, self.ctx.rt.now(), || ());
            }
        };
        join_all(draws.iter().filter(|draw| draw.served > 0).map(report)).await;
    }
}
