//! The Burstbay client. It packs application writes into parity groups, reads them back, and sends
//! file and namespace requests to the servers. The core is async and single-threaded; [`blocking`]
//! provides a thread-safe synchronous API.

// The in-memory cluster that the tests share refers to this crate by its external name.
#[cfg(test)]
extern crate self as bb_client;

mod accounting;
pub mod attribute_cache;
pub mod blocking;
mod buffers;
mod claims;
mod client;
mod cluster;
pub mod config;
mod connection;
mod error;
mod file;
mod helpers;
mod locks;
mod namespace;
mod open_files;
mod options;
mod pace;
mod read;
mod residency;
mod tree_cache;
mod waiting;
pub mod walk;
mod write;

pub use accounting::batch_job::BatchJob;
pub use accounting::counters::Counters;
pub use accounting::usage::Meter;
pub use accounting::usage_query::NodeUsage;
pub use bb_cluster::{
    ClusterMap, DeviceEntry, DeviceState, FailureDomain, NodeEntry, NodeState, PartitionEntry,
    Redundancy, candidates, layout_over, parse_slice, redundancy, slice_label, slice_labels,
};
#[cfg(feature = "mutants")]
pub use bb_mutants::Mutant;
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
pub use buffers::GrowthLimit;
pub use claims::{Fill, PageCache, WriteGate, WritePass};
pub use client::Client;
pub use cluster::admin;
pub use cluster::observe::{ClusterView, Observer};
pub use cluster::status::NodeReport;
pub use connection::network::{executor, executor_for_daemon};
#[doc(hidden)]
pub use connection::process::{GROUPS_VARIABLE, restore_groups};
#[doc(hidden)]
pub use error::{Error, Result};
pub use file::File;
pub use file::close_to_open::ContentsVersion;
pub use file::consistency::{Consistency, O_CLOSE_TO_OPEN};
pub use file::filled::{FilledBuffers, WriteBuffers};
pub use locks::{Lock, LockConflict, LockOwner};
pub use namespace::attributes::{AttributeChanges, SetTime};
pub use namespace::by_handle::FileIdentity;
pub use namespace::directory_reader::DirectoryReader;
pub use namespace::entries::DirectoryCursor;
pub use namespace::place::{Entry, Handle, Place};
#[doc(hidden)]
pub use namespace::removed::DirectoryFate;
pub use options::ClientOptions;
pub use read::loans::Loans;
pub use read::stranded::{StrandedExtent, StrandedReader};
pub use residency::Operation;
pub use residency::lost;
pub use residency::operations::OperationListing;
pub use residency::stranded::StrandedListing;
pub use residency::unreachable::Unreachable;
pub use tree_cache::{KernelAnswer, PageFiller, TreeCache};
pub use waiting::{NOTICE_TARGET, notices_enabled};
pub use write::packer;
