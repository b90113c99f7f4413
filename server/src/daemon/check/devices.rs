//! Judges the stores: against what `bbd format` needs, or against the cluster map.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use bb_blockstore::Superblock;
use bb_cluster::{ClusterMap, DeviceState};
use bb_nvme::DeviceAddress;

use super::Finding;
use super::cluster::Cluster;
use super::store::{Contents, Store};
use crate::daemon::format::{ignored_size, link_target};
use crate::daemon::{DaemonError, signature};

/// `stores` starts with the log.
pub(super) fn check(stores: &[Store], cluster: Option<&Cluster>) -> Vec<Finding> {
    // The other findings would only be its consequences, and some of them advise a format.
    if let Some(error) = misplaced_log(stores) {
        return vec![Finding::of("log", &error)];
    }
    let mut findings = Vec::new();
    for (at, store) in stores.iter().enumerate() {
        let is_same = |other: &&Store| store.inode().is_some() && other.inode() == store.inode();
        if let Some(other) = stores[..at].iter().find(is_same) {
            findings.push(store.error(&format!("is another name of {}", other.config.address)));
        }
        if let Contents::Unknown(Some(finding)) = &store.contents {
            findings.push(finding.clone());
        }
        let ignored = |bytes| ignored_size(&store.config, bytes, store.is_block_device());
        let ignored = store.bytes.and_then(ignored).map(|text| Finding::warning("size", text));
        findings.extend(ignored.map(|finding| finding.at(&store.config.address)));
    }
    match cluster.and_then(|cluster| Some((&cluster.map, cluster.node?))) {
        Some((map, node)) => findings.extend(against_map(stores, map, node)),
        None => findings.extend(before_format(stores)),
    }
    findings
}

/// Detects that the configured log is none, and a configured data device is one.
fn misplaced_log(stores: &[Store]) -> Option<DaemonError> {
    let (log, devices) = stores.split_first()?;
    let is_log =
        |store: &&Store| matches!(store.contents, Contents::Other(Some(signature::COMMIT_LOG)));
    let found = devices.iter().find(is_log).filter(|_| log.is_formatted_log() == Some(false))?;
    Some(DaemonError::LogMisplaced {
        configured: log.config.address.to_string(),
        found: found.config.address.to_string(),
    })
}

fn before_format(stores: &[Store]) -> Vec<Finding> {
    let lacks_log = stores[0].is_formatted_log() == Some(false);
    let judge = |store: &Store| match &store.contents {
        Contents::Unusable(finding) => Some(finding.clone()),
        Contents::Other(Some(signature::DATA_DEVICE)) => {
            Some(store.warning("is a data device, and not a commit log; correct `path` in [log]"))
        }
        Contents::Other(contents) => Some(store.not_blank(*contents)),
        Contents::Data(superblock) if lacks_log => Some(store.warning(&format!(
            "belongs to cluster {}, but {} is not a formatted commit log; correct `path` in [log], \
             or replace the node if its log is lost",
            superblock.cluster, stores[0].config.address
        ))),
        _ => None,
    };
    stores.iter().filter_map(judge).chain(lack_of_space(stores)).collect()
}

/// These are warnings, because space can be freed before the format.
fn lack_of_space(stores: &[Store]) -> Vec<Finding> {
    let mut file_systems = BTreeMap::new();
    for store in stores.iter().filter(|store| matches!(store.contents, Contents::ToCreate)) {
        let DeviceAddress::Path(path) = &store.config.address else { continue };
        let directory = link_target(path).with_file_name("");
        let Ok(found) = directory.metadata() else { continue };
        let (_, needed) = file_systems.entry(found.dev()).or_insert((directory, 0_u64));
        *needed = needed.saturating_add(store.config.size_bytes.unwrap_or(0));
    }
    let judge = |(directory, needed): (std::path::PathBuf, u64)| {
        // Some file systems report no size.
        let usage = rustix::fs::statvfs(&directory).ok().filter(|usage| usage.f_blocks > 0)?;
        let free = usage.f_bfree.saturating_mul(usage.f_frsize);
        let text = format!(
            "`bbd format` would refuse: the configured files need {} MiB on the file system of {}, \
             which has {} MiB free",
            needed >> 20,
            directory.display(),
            free >> 20
        );
        let finding = Finding::warning("size", text).at(&directory.display());
        (needed > free).then(|| finding.with_errno(Some(libc::ENOSPC)))
    };
    file_systems.into_values().filter_map(judge).collect()
}

/// Follows the rules of a start: every active device of the node must be present, and other stores
/// are ignored. Another node's device is ignored only if one of this node's shows that the log is
/// the right one.
fn against_map(stores: &[Store], map: &ClusterMap, node: u32) -> Vec<Finding> {
    let is_present = |uuid: &[u8]| {
        stores.iter().any(|s| matches!(&s.contents, Contents::Data(found) if found.uuid.0 == uuid))
    };
    let active = map.devices.iter().filter(|d| d.node == node && d.state() != DeviceState::Failed);
    let missing: Vec<u32> = active.filter(|d| !is_present(&d.uuid)).map(|d| d.id).collect();
    let unknown = stores[1..].iter().filter(|s| matches!(s.contents, Contents::Unknown(_))).count();
    let is_complete = missing.len() <= unknown;
    let has_own = unknown > 0 || map.devices.iter().any(|d| d.node == node && is_present(&d.uuid));
    let mut findings = Vec::new();
    for (at, store) in stores.iter().enumerate() {
        let optional = |finding: Finding| {
            if is_complete && at > 0 { not_added(finding, store, node) } else { finding }
        };
        findings.extend(match &store.contents {
            Contents::Log(_) | Contents::Unknown(_) => None,
            Contents::Data(superblock) => match foreign_owner(superblock, &stores[0], map, node) {
                Some(text) if has_own => Some(optional(store.error(&text))),
                Some(text) => Some(store.error(&text)),
                None => formatted_device(store, superblock, &stores[..at], map, node),
            },
            Contents::Unusable(finding) => Some(optional(finding.clone())),
            Contents::ToCreate if store.metadata.is_none() => {
                let finding = store.error("does not exist, although this node is formatted");
                Some(optional(finding.with_errno(Some(libc::ENOENT))))
            }
            _ => Some(optional(store.error("was not formatted with this node, and is not used"))),
        });
    }
    if !is_complete {
        let among = if unknown > 0 { "some of " } else { "" };
        let text = format!(
            "{among}devices {missing:?} of node {node} are in the cluster map, but in no [[device]]; \
             restore them, or start with --give-up N for each to mark it as failed permanently"
        );
        findings.push(Finding::unusable("device", text));
    }
    findings
}

/// Turns the finding about a store that a start ignores into a warning with the remedy.
fn not_added(mut finding: Finding, store: &Store, node: u32) -> Finding {
    let address = &store.config.address;
    let remedy =
        format!("; the server starts without it until `bbadm device add {node} {address}`");
    finding.detail.message.push_str(&remedy);
    finding.into_warning()
}

/// Names the owner of a device that was not formatted with `log`.
fn foreign_owner(found: &Superblock, log: &Store, map: &ClusterMap, node: u32) -> Option<String> {
    if map.cluster != found.cluster.0 {
        return Some(format!("belongs to another cluster, {}", found.cluster));
    }
    match map.device(found.device).filter(|entry| entry.uuid == found.uuid.0) {
        Some(entry) if entry.node == node => None,
        Some(entry) => Some(format!("belongs to node {}, not to node {node}", entry.node)),
        None if matches!(log.contents, Contents::Log(own) if own.ring_of(found.nonce).is_some()) => {
            None
        }
        None => Some("is not in the cluster map".to_owned()),
    }
}

fn formatted_device(
    store: &Store,
    superblock: &Superblock,
    earlier: &[Store],
    map: &ClusterMap,
    node: u32,
) -> Option<Finding> {
    let Some(entry) = map.device(superblock.device).filter(|d| d.uuid == superblock.uuid.0) else {
        return Some(not_added(store.error("was not added completely"), store, node));
    };
    let is_original = |other: &&Store| {
        other.inode() != store.inode()
            && matches!(&other.contents, Contents::Data(found) if found.uuid == superblock.uuid)
    };
    if let Some(other) = earlier.iter().find(is_original) {
        Some(store.error(&format!("is a copy of {}", other.config.address)))
    } else if entry.retired {
        let id = entry.id;
        let text = format!("was removed (id {id}); delete its table, unless it is the only one");
        Some(store.warning(&text))
    } else if entry.state() == DeviceState::Failed {
        let id = entry.id;
        let text = format!("is marked as failed (id {id}), and is not used; replace or remove it");
        Some(store.warning(&text))
    } else if entry.draining {
        let text =
            format!("is being drained (id {}); keep its table until it is removed", entry.id);
        Some(store.warning(&text))
    } else {
        let (has, used) = (store.bytes? >> 20, superblock.capacity_bytes >> 20);
        let text = format!("has {has} MiB, but uses the {used} MiB that it was formatted with");
        (has > used).then(|| store.warning(&text))
    }
}
