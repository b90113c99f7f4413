//! Carries an annex that exceeds one reply. The reply names a *parcel*, which the caller then
//! fetches in parts.

use std::cell::RefCell;
use std::collections::VecDeque;

use bb_cluster::Annex;
use bb_proto::meta::{GetParcel, Parcel};
use bb_proto::{Code, Failure, Kind};
use bb_transport::Address;
use xxhash_rust::xxh3::xxh3_64;

use crate::env::Env;

/// The largest annex in a reply, which leaves room for the map. It is also the size of a part.
pub(crate) const PART_BYTES: usize = 256 << 10;
/// A new parcel displaces the oldest beyond this number. A fetch takes milliseconds.
const PARCELS_MAX: usize = 8;

/// The parcels that this node offers, by hash.
#[derive(Default)]
pub(crate) struct Parcels(RefCell<VecDeque<(u64, Vec<u8>)>>);

impl Env {
    /// Moves the encoding of `annex` into a parcel if it is too large. Before format 24, a peer may not
    /// know parcels, and the annex has smaller limits.
    pub(crate) fn parcel_if_large(&self, annex: &Annex, bytes: &mut Vec<u8>) -> Option<Parcel> {
        if bytes.len() <= PART_BYTES || !annex.has_format_24() {
            return None;
        }
        let address = self.shared.address.0.to_string();
        let parcel = Parcel { address, hash: xxh3_64(bytes), len: bytes.len() as u64 };
        let mut parcels = self.parcels.0.borrow_mut();
        parcels.retain(|(hash, _)| *hash != parcel.hash);
        if parcels.len() == PARCELS_MAX {
            parcels.pop_front();
        }
        parcels.push_back((parcel.hash, std::mem::take(bytes)));
        Some(parcel)
    }

    /// Handles `Kind::GetParcel`.
    pub(crate) fn part_of_parcel(&self, request: GetParcel) -> Result<Vec<u8>, Failure> {
        let parcels = self.parcels.0.borrow();
        let found = parcels.iter().find(|(hash, _)| *hash == request.hash);
        let rest = found.and_then(|(_, bytes)| bytes.get(usize::try_from(request.offset).ok()?..));
        let part = rest.and_then(|rest| rest.chunks(PART_BYTES).next());
        part.map(<[u8]>::to_vec).ok_or_else(|| Failure::new(Code::Busy, "the parcel has expired"))
    }

    /// Fetches all parts of a parcel.
    pub(crate) async fn fetch_parcel(&self, parcel: &Parcel) -> Result<Vec<u8>, Failure> {
        let address = Address::from(parcel.address.as_str());
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < parcel.len {
            let request = GetParcel { hash: parcel.hash, offset: bytes.len() as u64 };
            bytes.extend(self.call_address(&address, Kind::GetParcel, &request).await?);
        }
        if xxh3_64(&bytes) != parcel.hash {
            return Err(Failure::new(Code::Busy, "the parcel was corrupted in transit"));
        }
        Ok(bytes)
    }
}
