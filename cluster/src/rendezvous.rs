//! Rendezvous hashing. Each (key, node) pair has a weight, and the highest weights win. Every node
//! computes the same result, and adding or removing a node moves only that node's keys.

/// The `SplitMix64` finalizer: each input bit flips about half of the output bits.
pub(crate) const fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

/// Selects a salt, so that the same pair does not win for every purpose.
#[derive(Clone, Copy)]
pub(crate) enum HashPurpose {
    /// Choosing a partition's replicas.
    Partition,
    /// Choosing the nodes that monitor a node.
    Heartbeat,
    /// Choosing the coordinator of a token bucket.
    Bucket,
}

/// Returns the weight of `node` for `key`.
pub(crate) fn weight(purpose: HashPurpose, key: u32, node: u32) -> u64 {
    let salt = match purpose {
        HashPurpose::Partition => 0x9E37_79B9_7F4A_7C15,
        HashPurpose::Heartbeat => 0xC2B2_AE3D_27D4_EB4F,
        HashPurpose::Bucket => 0x1656_67B1_9E37_79F9,
    };
    mix(mix(u64::from(key).wrapping_add(salt))
        ^ u64::from(node).wrapping_mul(0xD6E8_FEB8_6659_FD93))
}
