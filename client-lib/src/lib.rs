//! The Burstbay client. It packs application writes into parity groups, reads them back, and sends
//! file and namespace requests to the servers. The core is async and single-threaded; [`blocking`]
//! provides a thread-safe synchronous API.

// The in-memory cluster that the tests share refers to this crate by its external name.
#[cfg(test)]
extern crate self as bb_client;

pub mod admin;
pub mod attribute_cache;
mod attributes;
mod batch_job;
pub mod blocking;
mod buffered;
mod by_handle;
mod client;
mod close_to_open;
mod cluster_control;
mod commit_batcher;
pub mod config;
mod consistency;
mod copy;
mod counters;
mod directory_reader;
mod entries;
mod error;
mod evicted_inodes;
mod file;
mod holes;
mod identity;
mod inode;
mod instance_end;
mod latency;
mod locks;
pub mod lost;
mod mount_point;
mod name_hints;
mod namespace;
mod network;
mod observe;
mod open_reclaim;
mod operations;
mod options;
mod payers;
mod place;
mod process;
mod publish;
mod ranges;
mod read;
mod residency;
mod rpc;
mod session;
mod space;
mod status;
mod stranded;
mod throttle;
mod transfers;
mod tree_cache;
mod trees;
mod usage;
mod usage_query;
mod waiting;
pub mod walk;
mod write;

pub use attributes::{AttributeChanges, SetTime};
pub use batch_job::BatchJob;
pub use bb_cluster::{
    Apart, ClusterMap, DeviceEntry, DeviceState, FailureDomain, NodeEntry, NodeState,
    PartitionEntry, Redundancy, candidates, layout_over, parse_slice, redundancy, slice_label,
    slice_labels,
};
#[cfg(feature = "mutants")]
pub use bb_mutants::{Mutant, Mutant as Planted};
pub use bb_pgio::PgStats;
pub use bb_proto::tree::{TreeInfo, TreeMode, TreeState};
pub use bb_proto::write_back::{PublishFailure, PublishState};
#[doc(hidden)]
pub use bb_runtime::private_fd;
pub use bb_runtime::{log_limit, without_signals};
pub use bb_transport::auth::{Choice as Authentication, Mode as AuthenticationMode};
#[doc(hidden)]
pub use bb_transport::rails::link_states;
pub use bb_transport::rails::{InterfaceName, LOG_TARGET as RAILS_LOG_TARGET};
pub use by_handle::FileIdentity;
pub use client::Client;
pub use close_to_open::ContentsVersion;
pub use consistency::Consistency;
pub use counters::Counters;
pub use directory_reader::DirectoryReader;
pub use entries::DirectoryCursor;
pub use error::{Error, Result};
pub use file::File;
pub use locks::{Lock, LockConflict, LockOwner};
pub use network::executor;
pub use observe::{ClusterView, Observer};
pub use operations::OperationListing;
pub use options::ClientOptions;
pub use place::{Entry, Handle, Place};
pub use read::loans::Loans;
pub use read::stranded::{StrandedExtent, StrandedReader};
pub use residency::Operation;
pub use status::NodeReport;
pub use stranded::StrandedListing;
pub use tree_cache::{KernelAnswer, TreeCache};
pub use usage::Meter;
pub use usage_query::NodeUsage;
pub use waiting::{NOTICE_TARGET, notices_enabled};
pub use write::packer;
