//! The table of cluster settings. It defines [`Policy`], and gives `bbadm cluster get`, `bbadm
//! cluster set` and the server's log their names, help texts and units.

use prost::Message;

use crate::setting::{Setting, Storage, Unit};

/// A row has the name, the [`Unit`], the help text, and one of these:
///
/// - `policy(..)` declares a field of [`Policy`]. A new setting belongs in the annex.
/// - `map(..)` names a field that both the cluster map and [`crate::Settings`] have.
/// - `other(..)` gives any [`Storage`].
macro_rules! settings {
    ($(
        $name:literal, $unit:ident, $help:literal,
        $(
            $(#[$doc:meta])+
            policy($field:ident: $type:ident, $wire:ident, tag = $tag:tt, default = $default:tt)
        )?
        $(map($map_field:ident))?
        $(other($storage:expr))?;
    )*) => {
        /// The settings of background work. An unset field has its default, which the method of the
        /// same name returns.
        ///
        /// In [`crate::Change::Policy`], the fields that are set replace the current values.
        #[derive(Clone, Copy, PartialEq, Eq, Message)]
        pub struct Policy {
            $($(
                $(#[$doc])+
                #[prost($wire, optional, tag = $tag, default = $default)]
                pub $field: Option<$type>,
            )?)*
        }

        impl Policy {
            /// Returns these settings with the fields that `new` sets replaced.
            ///
            /// # Errors
            /// The reason, if a value is out of range.
            pub(crate) fn with(self, new: Self) -> Result<Self, String> {
                let merged = Self { $($($field: new.$field.or(self.$field),)?)* };
                $($(Unit::$unit.check($name, merged.$field().into())?;)?)*
                Ok(merged)
            }
        }

        /// All settings, in the order in which they are shown.
        pub static SETTINGS: &[Setting] = &[$(Setting {
            name: $name,
            help: $help,
            unit: Unit::$unit,
            $(storage: Storage::Policy {
                read: |policy| policy.$field().into(),
                given: |policy| policy.$field.map(i64::from),
                only: |number| {
                    Some(Policy { $field: Some(number.try_into().ok()?), ..Policy::default() })
                },
            },)?
            $(storage: Storage::Map {
                read: |map| map.$map_field,
                field: |settings| &mut settings.$map_field,
            },)?
            $(storage: $storage,)?
        }),*];
    };
}

settings! {
    "geometry", Geometry,
    "Data and parity blocks of new parity groups, as N+K",
    other(Storage::Geometry);

    "placement", Placement,
    "How devices are chosen for new parity groups: least-loaded or deterministic",
    other(Storage::Placement);

    "metadata-backups", Backups,
    "Backups of each metadata partition; at least K",
    map(backups);

    "sync-threshold", Threshold,
    "Share of the buffer that dirty data may take before it is synced, or never",
    /// Files are synced automatically while dirty data takes more than this share of the buffer.
    /// Negative: never.
    policy(sync_percent: i32, sint32, tag = "8", default = "50");

    "purge-threshold", Threshold,
    "Share of the buffer that is kept free by purging clean data, or never",
    /// Clean data is purged automatically while less than this share of the buffer is free.
    /// Negative: never.
    policy(purge_percent: i32, sint32, tag = "9", default = "20");

    "eject-after", Seconds,
    "How long a node may be down before it is ejected, or never",
    /// The leader ejects a node that has been down for this many seconds. Negative: never.
    policy(eject_after_s: i32, sint32, tag = "1", default = "600");

    "rebuild-after", Seconds,
    "How long a node may be down before groups without spare parity are rebuilt, or never",
    /// A group that the next failure would make unreadable is rebuilt once its missing member's
    /// node has been down for this many seconds. Negative: only after the ejection.
    policy(rebuild_after_s: i32, sint32, tag = "2", default = "60");

    "rebuild-share", Share,
    "Share of the time that the rebuild may use while clients are active",
    /// The share of the time that rebuild may run on a node while clients use it, 1 to 100.
    policy(rebuild_percent: u32, uint32, tag = "3", default = "20");

    "scrub-interval", Seconds,
    "Time between two background scrub passes, or never",
    /// Seconds between the starts of two background scrub passes. Negative: no background scrub.
    policy(scrub_interval_s: i32, sint32, tag = "4", default = "604800");

    "scrub-rate", Rate,
    "Rate limit of the background scrub on each device",
    /// Rate limit of the background scrub on each device, in MiB per second.
    policy(scrub_mib_per_s: u32, uint32, tag = "5", default = "50");

    "unmap-threshold", Threshold,
    "Share of modified blocks at which a busy device is unmapped, or never",
    /// A busy device is unmapped when this share of it has been written since it was last unmapped.
    /// Negative: never.
    policy(unmap_percent: i32, sint32, tag = "6", default = "90");

    "unmap-rate", Rate,
    "Rate limit of unmap on each device",
    /// Rate limit of unmap on each device, in MiB per second.
    policy(unmap_mib_per_s: u32, uint32, tag = "7", default = "4096");

    "sync-age", Seconds,
    "How long dirty data rests before it is synced, or never",
    other(Storage::Annex {
        read: crate::Annex::sync_age_seconds,
        change: crate::AnnexChange::SyncAge,
    });

    "job-retention", Seconds,
    "How long the statistics of a job step are kept after its last call",
    other(Storage::Annex {
        read: crate::Annex::job_retention_seconds,
        change: crate::AnnexChange::JobRetention,
    });

    "directory-leases", Switch,
    "Whether mounts may reuse the lookup of a directory for 100 ms",
    other(Storage::Annex {
        read: |annex| annex.has_directory_leases().into(),
        change: |number| crate::AnnexChange::DirectoryLeases(number != 0),
    });

    "read-cache", Switch,
    "Whether data that is read again enters the buffer",
    other(Storage::Annex {
        read: |annex| annex.read_cache.unwrap_or(false).into(),
        change: |number| crate::AnnexChange::ReadCache(number != 0),
    });

    "keep-share", Share,
    "Share of the buffer that pinned, kept and scratch data may take; a user gets a quarter of it",
    other(Storage::Annex {
        read: |annex| annex.keep_percent().into(),
        change: crate::AnnexChange::KeepShare,
    });

    "lease", Millis,
    "Length of a node's lease; a failover waits for its end",
    map(lease_ms);

    "lease-drift", Millis,
    "Allowance for clock drift during one lease",
    map(drift_ms);

    "heartbeat", Millis,
    "Time between two heartbeats",
    map(heartbeat_ms);

    "suspect-after", Millis,
    "How long a node may miss heartbeats before it is reported to the leader",
    map(suspect_ms);

    "partitions", Count,
    "Number of metadata partitions; read-only",
    other(Storage::Fixed(|map| map.partition_count().into()));

    "region", Mib,
    "Region size of files; read-only",
    other(Storage::Fixed(|map| (1 << map.region_log2) >> 20));
}

/// Finds a setting by its name, in any letter case and with `_` for `-`.
pub fn setting_named(name: &str) -> Option<&'static Setting> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    SETTINGS.iter().find(|setting| setting.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, ClusterMap, SettingValue};

    fn policy(name: &str, number: i64) -> Policy {
        match setting_named(name).and_then(|row| row.change(SettingValue::Number(number))) {
            Some(Change::Policy(policy)) => policy,
            other => panic!("{name}: {other:?}"),
        }
    }

    #[test]
    fn released_settings_keep_their_encoding_and_default() {
        for (name, one, default) in [
            ("eject-after", [1 << 3, 2], 600),
            ("rebuild-after", [2 << 3, 2], 60),
            ("rebuild-share", [3 << 3, 1], 20),
            ("scrub-interval", [4 << 3, 2], 604_800),
            ("scrub-rate", [5 << 3, 1], 50),
            ("unmap-threshold", [6 << 3, 2], 90),
            ("unmap-rate", [7 << 3, 1], 4096),
            ("sync-threshold", [8 << 3, 2], 50),
            ("purge-threshold", [9 << 3, 2], 20),
        ] {
            assert_eq!(policy(name, 1).encode_to_vec(), one, "{name}");
            let value = setting_named(name)
                .map(|row| row.read(&ClusterMap::default(), &crate::Annex::default()));
            assert_eq!(value, Some(SettingValue::Number(default)), "{name}");
        }
    }

    #[test]
    fn change_is_range_checked_and_keeps_the_other_settings() {
        let old = policy("eject-after", -1);
        for (name, good, bad) in [
            ("rebuild-share", 1, 0),
            ("rebuild-share", 100, 101),
            ("sync-threshold", 100, 101),
            ("purge-threshold", -7, 101),
            ("unmap-threshold", 0, 101),
            ("scrub-rate", 1, 0),
            ("unmap-rate", 1, 0),
        ] {
            let new = policy(name, good);
            assert_eq!(old.with(new), Ok(Policy { eject_after_s: Some(-1), ..new }));
            assert!(old.with(policy(name, bad)).is_err_and(|why| why.starts_with(name)), "{name}");
        }
    }

    #[test]
    fn each_change_is_described_by_its_own_row_only() {
        for setting in SETTINGS
            .iter()
            .filter(|row| !matches!(row.storage, Storage::Fixed(_) | Storage::Annex { .. }))
        {
            let change = setting
                .change(setting.read(&ClusterMap::default(), &crate::Annex::default()))
                .expect("fits");
            let rows = SETTINGS.iter().filter(|row| row.describe(&change).is_some());
            assert_eq!(rows.map(|row| row.name).collect::<Vec<_>>(), [setting.name]);
        }
    }
}
