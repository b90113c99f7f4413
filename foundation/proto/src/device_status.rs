//! The device part of a node's status.

use prost::Message;

/// State of a device.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceStatus {
    /// The device's id in the cluster map.
    #[prost(uint32, tag = "1")]
    pub device: u32,
    /// Path or address.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Usable bytes.
    #[prost(uint64, tag = "3")]
    pub capacity_bytes: u64,
    /// Bytes allocated to blocks.
    #[prost(uint64, tag = "4")]
    pub used_bytes: u64,
    /// Freed bytes that are not unmapped yet.
    #[prost(uint64, tag = "5")]
    pub unmap_bytes: u64,
    /// Empty if the device is healthy, otherwise a description of the problem.
    #[prost(string, tag = "6")]
    pub problem: String,
    /// Number of blocks stored.
    #[prost(uint64, tag = "7")]
    pub blocks: u64,
    /// Bytes read since the server started.
    #[prost(uint64, tag = "8")]
    pub read_bytes: u64,
    /// Bytes written since the server started.
    #[prost(uint64, tag = "9")]
    pub written_bytes: u64,
    /// Flushes since the server started, including durable writes.
    #[prost(uint64, tag = "10")]
    pub flushes: u64,
    /// "io_uring", "vfio" or "spdk". Empty if the device is not open.
    #[prost(string, tag = "11")]
    pub provider: String,
    /// SMART data, if the device reports any.
    #[prost(message, optional, tag = "12")]
    pub health: Option<DeviceHealth>,
    /// Bytes that clients can still fill with blocks of any size.
    #[prost(uint64, optional, tag = "14")]
    pub free_bytes: Option<u64>,
    /// Corrupt blocks found since the server started, whether or not they are repaired.
    #[prost(uint64, tag = "19")]
    pub corrupt_blocks: u64,
    /// Operations and their latencies.
    #[prost(message, optional, tag = "20")]
    pub traffic: Option<crate::traffic::DeviceTraffic>,
    /// Block reads and writes that are in progress now.
    #[prost(uint64, optional, tag = "21")]
    pub in_flight: Option<u64>,
}

/// SMART data of an NVMe controller.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeviceHealth {
    /// Composite temperature, if the controller has a sensor.
    #[prost(sint32, optional, tag = "1")]
    pub temperature_celsius: Option<i32>,
    /// Share of the rated endurance that is used up. May exceed 100.
    #[prost(uint32, tag = "2")]
    pub wear_percent: u32,
    /// Unrecovered data integrity errors over the controller's life.
    #[prost(uint64, tag = "3")]
    pub media_errors: u64,
    /// The Critical Warning bits of the NVMe specification.
    #[prost(uint32, tag = "4")]
    pub critical_warning: u32,
}
