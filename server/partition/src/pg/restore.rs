//! Restores the records of an abandoned home from the participants' stubs.

use bb_proto::{Fid, PartitionId, PgDescriptor};

use super::mutation::InlineBytes;
use super::{HomeRecord, Participant, PgTable};

impl PgTable {
    /// Adds a participant to a group's record. The first one's stub supplies the members.
    pub fn restore(&mut self, fid: Fid, descriptor: &PgDescriptor, participant: PartitionId) {
        let id = descriptor.pg;
        if self.tombstone(id).is_some() || descriptor.members().is_empty() {
            return;
        }
        let at = self.reference(id).unwrap_or_else(|| {
            self.insert(
                fid,
                descriptor.clone(),
                Some(HomeRecord::default()),
                InlineBytes::default(),
            )
        });
        let Some(pg) = self.slab.record_mut(at) else { return };
        let before = pg.memory_bytes();
        let Some(home) = pg.home.as_mut().filter(|home| !home.dead) else { return };
        if let Err(place) = home.participants.binary_search_by_key(&participant, |p| p.partition) {
            home.participants
                .insert(place, Participant { partition: participant, released: false });
        }
        let added = pg.memory_bytes() - before;
        self.totals.record_bytes += added;
        self.check_references(at);
    }
}
