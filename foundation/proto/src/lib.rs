//! Types shared by all parts of Burstbay: ids, units, errors, frames and messages.
//!
//! `docs/internals/protocol.md` describes the protocol for other implementations.

pub mod abi;
pub mod accounting;
pub mod activity;
pub mod bb_conf;
mod block;
pub mod buffered;
pub mod cluster;
mod commit;
pub mod commit_batch;
pub mod connections;
pub mod device_change;
mod device_status;
pub mod eject;
pub mod engine;
mod error;
pub mod fencing;
mod frame;
mod ids;
pub mod keep;
pub mod kind;
pub mod lease;
pub mod local_health;
pub mod log_level;
mod lookup;
pub mod lost;
pub mod meta;
pub mod mount_control;
pub mod needs;
pub mod observations;
pub mod pins;
pub mod qos;
pub mod quorum;
pub mod quota;
mod rail;
mod range_set;
pub mod rebalance;
pub mod rebuild;
pub mod salvage;
pub mod scratch;
pub mod scrub;
pub mod stranded;
pub mod traffic;
pub mod transfer;
pub mod tree;
pub mod unmap;
pub mod usage;
mod wire;
pub mod write_back;

pub use block::{Capability, GetBlock, GetBlockReply, PAGE_LOG2, PutBlock, Rights};
pub use commit::{
    Commit, FRAGMENTS_MAX, Fragment, Member, PG_DATA_BYTES_MAX, PgBody, PgDescriptor,
};
pub use error::{Code, Failure};
pub use frame::{
    BODY_BYTES_MAX, FLAG_ERROR, FLAG_REPLY, FrameError, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX,
    ServiceClass, frame_crc,
};
pub use ids::{
    ClientSequence, ConfigNumber, DeviceId, Epoch, Fid, Incarnation, MEMBERS_MAX, NodeId, OpId,
    PartitionId, PgId, RegionIndex, SessionId, Tick, TruncateEpoch, partition_of,
    partition_of_session, partition_of_user, session_of_key,
};
pub use kind::Kind;
pub use lookup::{LookupReply, Permission, Records};
pub use rail::{Rail, RailProtocol, RailTraffic};
pub use range_set::RangeSet;
pub use wire::{DecodeError, Reader, Writer};
