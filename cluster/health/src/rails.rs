//! The warning about rails that are down.

use std::collections::{BTreeMap, BTreeSet};

use crate::text::counted;
use crate::{Health, Warning};

/// A failed switch takes down a rail of every server. The message names this many.
const NAMED_MAX: usize = 4;

struct DownRail<'a> {
    node: u32,
    address: &'a str,
    reporters: &'a BTreeSet<u32>,
}

impl DownRail<'_> {
    /// The strength of the evidence. A server's report of its own interface is certain.
    fn weight(&self) -> usize {
        if self.reporters.contains(&self.node) { usize::MAX } else { self.reporters.len() }
    }

    fn text(&self) -> String {
        let evidence = match self.reporters.first() {
            _ if self.reporters.contains(&self.node) => "its interface is down".to_owned(),
            Some(only) if self.reporters.len() == 1 => format!("unreachable from node {only}"),
            _ => format!("unreachable from {} nodes", self.reporters.len()),
        };
        format!("{} of node {} ({evidence})", self.address, self.node)
    }
}

/// Names the lost rails of the nodes that reply. It needs [`Health::connections`].
pub fn warning(health: &Health<'_>) -> Option<Warning> {
    let mut reports = BTreeMap::<&str, BTreeSet<u32>>::new();
    for (reporter, status) in health.connections.iter().filter(|(id, _)| health.map.is_active(**id))
    {
        for address in &status.down_rails {
            reports.entry(address).or_default().insert(*reporter);
        }
    }
    let (mut down, mut weights) = (Vec::new(), BTreeMap::<u32, usize>::new());
    for node in health.nodes.iter().filter(|node| node.state() == "active") {
        for address in node.entry.rails.iter().map(|rail| rail.address.as_str()) {
            let Some(reporters) = reports.get(address) else { continue };
            let rail = DownRail { node: node.entry.id, address, reporters };
            let weight = weights.entry(rail.node).or_default();
            *weight = rail.weight().max(*weight);
            down.push(rail);
        }
    }
    // A server with a dead adapter also reports the healthy rails of all its peers.
    down.retain(|rail| rail.reporters.iter().any(|id| weights.get(id) <= Some(&rail.weight())));
    let mut names: Vec<String> = down.iter().take(NAMED_MAX).map(DownRail::text).collect();
    names.extend((down.len() > NAMED_MAX).then(|| format!("and {} more", down.len() - NAMED_MAX)));
    (!down.is_empty()).then(|| Warning {
        kind: "rail_down",
        nodes: Vec::from_iter(BTreeSet::from_iter(down.iter().map(|rail| rail.node))),
        message: format!(
            "{} down: {}; check adapters, cables and switch ports",
            counted(down.len() as u64, "rail"),
            names.join(", ")
        ),
    })
}
