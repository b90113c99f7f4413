//! Tells the servers for which user, job and directory each request is sent.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::qos::{Class, PACED, Payer, Stamp, name_hash};
use bb_proto::{Fid, Kind};
use bb_qos::{Cost, Gate, capability_in};
use bb_runtime::Instant;
use bb_transport::{Account, Address, CallFuture, Caller, Outgoing};

use super::batch_job::BatchJob;

pub(crate) fn payer_of(uid: u32, job: Option<&BatchJob>) -> Payer {
    Payer { uid, job: job.map_or(0, |job| name_hash(job.id.as_bytes())), ..Payer::default() }
}

const fn account(payer: Payer) -> Account {
    Account { node: PACED | payer.path, uid: payer.uid, job: payer.job }
}

/// Sends a client's requests. One for file data belongs to the payer of the file's latest call.
pub(crate) struct Payers {
    caller: Rc<dyn Caller>,
    own: Payer,
    stamp: Cell<Stamp>,
    /// When a server has last reported the stamp.
    pub confirmed_at: Cell<Instant>,
    has_others: Cell<bool>,
    is_active: Cell<bool>,
    files: RefCell<BTreeMap<Fid, Rc<Gate>>>,
}

impl Payers {
    pub fn new(caller: Rc<dyn Caller>, own: Payer) -> Self {
        Self {
            caller,
            own,
            stamp: Cell::default(),
            confirmed_at: Cell::default(),
            has_others: Cell::new(false),
            is_active: Cell::new(false),
            files: RefCell::default(),
        }
    }

    /// False while no rule exists and the client has only its own payer. Calls then need no gate.
    #[inline]
    pub const fn is_active(&self) -> bool {
        self.is_active.get()
    }

    #[inline]
    pub const fn stamp(&self) -> Stamp {
        self.stamp.get()
    }

    #[inline]
    pub fn note_stamp(&self, stamp: Stamp, now: Instant) {
        self.confirmed_at.set(now);
        if stamp > self.stamp() {
            self.stamp.set(stamp);
            self.is_active.set(stamp.has_rules() || self.has_others.get());
            if !self.is_active() {
                self.files.take();
            }
        }
    }

    pub fn note_payer(&self, payer: Payer) {
        if payer != self.own {
            self.has_others.set(true);
            self.is_active.set(true);
        }
    }

    pub fn assign(&self, fid: Fid, gate: &Rc<Gate>) {
        self.files.borrow_mut().insert(fid, gate.clone());
    }

    #[inline]
    pub fn forget(&self, fid: Fid) {
        if self.is_active() {
            self.files.borrow_mut().remove(&fid);
        }
    }

    /// The gate of a file's payer, if it has any limit.
    #[inline]
    pub fn limited_gate(&self, fid: Fid) -> Option<Rc<Gate>> {
        if !self.stamp().has_rules() {
            return None;
        }
        self.files.borrow().get(&fid).filter(|gate| gate.is_limited()).cloned()
    }

    /// The bytes that may be read ahead of a file's calls.
    #[inline]
    pub fn headroom(&self, fid: Fid) -> u64 {
        self.limited_gate(fid).map_or(u64::MAX, |gate| data_headroom(&gate))
    }

    #[inline(never)]
    fn call_for_file(&self, to: &Address, request: Outgoing) -> CallFuture {
        let (kind, capability) = (request.kind, capability_in(request.kind, &request.body));
        let Some(gate) = capability.and_then(|of| self.files.borrow().get(&of.fid).cloned()) else {
            return self.caller.call_as(to, request, account(self.own));
        };
        let cost = gate.is_limited().then(|| Cost::of_request(kind, request.target, &request.body));
        let call = self.caller.call_as(to, request, account(gate.payer()));
        let Some(cost) = cost.flatten() else { return call };
        Box::pin(async move {
            let reply = call.await?;
            let received = reply.payload.as_ref().map_or(0, |payload| payload.len() as u64);
            gate.settle(if kind == Kind::GetInline { Cost::data(received) } else { cost });
            Ok(reply)
        })
    }
}

pub(crate) fn data_headroom(gate: &Gate) -> u64 {
    gate.headroom(Class::Bandwidth).min(gate.headroom(Class::Network))
}

impl Caller for Payers {
    #[inline]
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        if self.is_active() {
            return self.call_for_file(to, request);
        }
        self.caller.call_as(to, request, account(self.own))
    }

    fn write_peers_max(&self) -> Option<usize> {
        self.caller.write_peers_max()
    }
}
