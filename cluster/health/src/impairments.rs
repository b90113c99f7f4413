//! Reports the nodes that run but are partly broken, each with its remedy.

use bb_cluster::{Annex, Impairment, ImpairmentCause};

use crate::{Health, Problem};

impl Health<'_> {
    /// Adds the annex of the map, and the problems that it records.
    pub fn add_annex(&mut self, annex: Annex) {
        // The node is not restarting: it waits for its links.
        self.problems.retain(|problem| {
            !matches!(problem, Problem::NodeInactive { node, state: "restarting", .. } if annex.is_excluded(*node))
        });
        for problem in &mut self.problems {
            if let Problem::NodeInactive { node, state: state @ "down", error } = problem
                && annex.domains().maintenance_left(*node, bb_proto::Tick(self.tick)) > 0
            {
                *state = "down for maintenance";
                error.clear();
            }
            if let Problem::NodeInactive { node, state: state @ "down", error } = problem
                && annex.outage(*node).is_some_and(|outage| outage.has_old_copy)
                && bb_cluster::StartProgress::from_refusal(error).is_none()
            {
                *state = "refused";
                "its server has an old copy of its disks".clone_into(error);
            }
        }
        let links = annex.unresolved_links.iter();
        let links = links.map(|link| Problem::LinkBroken { node: link.node, peer: link.peer });
        let impaired = annex.impaired().map(|impairment| (impairment.node, describe(impairment)));
        let blockers = annex.fencing.blockers.iter();
        let blockers = blockers.map(|wait| (wait.node, crate::fencing::describe(wait)));
        let nodes =
            blockers.chain(impaired).map(|(node, text)| Problem::NodeImpaired { node, text });
        // A cause precedes its consequences.
        self.problems.splice(..0, links.chain(nodes));
        self.problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity()));
        for node in &mut self.nodes {
            node.impairment = annex.impairment(node.entry.id).map(Impairment::cause);
        }
        self.annex = annex;
    }

    /// The messages about impaired nodes and broken links.
    pub fn impairment_messages(&self) -> Vec<String> {
        let is_cause = |problem: &&Problem| {
            matches!(problem, Problem::NodeImpaired { .. } | Problem::LinkBroken { .. })
        };
        self.problems.iter().filter(is_cause).map(|problem| self.explain(problem)).collect()
    }
}

/// The name of a cause in JSON and in metrics.
pub const fn cause_name(cause: ImpairmentCause) -> &'static str {
    match cause {
        ImpairmentCause::Link => "link",
        ImpairmentCause::BackingFs => "backing_fs",
        ImpairmentCause::SlowLog => "slow_log",
    }
}

fn describe(impairment: &Impairment) -> String {
    let (state, remedy) = match impairment.cause() {
        ImpairmentCause::Link => (
            "excluded",
            "check cables, switch ports, firewall and MTU; it rejoins when its links work",
        ),
        ImpairmentCause::BackingFs => (
            "impaired",
            "other nodes take over its partitions; repair its mount, or reboot its host",
        ),
        ImpairmentCause::SlowLog => (
            "impaired",
            "other nodes take over its replicas; check or replace its commit log device",
        ),
    };
    format!("node {} is {state}: {}; {remedy}", impairment.node, impairment.reason())
}
