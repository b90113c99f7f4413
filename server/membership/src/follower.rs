//! Fetches, installs and passes on the cluster map and its annex. A node installs an annex before
//! the map that it came with.

mod voting;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_cluster::{
    Annex, AnnexDelta, AnnexHistory, Audience, ClusterMap, MapDelta, MapHistory, MapUpdate,
    NodeEntry, NodeState,
};
use bb_commitlog::Log;
use bb_proto::meta::{GetMap, GetMapReply, Parcel, decode};
use bb_proto::{Failure, Kind, NodeId};
use bb_transport::{Address, Peer, Role};
use prost::Message;

use crate::NODE_REMOVED;
use crate::env::Env;
use crate::leader::Leader;
use crate::local::LocalStore;
use crate::parcels::PART_BYTES;
use crate::process::Process;
use crate::propose::Proposer;
use crate::raft::group::RaftGroup;
use crate::report::send_report;
use crate::shards::ViewChange;

/// The only part that changes this node's map and annex. It acts on each new map.
pub(crate) struct MapFollower {
    env: Rc<Env>,
    log: Rc<Log>,
    local: Rc<LocalStore>,
    process: Rc<Process>,
    group: Rc<RaftGroup>,
    leader: Rc<Leader>,
    proposer: Rc<Proposer>,
    /// Computes deltas up to this node's current map.
    history: RefCell<MapHistory>,
    /// A task of [`Self::refresh_map`] is running.
    fetching: Cell<bool>,
    annex_history: RefCell<AnnexHistory>,
    /// A task of [`Self::fetch_large_annex`] is running.
    is_fetching_annex: Cell<bool>,
}

impl MapFollower {
    pub(crate) fn new(
        env: Rc<Env>,
        log: Rc<Log>,
        local: Rc<LocalStore>,
        process: Rc<Process>,
        group: Rc<RaftGroup>,
        leader: Rc<Leader>,
        proposer: Rc<Proposer>,
    ) -> Rc<Self> {
        let history = RefCell::new(MapHistory::new(&env.shared.map()));
        let fetching = Cell::new(false);
        Rc::new(Self {
            env,
            log,
            local,
            process,
            group,
            leader,
            proposer,
            history,
            fetching,
            annex_history: RefCell::default(),
            is_fetching_annex: Cell::new(false),
        })
    }

    /// Requests a newer map, from `from` or from the leader.
    pub(crate) fn refresh_map(self: &Rc<Self>, from: Option<NodeId>) {
        let this = self.clone();
        if !self.fetching.replace(true) {
            self.env.rt.spawn(async move {
                this.fetch_map(from).await;
                let was_fetching = this.fetching.replace(false);
                assert!(was_fetching, "one task refreshes the map");
            });
        }
    }

    /// Starts to fetch the map from a random other node.
    pub(crate) fn refresh_map_from_peer(self: &Rc<Self>) {
        if let Some(peer) = self.env.random_peer() {
            let this = self.clone();
            self.env.rt.spawn(async move { this.fetch_map(Some(peer)).await });
        }
    }

    /// Fetches the latest map from `from`, or from the leader.
    pub(crate) async fn fetch_map(self: &Rc<Self>, from: Option<NodeId>) {
        let request = self.map_request();
        let result = match from {
            Some(node) => self.env.call_node(node, Kind::GetMap, &request).await,
            None => self.group.call_leader(Kind::GetMap, &request).await,
        };
        self.accept_map_reply(result);
    }

    /// Fetches the latest map from a peer whose address the current map lacks.
    pub(crate) async fn fetch_map_at(self: &Rc<Self>, address: &Address) {
        let result = self.env.call_address(address, Kind::GetMap, &self.map_request()).await;
        self.accept_map_reply(result);
    }

    fn map_request(&self) -> GetMap {
        GetMap {
            epoch: self.env.shared.map().epoch,
            deltas: true,
            annex_epoch: Some(self.env.shared.annex().epoch),
        }
    }

    fn accept_map_reply(self: &Rc<Self>, result: Result<Vec<u8>, Failure>) {
        match result.and_then(|body| decode::<GetMapReply>(&body)) {
            Ok(reply) => self.apply_map_update(&reply),
            Err(failure) => tracing::debug!(%failure, "failed to fetch the cluster map"),
        }
    }

    pub(crate) fn apply_map_update(self: &Rc<Self>, reply: &GetMapReply) {
        if !self.accept_annex(reply) {
            return;
        }
        let map = if reply.delta.is_empty() {
            if reply.map.is_empty() {
                return;
            }
            ClusterMap::decode_map(&reply.map)
        } else {
            MapDelta::decode_delta(&reply.delta)
                .and_then(|delta| delta.apply(&self.env.shared.map()))
        };
        match map {
            Ok(map) => self.install_map(map),
            // Either another update arrived first, or the sender runs another version. The latter
            // repeats often, so log at debug level.
            Err(error) => tracing::debug!(%error, "ignoring a cluster map update"),
        }
    }

    /// Installs the annex of a reply, if it has one. Returns false if the reply's map must wait for an
    /// annex that this node lacks.
    fn accept_annex(self: &Rc<Self>, reply: &GetMapReply) -> bool {
        if let Some(parcel) = &reply.annex_parcel {
            self.fetch_large_annex(parcel.clone());
            return false;
        }
        if reply.annex_delta.is_empty() {
            return self.install_encoded_annex(&reply.annex);
        }
        let Ok(delta) = decode::<AnnexDelta>(&reply.annex_delta) else { return false };
        let epoch = delta.annex.epoch;
        if let Some(annex) = delta.apply(&self.env.shared.annex()) {
            self.install_annex(&annex);
        }
        self.env.shared.annex().epoch >= epoch
    }

    fn install_encoded_annex(&self, bytes: &[u8]) -> bool {
        Annex::decode_annex(bytes)
            .map(|annex| self.install_annex(&annex))
            .inspect_err(|error| tracing::debug!(%error, "ignoring the annex of a cluster map"))
            .is_ok()
    }

    /// Starts to fetch an annex, and then the map from the same server.
    fn fetch_large_annex(self: &Rc<Self>, parcel: Parcel) {
        if self.is_fetching_annex.replace(true) {
            return;
        }
        let this = self.clone();
        self.env.rt.spawn(async move {
            let fetched = this.env.fetch_parcel(&parcel).await;
            this.is_fetching_annex.set(false);
            if fetched.is_ok_and(|bytes| this.install_encoded_annex(&bytes)) {
                this.fetch_map_at(&parcel.address.as_str().into()).await;
            }
        });
    }

    /// Installs `annex` on all shards, if it is newer than the current one.
    fn install_annex(&self, annex: &Annex) {
        let old = self.env.shared.annex();
        if annex.epoch > old.epoch {
            self.env.shared.set_annex(annex.clone());
            self.annex_history.borrow_mut().note(&old, &self.env.shared.annex());
            self.local.persist_annex(annex);
            self.process.publish(ViewChange { map: true, ..ViewChange::default() });
            self.process.notice_maintenance();
        }
    }

    /// Installs `map` if it is newer than the current one, and acts on it.
    fn install_map(self: &Rc<Self>, map: ClusterMap) {
        let before = self.env.shared.map();
        if map.epoch <= before.epoch {
            return;
        }
        self.history.borrow_mut().changed(&before, &map);
        let entry = map.node(self.env.shared.node).cloned();
        self.env.caller.set_rails(&map.rails());
        self.env.shared.set_map(map);
        self.local.persist_map(&self.env.shared.map());
        self.update_voter();
        let moves_replicas = self.env.lifecycle.has_joined() && self.stays_member(entry);
        self.process.publish(ViewChange { map: true, moves_replicas, ..ViewChange::default() });
    }

    /// Returns true if this process is active in the new map, and otherwise makes it exit.
    fn stays_member(self: &Rc<Self>, entry: Option<NodeEntry>) -> bool {
        if self.group.leading_voter().is_ok() {
            self.env.broadcast_epoch();
        }
        match entry {
            Some(node) if node.damaged || node.has_left() => {
                self.process.exit_permanently(NODE_REMOVED.to_owned());
            }
            Some(node) if node.is_active() && node.incarnation == self.env.shared.incarnation.0 => {
                return true;
            }
            _ => self.exit_as_marked_down(),
        }
        false
    }

    /// Makes this process exit because it was marked down. Its successor will not know which links
    /// were broken, so the leader is told first.
    fn exit_as_marked_down(self: &Rc<Self>) {
        let why = "the cluster has marked this node down".to_owned();
        if !self.env.has_broken_links()
            || self.env.shared.annex().is_excluded(self.env.shared.node.0)
        {
            return self.process.request_exit(why);
        }
        drop(self.process.end_lease());
        let this = self.clone();
        self.env.rt.spawn(async move {
            send_report(&this.env, &this.group).await;
            this.process.request_exit(why);
        });
    }

    pub(crate) fn get_map(self: &Rc<Self>, request: GetMap, peer: &Peer) -> GetMapReply {
        if let Some(voter) = &self.group.voter() {
            self.sync_from_raft(voter);
        }
        let audience = if peer.role == Role::Server { Audience::Trusted } else { Audience::User };
        let chunk_log2 = self.env.shared.chunk.encode();
        // A node that has never started has a map without its annex. Other servers need both.
        let own = self.env.shared.map().node(self.env.shared.node).map(NodeEntry::state);
        if request.annex_epoch.is_some() && own == Some(NodeState::Joining) {
            return GetMapReply { chunk_log2, ..GetMapReply::default() };
        }
        let mut reply =
            GetMapReply { chunk_log2, ..self.map_update(request.epoch, request.deltas, audience) };
        if request.epoch < self.env.shared.map().epoch {
            reply.domains = self.local.domains().by_node;
        }
        self.with_annex(reply, request.annex_epoch, peer.role)
    }

    /// Returns the update from `epoch` to the current map.
    pub(crate) fn map_update(&self, epoch: u64, deltas: bool, audience: Audience) -> GetMapReply {
        let map = self.env.shared.map();
        if !deltas {
            let map =
                if epoch >= map.epoch { Vec::new() } else { audience.view(&map).encode_map() };
            return GetMapReply { map, ..GetMapReply::default() };
        }
        match self.history.borrow_mut().update(&map, epoch, audience) {
            MapUpdate::Current => GetMapReply::default(),
            MapUpdate::Delta(delta) => GetMapReply { delta, ..GetMapReply::default() },
            MapUpdate::Whole(map) => GetMapReply { map, ..GetMapReply::default() },
        }
    }

    /// Adds the annex to a reply, if the caller wants it and has an older one.
    pub(crate) fn with_annex(
        &self,
        reply: GetMapReply,
        known: Option<u64>,
        role: Role,
    ) -> GetMapReply {
        let Some(known) = known else { return reply };
        let mut annex = self.env.shared.annex();
        // A node that has just started has only its stored map, which needs the stored annex.
        if annex.epoch == 0 {
            annex = Rc::new(self.local.annex().into());
        }
        if known >= annex.epoch {
            return reply;
        }
        if role == Role::Client {
            return GetMapReply { annex: annex.for_clients().encode_to_vec(), ..reply };
        }
        let delta = self.annex_history.borrow().delta(known, &annex);
        let delta =
            delta.filter(|delta| annex.has_format_24() && delta.encoded_len() <= PART_BYTES);
        if let Some(delta) = delta {
            return GetMapReply { annex_delta: delta.encode_to_vec(), ..reply };
        }
        let mut bytes = annex.encode_to_vec();
        match self.env.parcel_if_large(&annex, &mut bytes) {
            None => GetMapReply { annex: bytes, ..reply },
            annex_parcel => {
                GetMapReply { annex_parcel, map: Vec::new(), delta: Vec::new(), ..reply }
            }
        }
    }
}
