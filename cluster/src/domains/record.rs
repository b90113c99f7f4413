//! The replicated state of failure domains: their names and their maintenance.

use std::collections::BTreeMap;

use bb_proto::{NodeId, Tick};
use prost::Message;

use super::Domains;
use crate::annex::Annex;
use crate::eject::EjectRefusal;
use crate::map::{ClusterMap, NodeEntry};

/// A part of the [`Annex`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DomainRecord {
    /// The name of each node's domain, if it has one.
    #[prost(btree_map = "uint32, string", tag = "1")]
    pub names: BTreeMap<u32, String>,
    /// The nodes that were stopped for maintenance, and have not started since.
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub maintenance: BTreeMap<u32, Maintenance>,
}

/// The maintenance of one node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Maintenance {
    /// The incarnation that must stop.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// The tick until which the node is neither rebuilt nor ejected.
    #[prost(uint64, tag = "2")]
    pub until: u64,
}

/// Moves a node to a domain.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetDomain {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The name, or an empty string for no domain.
    #[prost(string, tag = "2")]
    pub domain: String,
}

/// Stops the servers of a domain for maintenance.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StopDomain {
    /// The name.
    #[prost(string, tag = "1")]
    pub domain: String,
    /// The duration. Zero ends a maintenance, and stops no server.
    #[prost(uint32, tag = "2")]
    pub seconds: u32,
}

/// Checks the name of a domain.
///
/// # Errors
/// The rule for names, if `text` breaks it.
pub fn parse_domain(text: &str) -> Result<String, String> {
    crate::slices::check_name("domain", text)?;
    Ok(text.to_owned())
}

impl Annex {
    /// The failure domains.
    pub fn domains(&self) -> &DomainRecord {
        static NONE: DomainRecord =
            DomainRecord { names: BTreeMap::new(), maintenance: BTreeMap::new() };
        self.domain_record.as_ref().unwrap_or(&NONE)
    }
}

impl DomainRecord {
    /// The name of the domain of `node`.
    pub fn name(&self, node: u32) -> Option<&str> {
        self.names.get(&node).map(String::as_str)
    }

    /// The nodes of each domain, in id order.
    pub fn members(&self) -> BTreeMap<&str, Vec<u32>> {
        let mut members: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for (node, name) in &self.names {
            members.entry(name).or_default().push(*node);
        }
        members
    }

    /// The table for placement.
    pub fn table(&self) -> Domains {
        let Some((last, _)) = self.names.last_key_value() else { return Domains::default() };
        let mut first_nodes = BTreeMap::new();
        let domain_of = |node: u32| match self.name(node) {
            Some(name) => *first_nodes.entry(name).or_insert(node),
            None => node,
        };
        Domains { by_node: (0..=*last).map(domain_of).collect() }
    }

    /// The remaining ticks of the maintenance of `node`, or 0.
    pub fn maintenance_left(&self, node: u32, now: Tick) -> u64 {
        self.maintenance.get(&node).map_or(0, |entry| entry.until.saturating_sub(now.0))
    }

    /// The nodes of the domain of `node`, if it has a name and none of them is active.
    pub(crate) fn down_with(&self, map: &ClusterMap, node: u32) -> Option<Vec<u32>> {
        let nodes = self.members().remove(self.name(node)?)?;
        nodes.iter().all(|id| !map.is_active(*id)).then_some(nodes)
    }

    /// Checks that the cluster may eject `node` by itself.
    ///
    /// # Errors
    /// A refusal if the node is likely to return with its domain.
    pub fn check_ejection(&self, map: &ClusterMap, node: &NodeEntry) -> Result<(), EjectRefusal> {
        match self.name(node.id) {
            Some(name) if !node.damaged && self.down_with(map, node.id).is_some() => {
                Err(EjectRefusal::DomainDown(name.to_owned()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn set(&mut self, map: &ClusterMap, new: &SetDomain) -> Result<(), String> {
        if map.node(NodeId(new.node)).is_none_or(NodeEntry::has_left) {
            return Err(format!("node {} is not a member of the cluster", new.node));
        }
        if new.domain.is_empty() {
            self.names.remove(&new.node);
        } else {
            self.names.insert(new.node, parse_domain(&new.domain)?);
        }
        Ok(())
    }

    pub(crate) fn stop(
        &mut self,
        map: &ClusterMap,
        now: Tick,
        order: &StopDomain,
    ) -> Result<(), String> {
        let nodes = self.members().remove(order.domain.as_str()).ok_or("no such domain")?;
        let until = now.0.saturating_add(order.seconds.into());
        for node in nodes.into_iter().filter_map(|id| map.node(NodeId(id))) {
            if order.seconds > 0 || self.maintenance_left(node.id, now) > 0 {
                self.maintenance
                    .insert(node.id, Maintenance { incarnation: node.incarnation, until });
            }
        }
        Ok(())
    }

    /// Drops the nodes that have left, and ends the maintenance of those that have started.
    pub(crate) fn follow(&mut self, map: &ClusterMap) {
        let member = |id: u32| map.node(NodeId(id)).filter(|node| !node.has_left());
        self.names.retain(|id, _| member(*id).is_some());
        self.maintenance.retain(|id, entry| {
            member(*id).is_some_and(|node| node.incarnation == entry.incarnation)
        });
    }
}
