//! Finds the device that a command line names.

use std::path::Path;

use bb_client::{ClusterView, DeviceEntry, DeviceState};
use bb_proto::DeviceId;
use bb_proto::bb_conf::PciAddress;
use bb_proto::meta::NodeStatus;

use crate::admin::node_name;
use crate::error::CommandError;
use crate::output;

const HINT: &str = "`bbadm cluster status --devices` lists the devices";

/// Returns the device that `words` name: a number, or a node and a number or name. Only a number
/// can name a retired device.
pub(super) fn resolve<'a>(
    view: &'a ClusterView,
    words: &[String],
) -> Result<&'a DeviceEntry, CommandError> {
    let invalid = |text: String| CommandError::new(libc::EINVAL, text);
    let (node, name) = match words {
        [name] => (None, name),
        [node, name] => (Some(node_name::resolve(&view.map, node)?.id), name),
        _ => return Err(invalid("name one device, as NUMBER or as NODE DEVICE".to_owned())),
    };
    let shown = output::path(name.as_bytes());
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
        let entry = name.parse().ok().and_then(|id| view.map.device(DeviceId(id)));
        let entry = entry.ok_or_else(|| unknown(&shown))?;
        return match node.filter(|node| *node != entry.node) {
            Some(node) => Err(invalid(format!(
                "device {shown} is on node {}, not on node {node}",
                entry.node
            ))),
            None => Ok(entry),
        };
    }
    let Some(node) = node else {
        return Err(invalid(format!("'{shown}' is not a device number; put its node before it")));
    };
    let Some(status) = status_of(view, node) else {
        let text = format!("node {node} does not reply, so name the device by its number; {HINT}");
        return Err(CommandError::new(libc::EHOSTDOWN, text));
    };
    let named = status.devices.iter().filter(|device| has_name(&device.name, name));
    let named: Vec<(&str, &DeviceEntry)> = named
        .filter_map(|d| Some((d.name.as_str(), view.map.device(DeviceId(d.device))?)))
        .collect();
    match named.as_slice() {
        [] => Err(CommandError::new(
            libc::ENOENT,
            format!("node {node} has no device '{shown}'; {HINT} and their numbers"),
        )),
        [(_, entry)] => Ok(entry),
        // A failed device and its successor in the same slot.
        [(old_name, old), (new_name, _)]
            if old_name == new_name && old.state() == DeviceState::Failed =>
        {
            Ok(old)
        }
        several => {
            let ids: Vec<u32> = several.iter().map(|(_, entry)| entry.id).collect();
            Err(invalid(format!("'{shown}' matches the devices {ids:?}; name one by its number")))
        }
    }
}

/// The error for a device number that the map lacks.
pub(super) fn unknown(number: &str) -> CommandError {
    CommandError::new(libc::ENOENT, format!("the cluster has no device {number}; {HINT}"))
}

/// A node's status, if it replied. Another node may have replied at its address.
pub(super) fn status_of(view: &ClusterView, node: u32) -> Option<&NodeStatus> {
    let mut replies = view.reports.iter().filter_map(|report| report.status.as_ref().ok());
    replies.find(|status| status.node == node)
}

/// Whether `name` is a device's `full` name, the end of its path, or its controller.
fn has_name(full: &str, name: &str) -> bool {
    if full.starts_with('/') {
        let name = Path::new(name.strip_prefix("./").unwrap_or(name));
        return name.file_name().is_some() && Path::new(full).ends_with(name);
    }
    let Some((controller, namespace)) = full.rsplit_once("/ns") else { return false };
    let name = name.strip_suffix(&format!("/ns{namespace}")).unwrap_or(name);
    name == controller || name.parse::<PciAddress>().is_ok_and(|pci| pci.to_string() == controller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_whole_components_only() {
        for name in ["/dev/nvme10n1", "nvme10n1", "./nvme10n1"] {
            assert!(has_name("/dev/nvme10n1", name), "{name}");
        }
        for name in ["", ".", "/", "0n1", "/nvme10n1", "/dev"] {
            assert!(!has_name("/dev/nvme10n1", name), "{name}");
        }
        for (name, matches) in
            [("5E:00.0", true), ("5e:00.0/ns2", true), ("5e:00.0/ns1", false), ("ns2", false)]
        {
            assert_eq!(has_name("0000:5e:00.0/ns2", name), matches, "{name}");
        }
        assert!(!has_name("", ""), "a device that the node never opened has no name");
    }
}
