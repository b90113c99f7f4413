//! The cluster map (nodes, devices and partition replicas), the commands that change it, and the
//! placement of parity groups.

mod check;
mod command;
mod delta;
mod execute;
mod failover;
mod failure_detector;
mod geometry;
mod heartbeat_graph;
mod history;
mod limits;
mod map;
mod placement;
mod plan;
mod redundancy;
mod rendezvous;
mod state;

pub use command::{
    COMMAND_VERSION, Change, Command, CommandError, DeviceName, Executed, Join, Leave, NewDevice,
    NewReplicas, NodeName, Reconfigure, Settings, Started, Tick, Voter, Voters,
};
pub use delta::MapDelta;
pub use failover::fail_over;
pub use failure_detector::{Heard, Judgement, LeaseSeen, Suspicion, may_take_down, role_free_at};
pub use geometry::{Apart, Layout, candidates, layout, layout_over};
pub use heartbeat_graph::{WATCHERS, watched_by, watchers};
pub use history::{MapHistory, MapUpdate};
pub use limits::MASS_TICKS;
pub use map::{
    ClusterMap, DeviceEntry, DeviceState, MapError, NodeEntry, NodeState, PartitionEntry,
};
pub use placement::{Candidate, Chance, Placement, Rules, choose_members, choose_members_beside};
pub use plan::{Known, Plan, PlanLimits, plan};
pub use redundancy::{Redundancy, redundancy};
pub use state::ClusterState;
