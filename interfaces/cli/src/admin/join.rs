//! `bbadm cluster join`: monitors a new or returning node until it holds its share of replicas.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use bb_client::config::usable_servers;
use bb_client::{ClusterView, Observer};
use bb_cluster::{Annex, has_final_replicas};
use bb_health::voters;
use bb_runtime::Rt;
use bb_staging::connection::why;
use clap::Args;
use serde_json::json;

use super::health::{Health, HealthState, NodeHealth, annex, health};
use super::{POLL_TIMEOUT, report_unreachable};
use crate::FAILED;
use crate::connection::Connection;
use crate::error::CommandError;

/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How far the node has come.
#[derive(Clone, PartialEq, Eq, Debug)]
enum JoinProgress {
    /// No server replied.
    Unreachable,
    /// The cluster map has no node with this address.
    Unknown(String),
    Inactive {
        id: u32,
        state: &'static str,
    },
    Witness {
        id: u32,
        votes: bool,
    },
    /// The witness is active, and the cluster has enough voters without it.
    Standby(u32),
    /// The node has joined, but the failure of one voter would stop the cluster.
    NoSpareVoter(u32),
    Active {
        id: u32,
        replicas: u32,
        share: u32,
        backfilling: u32,
        done: bool,
    },
}

impl JoinProgress {
    const fn is_done(&self) -> bool {
        matches!(
            self,
            Self::Standby(_) | Self::Witness { votes: true, .. } | Self::Active { done: true, .. }
        )
    }

    /// The wording of the text output.
    fn text(&self) -> String {
        match self {
            Self::Unreachable => "no server is reachable".to_owned(),
            Self::Unknown(address) => {
                format!("the cluster has no node at {address} yet; run `bbd format` on that node")
            }
            Self::Inactive { id, state } => format!("node {id} is {state}"),
            Self::Witness { id, votes: true } => format!("witness {id} is a Raft voter"),
            Self::Witness { id, votes: false } => format!("witness {id} is not a Raft voter yet"),
            Self::Standby(id) => {
                format!("witness {id} is active; the cluster has enough Raft voters without it")
            }
            Self::NoSpareVoter(id) => {
                format!("node {id} is active, but the Raft quorum has no spare voter yet")
            }
            Self::Active { id, replicas, share, backfilling, done } => format!(
                "node {id} is active: {replicas} of about {share} replicas, {backfilling} \
                 backfilling{}",
                if *done { "; done" } else { "" }
            ),
        }
    }

    /// The value of the JSON key `progress`. Scripts match on these strings: do not reword them.
    fn json_value(&self) -> String {
        match self {
            Self::Unreachable => "no server answers".to_owned(),
            Self::Unknown(address) => {
                format!("the cluster has no node at {address} yet: `bbd format` asks for one")
            }
            Self::Inactive { id, state } => format!("node {id} is {state}"),
            Self::Witness { id, votes: true } => format!("witness {id} votes"),
            Self::Witness { id, votes: false } => format!("witness {id} does not vote yet"),
            Self::Standby(id) => format!("witness {id} is not needed as a voter"),
            Self::NoSpareVoter(id) => format!("node {id} is active; the quorum has no spare voter"),
            Self::Active { id, replicas, share, backfilling, done } => format!(
                "node {id} is active: {replicas} of about {share} copies, {backfilling} being \
                 filled{}",
                if *done { "; done" } else { "" }
            ),
        }
    }
}

/// `join`
#[derive(Args, Debug)]
pub struct Join {
    /// The node's address, as given by `listen` in its bb.conf
    #[arg(value_name = "HOST[:PORT]", value_parser = bb_client::config::parse_address)]
    pub address: String,
}

/// Polls until the node holds its share or the timeout expires. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Join) -> u8 {
    let deadline = rt.now() + Duration::from_secs(connection.timeout);
    let terminal = std::io::stderr().is_terminal();
    let mut shown = None;
    loop {
        let (progress, error) = match observer.poll(POLL_TIMEOUT).await {
            Ok(view) => {
                let annex = annex(observer, &view).await;
                (progress(&view, &annex, &what.address), None)
            }
            Err(error) => (JoinProgress::Unreachable, Some(error)),
        };
        if shown.as_ref() != Some(&progress) {
            // A name in the cluster map need not exist on this machine, so the map is asked first.
            if matches!(progress, JoinProgress::Unknown(_))
                && let Err(error) = usable_servers(&[&what.address])
            {
                let message = format!("cannot wait for {}: {}", what.address, why(&error));
                crate::report::error(CommandError::new(error.errno(), message));
                return FAILED;
            }
            print(&progress, connection.json, terminal);
            shown = Some(progress.clone());
        }
        if progress.is_done() {
            return HealthState::Healthy.exit_code();
        }
        if rt.now() >= deadline || observer.spans_clusters() {
            if terminal && !connection.json {
                crate::report::to_stderr("\n");
            }
            if let Some(error) = error {
                report_unreachable(connection, &error);
                return FAILED;
            }
            let (address, seconds) = (&what.address, connection.timeout);
            let text = format!("{address} has not joined after {seconds} s: {}", progress.text());
            crate::report::error(crate::error::CommandError::new(libc::ETIMEDOUT, text));
            return HealthState::Degraded.exit_code();
        }
        rt.sleep(POLL_INTERVAL).await;
    }
}

fn print(progress: &JoinProgress, as_json: bool, terminal: bool) {
    let (text, done) = (progress.text(), progress.is_done());
    let mut out = std::io::stdout();
    // A closed output is no reason to stop waiting.
    let _ = if as_json {
        writeln!(out, "{}", json!({ "progress": progress.json_value(), "done": done }))
    } else if terminal {
        write!(std::io::stderr(), "\r{text}\x1b[K{}", if done { "\n" } else { "" })
    } else {
        writeln!(out, "{text}")
    };
    let _ = out.flush();
}

fn progress(view: &ClusterView, annex: &Annex, address: &str) -> JoinProgress {
    let health = health(view);
    // A node that was formatted twice has old entries with the same address.
    let node = health.nodes.iter().rfind(|node| is_same_address(&node.entry.address, address));
    let Some(node) = node else { return JoinProgress::Unknown(address.to_owned()) };
    let id = node.entry.id;
    if node.state() != "active" {
        return JoinProgress::Inactive { id, state: node.state() };
    }
    if node.status.is_some_and(bb_proto::meta::NodeStatus::is_checking_blocks) {
        return JoinProgress::Inactive { id, state: "checking its blocks" };
    }
    let votes = node.entry.voter != 0;
    let progress = if !node.entry.witness {
        let share = share(&health, annex, node);
        JoinProgress::Active {
            id,
            replicas: node.replicas,
            share,
            backfilling: node.backfilling,
            // In the final distribution, two nodes can differ by one replica.
            done: node.backfilling == 0 && node.replicas + 1 >= share,
        }
    } else if votes || voters::are_too_few(&health) {
        JoinProgress::Witness { id, votes }
    } else {
        JoinProgress::Standby(id)
    };
    if progress.is_done() && voters::can_have_spare(&health) && voters::spare(&health) == 0 {
        return JoinProgress::NoSpareVoter(id);
    }
    progress
}

/// Host names ignore letter case, and an IPv6 address has several spellings.
fn is_same_address(one: &str, other: &str) -> bool {
    let numeric = |address: &str| address.parse::<std::net::SocketAddr>().ok();
    one.eq_ignore_ascii_case(other) || numeric(one).is_some_and(|one| Some(one) == numeric(other))
}

/// The replicas that `node` is expected to get: an even share, or fewer if it has all that its
/// failure domain allows.
fn share(health: &Health<'_>, annex: &Annex, node: &NodeHealth<'_>) -> u32 {
    let holding = health.nodes.iter().filter(|node| node.entry.holds_data()).count();
    let copies = health.map.partitions.len() * health.redundancy.possible as usize;
    let even = u32::try_from(copies / holding.max(1)).unwrap_or(u32::MAX);
    if node.replicas + 1 < even && has_final_replicas(health.map, annex) {
        node.replicas
    } else {
        even
    }
}

#[cfg(test)]
mod tests {
    use bb_client::{NodeEntry, NodeReport, NodeState, PartitionEntry};
    use bb_cluster::DomainRecord;

    use super::super::health::tests::{fail_over, view};
    use super::*;

    #[test]
    fn three_nodes_have_joined_only_with_a_spare_voter() {
        let mut view = view();
        assert!(progress(&view, &Annex::default(), "n3:1").is_done());
        // The map lists the third voter before the Raft group does.
        view.reports[1].status.as_mut().expect("a reply").voters = vec![1, 2];
        assert_eq!(progress(&view, &Annex::default(), "n3:1"), JoinProgress::NoSpareVoter(3));
        (view.map.nodes[2].state, view.map.nodes[2].voter) = (NodeState::Joining as i32, 0);
        view.map.partitions.iter_mut().for_each(|p| (p.primary, p.backups) = (1, vec![2]));
        assert!(
            progress(&view, &Annex::default(), "n2:1").is_done(),
            "two nodes cannot have a spare"
        );
    }

    #[test]
    fn witness_waits_for_a_vote_only_if_it_is_needed() {
        let mut view = view();
        let (address, status) = ("w:1".to_owned(), view.reports[0].status.clone());
        view.reports.push(NodeReport { node: 4, address: address.clone(), status });
        view.map.nodes.push(NodeEntry { id: 4, address, witness: true, ..NodeEntry::default() });
        assert_eq!(progress(&view, &Annex::default(), "w:1"), JoinProgress::Standby(4));
        assert!(JoinProgress::Standby(4).is_done());
        fail_over(&mut view, 3);
        assert_eq!(progress(&view, &Annex::default(), "w:1"), JoinProgress::NoSpareVoter(4));
        (view.map.nodes[2].state, view.map.nodes[2].voter) = (NodeState::Left as i32, 0);
        assert_eq!(
            progress(&view, &Annex::default(), "w:1"),
            JoinProgress::Witness { id: 4, votes: false }
        );
    }

    #[test]
    fn node_in_a_larger_domain_has_joined_with_less_than_an_even_share() {
        let mut view = view();
        let address = "n4:1".to_owned();
        let status = view.reports[0].status.clone();
        view.reports.push(NodeReport { node: 4, address: address.clone(), status });
        view.map.nodes.push(NodeEntry { id: 4, address, ..NodeEntry::default() });
        view.map.backups = 2;
        let entry = PartitionEntry { primary: 2, backups: vec![1, 3], ..PartitionEntry::default() };
        view.map.partitions = vec![entry; 16];
        let racks = [(1, "a"), (2, "b"), (3, "c"), (4, "a")];
        let names = racks.map(|(node, name)| (node, name.to_owned())).into();
        let domain_record = Some(DomainRecord { names, ..DomainRecord::default() });
        let annex = Annex { domain_record, ..Annex::default() };
        assert!(!progress(&view, &annex, "n4:1").is_done());
        for entry in &mut view.map.partitions[..8] {
            entry.backups = vec![3, 4];
        }
        let done =
            JoinProgress::Active { id: 4, replicas: 8, share: 8, backfilling: 0, done: true };
        assert_eq!(progress(&view, &annex, "n4:1"), done);
        assert!(!progress(&view, &Annex::default(), "n4:1").is_done());
    }

    #[test]
    fn progress_keeps_its_json_values() {
        let active =
            |done| JoinProgress::Active { id: 4, replicas: 9, share: 10, backfilling: 0, done };
        for (progress, json, done) in [
            (JoinProgress::Unreachable, "no server answers", false),
            (
                JoinProgress::Unknown("n:1".into()),
                "the cluster has no node at n:1 yet: `bbd format` asks for one",
                false,
            ),
            (JoinProgress::Inactive { id: 4, state: "joining" }, "node 4 is joining", false),
            (JoinProgress::Witness { id: 4, votes: false }, "witness 4 does not vote yet", false),
            (JoinProgress::Witness { id: 4, votes: true }, "witness 4 votes", true),
            (active(false), "node 4 is active: 9 of about 10 copies, 0 being filled", false),
            (active(true), "node 4 is active: 9 of about 10 copies, 0 being filled; done", true),
        ] {
            assert_eq!((progress.json_value().as_str(), progress.is_done()), (json, done));
        }
    }
}
