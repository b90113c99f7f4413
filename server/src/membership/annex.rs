//! Distributes the annex of the cluster map. A node installs it before the map that it came with.

use bb_cluster::Annex;
use bb_proto::meta::GetMapReply;
use prost::Message;

use super::{Membership, ViewChange};

impl Membership {
    /// Installs `annex` on all shards, if it is newer than the current one.
    pub(super) fn install_annex(&self, annex: &Annex) {
        if annex.epoch > self.shared.annex().epoch {
            self.shared.set_annex(annex.clone());
            self.local.persist_annex(annex);
            self.publish(ViewChange { map: true, ..ViewChange::default() });
        }
    }

    /// Installs the annex of a reply, if it has one.
    pub(super) fn accept_annex(&self, reply: &GetMapReply) {
        match Annex::decode_annex(&reply.annex) {
            Ok(annex) => self.install_annex(&annex),
            Err(error) => tracing::debug!(%error, "ignoring the annex of a cluster map"),
        }
    }

    /// Adds the annex to a reply, if the caller wants it and has an older one.
    pub(super) fn with_annex(&self, reply: GetMapReply, known: Option<u64>) -> GetMapReply {
        let annex = self.shared.annex();
        if known.is_none_or(|epoch| epoch >= annex.epoch) {
            return reply;
        }
        GetMapReply { annex: annex.encode_to_vec(), ..reply }
    }
}
