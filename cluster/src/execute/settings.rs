//! The `Settings`, `Policy`, `AutoPrestage` and `Quota` commands. Each applies all given settings or none.

use super::{Effect, Outcome};
use crate::command::{AutoPrestage, Settings};
use crate::limits::{BACKUPS_MAX, DRIFT_MS, INTERVAL_MS, LEASE_MS};
use crate::map::{ClusterMap, Quota};
use crate::policy::Policy;

/// Every map and every delta carries the directories, so their paths must stay small.
const AUTO_PRESTAGE_BYTES_MAX: usize = 16 << 10;
/// They carry the quotas too, at about 14 bytes each.
const QUOTAS_MAX: usize = 4096;

fn ensure(holds: bool, why: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.into()) }
}

pub(super) fn settings(map: &mut ClusterMap, new: Settings) -> Outcome {
    let data = new.data.unwrap_or(map.data);
    let parity = new.parity.unwrap_or(map.parity);
    let backups = new.backups.unwrap_or(map.backups);
    let lease_ms = new.lease_ms.unwrap_or(map.lease_ms);
    let drift_ms = new.drift_ms.unwrap_or(map.drift_ms);
    let heartbeat_ms = new.heartbeat_ms.unwrap_or(map.heartbeat_ms);
    let suspect_ms = new.suspect_ms.unwrap_or(map.suspect_ms);
    let deterministic = new.deterministic.unwrap_or(map.deterministic);
    ensure((1..=16).contains(&data) && parity <= 4, "the geometry must be between 1+0 and 16+4")?;
    ensure(backups <= BACKUPS_MAX, "the metadata can have at most 4 backups")?;
    ensure(
        parity <= backups,
        "the geometry must not have more parity blocks than the metadata has backups",
    )?;
    // Check the times only if the command sets one: an old single-node map may have none.
    let times = [new.lease_ms, new.drift_ms, new.heartbeat_ms, new.suspect_ms];
    if times.iter().any(Option::is_some) {
        ensure(LEASE_MS.contains(&lease_ms), "the lease must be 100 ms to 20 s")?;
        ensure(DRIFT_MS.contains(&drift_ms), "the drift must be 1 ms to 20 s")?;
        let intervals = [heartbeat_ms, suspect_ms];
        ensure(
            intervals.iter().all(|ms| INTERVAL_MS.contains(ms)),
            "the heartbeat interval and suspect timeout must be 1 ms to 10 minutes",
        )?;
        ensure(drift_ms >= lease_ms / 100, "the drift must be at least 1 % of the lease")?;
        ensure(
            suspect_ms > heartbeat_ms,
            "the suspect timeout must exceed the heartbeat interval",
        )?;
        // A node renews its lease six times per lease, and is marked down after three suspect
        // timeouts without a renewal.
        ensure(
            suspect_ms >= lease_ms / 10,
            "the suspect timeout must be at least a tenth of the lease, or running nodes would be \
             marked down between two renewals",
        )?;
    }
    let before = values(map);
    map.data = data;
    map.parity = parity;
    map.backups = backups;
    map.lease_ms = lease_ms;
    map.drift_ms = drift_ms;
    map.heartbeat_ms = heartbeat_ms;
    map.suspect_ms = suspect_ms;
    map.deterministic = deterministic;
    Ok(if values(map) == before { Effect::Unchanged } else { Effect::Changed })
}

pub(super) fn policy(map: &mut ClusterMap, new: Policy) -> Outcome {
    let merged = map.policy().with(new)?;
    if merged == map.policy() {
        return Ok(Effect::Unchanged);
    }
    map.policy = Some(merged);
    Ok(Effect::Changed)
}

pub(super) fn auto_prestage(map: &mut ClusterMap, new: &AutoPrestage) -> Outcome {
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    let names = new.directory.strip_prefix(b"/");
    ensure(
        names.is_some_and(|names| names.is_empty() || names.split(|c| *c == b'/').all(is_name)),
        "the directory must be an absolute path in normal form",
    )?;
    match (map.auto_prestage.binary_search(&new.directory), new.on) {
        (Ok(at), false) => drop(map.auto_prestage.remove(at)),
        (Err(at), true) => {
            let bytes: usize = map.auto_prestage.iter().map(Vec::len).sum();
            ensure(
                bytes + new.directory.len() <= AUTO_PRESTAGE_BYTES_MAX,
                "the paths with auto-prestage would exceed 16 KiB; name a parent directory instead",
            )?;
            map.auto_prestage.insert(at, new.directory.clone());
        }
        _ => return Ok(Effect::Unchanged),
    }
    Ok(Effect::Changed)
}

pub(super) fn quota(map: &mut ClusterMap, new: Quota) -> Outcome {
    if map.quota(new.gid) == new.limit_bytes {
        return Ok(Effect::Unchanged);
    }
    match map.quotas.binary_search_by_key(&new.gid, |quota| quota.gid) {
        Ok(at) if new.limit_bytes.is_none() => drop(map.quotas.remove(at)),
        Ok(at) => map.quotas[at] = new,
        Err(at) => {
            ensure(map.quotas.len() < QUOTAS_MAX, "at most 4,096 groups can have a quota")?;
            map.quotas.insert(at, new);
        }
    }
    Ok(Effect::Changed)
}

const fn values(map: &ClusterMap) -> ([u32; 7], bool) {
    let times = [map.lease_ms, map.drift_ms, map.heartbeat_ms, map.suspect_ms];
    let [lease, drift, heartbeat, suspect] = times;
    ([map.data, map.parity, map.backups, lease, drift, heartbeat, suspect], map.deterministic)
}
