//! Cluster settings for ejection, rebuild, scrub, unmap, and automatic sync and purge.

use prost::Message;

/// The settings. An unset field has its default, which the method of the same name returns.
///
/// In [`crate::Change::Policy`], the fields that are set replace the current values.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Policy {
    /// The leader ejects a node that has been down for this many seconds. Negative: never.
    #[prost(sint32, optional, tag = "1", default = "600")]
    pub eject_after_s: Option<i32>,
    /// A group that the next failure would make unreadable is rebuilt once its missing member's
    /// node has been down for this many seconds. Negative: only after the ejection.
    #[prost(sint32, optional, tag = "2", default = "60")]
    pub rebuild_after_s: Option<i32>,
    /// The share of the time that rebuild may run on a node while clients use it, 1 to 100.
    #[prost(uint32, optional, tag = "3", default = "20")]
    pub rebuild_percent: Option<u32>,
    /// Seconds between the starts of two background scrub passes. Negative: no background scrub.
    #[prost(sint32, optional, tag = "4", default = "604800")]
    pub scrub_interval_s: Option<i32>,
    /// Rate limit of the background scrub on each device, in MiB per second.
    #[prost(uint32, optional, tag = "5", default = "50")]
    pub scrub_mib_per_s: Option<u32>,
    /// A busy device is unmapped when this share of it has been written since it was last unmapped.
    /// Negative: never.
    #[prost(sint32, optional, tag = "6", default = "90")]
    pub unmap_percent: Option<i32>,
    /// Rate limit of unmap on each device, in MiB per second.
    #[prost(uint32, optional, tag = "7", default = "4096")]
    pub unmap_mib_per_s: Option<u32>,
    /// Files are synced automatically while dirty data takes more than this share of the buffer.
    /// Negative: never.
    #[prost(sint32, optional, tag = "8", default = "50")]
    pub sync_percent: Option<i32>,
    /// Clean data is purged automatically while less than this share of the buffer is free.
    /// Negative: never.
    #[prost(sint32, optional, tag = "9", default = "20")]
    pub purge_percent: Option<i32>,
}

impl Policy {
    /// Returns these settings with the fields that `new` sets replaced.
    ///
    /// # Errors
    /// The reason, if a value is out of range.
    pub(crate) fn with(self, new: Self) -> Result<Self, String> {
        let merged = Self {
            eject_after_s: new.eject_after_s.or(self.eject_after_s),
            rebuild_after_s: new.rebuild_after_s.or(self.rebuild_after_s),
            rebuild_percent: new.rebuild_percent.or(self.rebuild_percent),
            scrub_interval_s: new.scrub_interval_s.or(self.scrub_interval_s),
            scrub_mib_per_s: new.scrub_mib_per_s.or(self.scrub_mib_per_s),
            unmap_percent: new.unmap_percent.or(self.unmap_percent),
            unmap_mib_per_s: new.unmap_mib_per_s.or(self.unmap_mib_per_s),
            sync_percent: new.sync_percent.or(self.sync_percent),
            purge_percent: new.purge_percent.or(self.purge_percent),
        };
        if !(1..=100).contains(&merged.rebuild_percent()) {
            return Err("the rebuild share must be 1 to 100 %".into());
        }
        if merged.unmap_percent() > 100 {
            return Err("the unmap threshold must be at most 100 %".into());
        }
        if merged.sync_percent() > 100 || merged.purge_percent() > 100 {
            return Err("the sync and purge thresholds must be at most 100 %".into());
        }
        if merged.scrub_mib_per_s() == 0 || merged.unmap_mib_per_s() == 0 {
            return Err("a rate limit must be at least 1 MiB/s".into());
        }
        Ok(merged)
    }
}
