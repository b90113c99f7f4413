//! The cluster map (nodes, devices and partition replicas), the commands that change it, and the
//! placement of parity groups.

mod annex;
mod annex_history;
mod check;
mod command;
mod delta;
mod describe;
mod diagnose;
mod domains;
mod eject;
mod event;
mod execute;
mod failover;
mod failure_detector;
mod fencing;
mod former_replicas;
mod geometry;
mod heartbeat_graph;
mod history;
mod impairment;
mod indexed_annex;
mod keeps;
mod limits;
mod map;
mod placement;
mod plan;
mod policy;
mod qos;
pub mod rebalance;
mod rebuild_watch;
mod redundancy;
mod rendezvous;
mod reports;
mod restore;
mod setting;
mod slices;
mod space;
mod space_limits;
mod starting;
mod state;
mod tree_entry;
mod trees;

pub use annex::{
    Annex, AnnexChange, AnnexSettings, Impairment, ImpairmentCause, Impairments, Outage,
    UnresolvedLink,
};
pub use annex_history::{AnnexDelta, AnnexHistory};
pub use command::AddDevice;
pub use command::{AutoPrestage, SetSlice};
pub use command::{
    COMMAND_VERSION, Change, Command, CommandError, CommandResult, DeviceIncarnation, Drain,
    Ejection, Join, Leave, NewDevice, NewReplicas, NodeIncarnation, Reconfigure, Settings, Started,
    Tick, VoterChange, Voters,
};
pub use command::{RecoverPartitions, RecreatedPartition};
pub use delta::MapDelta;
pub use diagnose::{Diagnosis, SLOW_LOG_US_MIN, Verdict, diagnose};
pub use domains::{
    DomainId, DomainRecord, Domains, Maintenance, SetDomain, StopDomain, parse_domain,
};
pub use eject::{
    EjectMode, EjectRefusal, EjectSurvey, devices_in_use, membership_digest, overdue_nodes,
};
pub use event::{EVENT_LOG_BYTES_MAX, Event, EventKind, EventLog, EventQuery};
pub use failover::fail_over;
pub use failure_detector::{
    DownDecision, LeaseHistory, LivenessView, Suspicion, decide_down, leases_expire_at,
};
pub use fencing::{Blockers, Fence, FenceRun, FencingRecord};
pub use former_replicas::{FormerReplicas, Outdate, PartitionLoss, Rollback, Tenure};
pub use geometry::{FailureDomain, Layout, candidates, layout, layout_over};
pub use heartbeat_graph::{MONITORS_PER_NODE, monitored_by, monitors_of};
pub use history::{Audience, MapHistory, MapUpdate};
pub use impairment::{ImpairmentDecision, ImpairmentInput, decide_impairments};
pub use indexed_annex::IndexedAnnex;
pub use keeps::{Footprint, Keep, KeepChange, KeepCommand, KeepEnd, Measurement};
pub use limits::MASS_FAILURE_TICKS;
pub use map::{
    ClusterMap, DeviceEntry, DeviceState, MapError, NodeEntry, NodeState, PartitionEntry,
};
pub use map::{Quota, Recovery};
pub use placement::{
    Candidate, Occupied, Placement, PlacementRules, RandomBelow, choose_additional_members,
    choose_members, preferred_nodes,
};
pub use plan::{Plan, PlanInput, PlanLimits, has_final_replicas, plan, voter_target};
pub use policy::{Policy, SETTINGS, setting_named};
pub use qos::{RuleCommand, RuleSet, bucket_coordinator};
pub use rebuild_watch::RebuildWatch;
pub use redundancy::{Redundancy, redundancy};
pub use reports::{FaultyLink, PROBE_WINDOW, Reports, probe_interval};
pub use restore::{GENERATION_STRIDE, RestoreError, newest_survey, plan_restore, restored_state};
pub use setting::{Setting, SettingValue, Unit};
pub use slices::{DEFAULT_SLICE, parse_slice, slice_label, slice_labels, write_candidates};
pub use space::{RebuildSpace, rebuild_shortfall, writable_bytes};
pub use space_limits::{Shares, SpaceLimits, USER_SHARE_DIVISOR, UserLimit};
pub use starting::{StartProgress, StartWatch};
pub use state::ClusterState;
pub use tree_entry::TreeEntry;
pub use trees::{
    Admission, Conclusion, Relocation, SCRATCH_MAX, Substitute, TREES_MAX, Tree, TreeChange,
    TreeCommand, WriteBack, path_chain,
};
