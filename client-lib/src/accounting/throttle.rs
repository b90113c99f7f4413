//! Makes calls wait for the limits of their user, job, node and directory (decision 59).
//!
//! A call waits before it starts. It then has no deadline, and holds no memory that the calls of
//! other jobs need.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_proto::meta::{self, NamespaceOp, NamespaceReply};
use bb_proto::qos::{Class, GetTerms, Limit, Payer, Stamp, Terms};
use bb_proto::{Code, Kind};
use bb_qos::{Cost, Directories, FairQueue, Gate, Link, RecentMap};
use bb_runtime::{Instant, Rt};
use bb_transport::{Address, CallFuture, Outgoing};

use super::payers::data_headroom;
use super::usage::{Charge, Delivered, Meter};
use crate::client::Client;
use crate::connection::rpc::{Request, Rpc};
use crate::connection::session::Session;
use crate::error::Result;
use crate::file::File;
use crate::file::inode::Inode;
use crate::namespace::ReplyDetail;
use crate::read::{ReadExtent, index};
use crate::waiting::{Cause, Wait};

/// A limited read or write proceeds in pieces of at least this size.
const PIECE_BYTES_MIN: u64 = 1 << 20;
/// The session's server has reported the newest rules. After this time, any server is asked.
const TERMS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a read or write waits for the rule of its file's directory.
const PATH_RULE_TIMEOUT: Duration = Duration::from_secs(1);
const GATE_LIFETIME: Duration = Duration::from_secs(300);
/// The bytes of several users' writes that wait for memory in the order of their arrival.
const WRITE_WINDOW_BYTES: u64 = 1 << 20;
const WRITE_TURN_WAIT_MAX: Duration = Duration::from_secs(2);

/// The gates of a client.
pub(crate) struct Throttle {
    rpc: Rpc,
    session: Rc<Session>,
    link: Rc<dyn Link>,
    gates: RecentMap<Payer, Rc<Gate>>,
    directories: Directories,
    writes: FairQueue,
}

impl Throttle {
    pub fn new(rpc: &Rpc, session: &Rc<Session>) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            link: Rc::new(rpc.clone()),
            gates: RecentMap::new(GATE_LIFETIME),
            directories: Directories::default(),
            writes: FairQueue::new(rpc.rt(), WRITE_WINDOW_BYTES),
        }
    }

    /// Whether any QoS rule exists.
    #[inline]
    pub fn has_rules(&self) -> bool {
        self.rpc.payers().stamp().has_rules()
    }

    async fn gate(&self, meter: &Meter, path: u32) -> Result<Rc<Gate>> {
        let (payer, stamp) = (Payer { path, ..meter.payer() }, self.rpc.payers().stamp());
        let create = || Rc::new(Gate::new(payer, meter.job_id(), false));
        let gate = self.gates.keep(payer, self.rpc.rt().cached_now(), create);
        if gate.stamp() < stamp {
            gate.set_terms(Box::pin(self.terms(payer, stamp)).await?);
        }
        Ok(gate)
    }

    async fn terms(&self, payer: Payer, stamp: Stamp) -> Result<Terms> {
        if !stamp.has_rules() {
            return Ok(Terms { stamp: stamp.0, ..bb_qos::Rules::default().terms(payer) });
        }
        let body = || meta::encode(&GetTerms { payer, stamp: stamp.0 });
        let call =
            self.rpc.call_once(self.session.partition(), Request::new(Kind::QosTerms, body()));
        let reply = match self.rpc.rt().timeout(TERMS_TIMEOUT, call).await {
            Ok(Ok(reply)) => reply,
            _ => self.rpc.call_any(Kind::QosTerms, body).await?,
        };
        Ok(meta::decode(&reply.body)?)
    }

    async fn pay(&self, gate: &Gate, cost: Cost) {
        if !gate.try_admit(cost) {
            Box::pin(gate.admit(&self.link, cost)).await;
        }
    }

    /// Pays for the parts of a read that come from the backing file system.
    pub async fn admit_gaps(&self, gate: Rc<Gate>, plans: &[ReadExtent]) {
        let gaps = plans.iter().filter(|plan| plan.is_gap());
        let bytes = gaps.map(|gap| gap.range.end - gap.range.start).sum();
        self.pay(&gate, Cost::only(Class::BfsBandwidth, bytes)).await;
    }
}

impl Link for Rpc {
    fn rt(&self) -> &Rt {
        self.rt()
    }

    fn map(&self) -> Rc<ClusterMap> {
        self.map()
    }

    fn send(&self, to: &Address, request: Outgoing) -> CallFuture {
        self.caller().call(to, request)
    }

    fn draw_failed(&self) {
        let rpc = self.clone();
        self.rt().spawn(async move { rpc.refresh_map().await });
    }

    fn waiting(&self, limit: &Limit, since: Instant) {
        self.waiting(Wait::new(since, Duration::ZERO), Cause::Throttled(limit));
    }
}

impl Client {
    /// Sends a namespace operation when its limits allow that.
    pub(crate) async fn admitted_op(
        &self,
        mut op: NamespaceOp,
        detail: ReplyDetail,
    ) -> Result<NamespaceReply> {
        if self.inner.throttle.has_rules() {
            Box::pin(self.admit_op(&mut op)).await?;
        }
        if self.inner.trees.may_have_trees() {
            let with_trees = || {
                self.inner.trees.namespace_op_with_trees(
                    &self.credentials,
                    op,
                    detail,
                    self.registers,
                )
            };
            return bb_runtime::boxed(with_trees).await;
        }
        self.inner.files.send_namespace_op(&self.credentials, op, detail).await
    }

    pub(crate) async fn admit_op(&self, op: &mut NamespaceOp) -> Result<()> {
        let path = match self.inner.rpc.payers().stamp().has_path_operations() {
            true => Box::pin(self.path_rule(op)).await?,
            false => 0,
        };
        let gate = self.inner.throttle.gate(&self.meter, path).await?;
        self.inner.throttle.pay(&gate, Cost::only(Class::Operations, 1)).await;
        Ok(())
    }

    pub(crate) async fn path_rule(&self, op: &mut NamespaceOp) -> Result<u32> {
        let (inner, stamp) = (&self.inner, self.inner.rpc.payers().stamp());
        let ask = async |probe| match inner
            .files
            .send_namespace_op(&self.credentials, probe, ReplyDetail::Attributes)
            .await
        {
            Ok(reply) => Ok(Some(reply.path_rule)),
            Err(error) if error.errno() == libc::ETIMEDOUT || error.is(Code::NoSession) => {
                Err(error)
            }
            Err(_) => Ok(None),
        };
        inner.throttle.directories.rule_of(inner.rt(), (stamp, self.credentials.uid), op, ask).await
    }

    /// Looks up the rule of an open file after the rules have changed. That needs the backing file
    /// system, and the file's reads and writes do not. If the reply is late, they go on under the
    /// file's earlier rule until it arrives.
    async fn renew_path_rule(
        &self,
        inode: &Rc<Inode>,
        mut probe: NamespaceOp,
        stamp: Stamp,
    ) -> Result<()> {
        let earlier = inode.path_rule.get();
        inode.path_rule.set((stamp, earlier.1));
        let client = self.clone();
        let inode = Rc::downgrade(inode);
        let lookup = self.inner.rt().spawn(async move {
            let found = client.path_rule(&mut probe).await;
            if let Some(inode) = inode.upgrade().filter(|inode| inode.path_rule.get().0 == stamp) {
                // After a failure, the next call asks again.
                inode.path_rule.set(found.as_ref().map_or(earlier, |rule| (stamp, *rule)));
            }
            found.map(drop)
        });
        match self.inner.rt().timeout(PATH_RULE_TIMEOUT, lookup).await {
            Ok(Ok(result)) => result,
            _ => Ok(()),
        }
    }
}

impl File {
    /// The gate of a call on this file. The file's next requests belong to its payer.
    pub(crate) async fn gate(&self, meter: &Meter) -> Result<Rc<Gate>> {
        let (inner, file) = (&self.client.inner, self.current());
        let (stamp, known) = (inner.rpc.payers().stamp(), &file.inode.path_rule);
        if known.get().0 < stamp && file.local.is_none() {
            match file.proof().filter(|_| stamp.has_paths()) {
                Some(proof) => {
                    let probe = NamespaceOp::Fstat(proof);
                    Box::pin(self.client.renew_path_rule(&file.inode, probe, stamp)).await?;
                }
                None => known.set((stamp, 0)),
            }
        }
        let gate = inner.throttle.gate(meter, known.get().1).await?;
        if file.local.is_none() {
            inner.rpc.payers().assign(file.fid(), &gate);
        }
        Ok(gate)
    }

    /// Waits until a call that moves `bytes` may start.
    pub(crate) async fn admit(&self, meter: &Meter, bytes: usize) -> Result<()> {
        let (inner, gate) = (&self.client.inner, self.gate(meter).await?);
        let (mut left, mut calls) = (bytes, 1);
        while left > 0 || calls > 0 {
            let piece = left.min(piece_bytes(&gate));
            inner.throttle.pay(&gate, transfer(piece, std::mem::take(&mut calls))).await;
            left -= piece;
        }
        Ok(())
    }

    /// Waits until a read may start. A long one is done here instead, in pieces, and its length is
    /// returned. Without `counted`, the read is a part of a call that has been admitted.
    pub(crate) async fn admit_read(
        &self,
        out: &mut [u8],
        offset: u64,
        charge: Charge<'_>,
    ) -> Result<Option<usize>> {
        let inner = &self.client.inner;
        let gate = match inner.rpc.payers().limited_gate(self.fid()).filter(|_| !charge.is_call()) {
            Some(of_call) => of_call,
            None => self.gate(charge.meter()).await?,
        };
        let len = out.len().min(index(self.size_hint().saturating_sub(offset)));
        let calls = charge.is_call().into();
        let most =
            || piece_bytes(&gate).min(index(gate.headroom(Class::BfsBandwidth).max(16 << 20)));
        if len <= most() {
            inner.throttle.pay(&gate, transfer(len, calls)).await;
            return Ok(None);
        }
        inner.throttle.pay(&gate, transfer(0, calls)).await;
        let part = Charge::Part(charge.meter());
        let mut done = 0;
        while done < out.len() {
            let end = out.len().min(done.saturating_add(most()));
            done += Box::pin(self.read_at(&mut out[done..end], offset + done as u64, part, None))
                .await?;
            if done < end {
                break;
            }
        }
        // The parts have counted the bytes.
        charge.count(Delivered::default());
        Ok(Some(done))
    }

    /// Buffers the first `len` bytes of a write, each piece when its limits allow that.
    pub(crate) async fn write_admitted(
        &self,
        datas: &[&[u8]],
        offset: u64,
        len: usize,
        meter: &Meter,
    ) -> Result<()> {
        let (inner, mut done) = (&self.client.inner, 0);
        for data in datas {
            let mut rest = &data[..data.len().min(len - done)];
            while !rest.is_empty() {
                let gate = self.gate(meter).await?;
                let (piece, later) = rest.split_at(rest.len().min(piece_bytes(&gate)));
                inner.throttle.pay(&gate, transfer(piece.len(), (done == 0).into())).await;
                let writes = &inner.throttle.writes;
                let _turn =
                    writes.enter(gate.share(), piece.len() as u64, WRITE_TURN_WAIT_MAX).await;
                inner.writer.write(&self.inode, offset + done as u64, piece).await?;
                (rest, done) = (later, done + piece.len());
            }
        }
        Ok(())
    }

    /// False if a queue of a few MiB of writes would wait long for their limits.
    pub(crate) fn may_queue_writes(&self) -> bool {
        self.client.inner.rpc.payers().limited_gate(self.fid()).is_none_or(|gate| {
            data_headroom(&gate) >= 8 << 20 && gate.headroom(Class::Operations) >= 1_024
        })
    }
}

fn piece_bytes(gate: &Gate) -> usize {
    index(data_headroom(gate).max(PIECE_BYTES_MIN))
}

fn transfer(bytes: usize, calls: u64) -> Cost {
    Cost::data(bytes as u64).with(Class::Operations, calls)
}
