//! Slices: named sets of nodes. A client writes to the nodes of its slice, and reads from all.

use std::collections::BTreeSet;

use bb_proto::{DeviceId, NodeId};

use crate::geometry::candidates;
use crate::map::ClusterMap;
use crate::placement::Candidate;

/// The name that users see for the default slice. The map stores it as the empty string.
pub const DEFAULT_SLICE: &str = "0";
const NAME_CHARS_MAX: usize = 32;

/// Converts the name that a user typed to the name in the map.
///
/// # Errors
/// The rule for names, if `text` breaks it.
pub fn parse_slice(text: &str) -> Result<String, String> {
    check_name("slice", text)?;
    Ok(if text == DEFAULT_SLICE { String::new() } else { text.to_owned() })
}

/// Checks the name of a slice or a domain.
pub(crate) fn check_name(kind: &str, text: &str) -> Result<(), String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let starts_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !starts_well || text.len() > NAME_CHARS_MAX || !text.chars().all(is_valid) {
        return Err(format!(
            "a {kind} name has 1 to {NAME_CHARS_MAX} letters, digits, dots, hyphens and \
             underscores, and starts with a letter or digit"
        ));
    }
    Ok(())
}

/// Converts a name in the map to the name that users see.
pub const fn slice_label(name: &str) -> &str {
    if name.is_empty() { DEFAULT_SLICE } else { name }
}

/// The distinct labels of `names`: numbers in numerical order, then the others.
pub fn slice_labels<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let keyed = |label: &'a str| (label.parse().unwrap_or(u64::MAX), label);
    let sorted: BTreeSet<(u64, &str)> = names.into_iter().map(slice_label).map(keyed).collect();
    sorted.into_iter().map(|(_, label)| label).collect()
}

impl ClusterMap {
    /// The slices that have a data node, whether that node is up or down.
    pub fn slices(&self) -> BTreeSet<&str> {
        let members = self.nodes.iter().filter(|node| !node.witness && !node.has_left());
        members.map(|node| node.slice.as_str()).collect()
    }

    /// Whether any node is or was outside the default slice.
    pub fn has_named_slices(&self) -> bool {
        self.nodes.iter().any(|node| !node.slice.is_empty())
    }

    /// The slice of a device's node.
    pub fn slice_of(&self, device: DeviceId) -> Option<&str> {
        Some(&self.node(NodeId(self.device(device)?.node))?.slice)
    }

    /// Whether a slice has too few writable nodes for a group that survives K node failures, while
    /// other slices have some. Its writers then use all nodes, because that guarantee comes first.
    pub fn slice_overflows(&self, slice: &str) -> bool {
        let nodes = |slice| {
            candidates(self, slice, |_| 0).iter().map(|c| c.node).collect::<BTreeSet<_>>().len()
        };
        let own = nodes(Some(slice));
        own <= self.parity as usize && own < nodes(None) && self.slices().contains(slice)
    }
}

/// The devices that a writer of `slice` may use. See [`ClusterMap::slice_overflows`].
pub fn write_candidates(
    map: &ClusterMap,
    slice: Option<&str>,
    load: impl Fn(DeviceId) -> u32,
) -> Vec<Candidate> {
    let own = candidates(map, slice, &load);
    let Some(slice) = slice else { return own };
    // The usual case needs no second look at the map.
    let nodes: BTreeSet<u32> = own.iter().map(|candidate| candidate.node).collect();
    if nodes.len() > map.parity as usize || !map.slice_overflows(slice) {
        return own;
    }
    candidates(map, None, load)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeviceEntry, NodeEntry, NodeState};

    #[test]
    fn names_are_checked_and_sorted_for_people() {
        assert_eq!(parse_slice("0"), Ok(String::new()));
        assert_eq!(parse_slice("jureca-dc_2.1").as_deref(), Ok("jureca-dc_2.1"));
        for bad in ["", "a b", "-a", "\u{e9}", "a\n", &"a".repeat(33)] {
            assert!(parse_slice(bad).is_err(), "{bad:?}");
        }
        assert_eq!(slice_labels(["b", "10", "", "2", "b"]), ["0", "2", "10", "b"]);
    }

    #[test]
    fn writers_leave_their_slice_only_to_keep_blocks_on_different_nodes() {
        let slice = |id| if id > 2 { "b" } else { "" }.to_owned();
        let mut map = ClusterMap {
            nodes: (1..=4)
                .map(|id| NodeEntry { id, slice: slice(id), ..NodeEntry::default() })
                .collect(),
            devices: (0..8)
                .map(|id| DeviceEntry { id, node: id / 2 + 1, ..DeviceEntry::default() })
                .collect(),
            parity: 1,
            ..ClusterMap::default()
        };
        let count = |map: &ClusterMap, slice| write_candidates(map, Some(slice), |_| 0).len();
        assert_eq!([count(&map, "b"), count(&map, ""), count(&map, "c")], [4, 4, 0]);
        map.nodes[3].set_state(NodeState::Down);
        assert_eq!([count(&map, "b"), count(&map, ""), count(&map, "c")], [6, 4, 0]);
    }
}
