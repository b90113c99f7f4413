//! The reply to a lookup: part of a file's fragment map.

use std::ops::Range;

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::commit::{Fragment, FragmentWire, PgDescriptor, count_u32};
use crate::wire::{DecodeError, Reader, Writer};

/// Byte ranges of equal length at equal distances, such as one rank's part of a shared file.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Records {
    /// The offset of the first record.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// The length of each record, in bytes.
    #[prost(uint64, tag = "2")]
    pub len: u64,
    /// The distance between the starts of two records. Records are cut to this length.
    #[prost(uint64, tag = "3")]
    pub stride: u64,
    /// Records are cut at this offset.
    #[prost(uint64, tag = "4")]
    pub end: u64,
}

impl Records {
    /// The rest of the record that contains `at`, or else the next record.
    pub fn at_or_after(&self, at: u64) -> Option<Range<u64>> {
        let (at, len) = (at.max(self.first), self.len.min(self.stride));
        let inside = (at - self.first).checked_rem(self.stride)?;
        let start = (at - inside).checked_add(if inside < len { 0 } else { self.stride })?;
        Some(start.max(at)..start.saturating_add(len).min(self.end)).filter(|rest| !rest.is_empty())
    }
}

/// The fragments of a range, sorted by offset and clipped to the range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LookupReply {
    /// The first offset that this reply does not cover. If it is below the end of the requested
    /// range, continue from here.
    pub end: u64,
    /// Truncate epoch of the region.
    pub epoch: u64,
    /// While a truncate is in progress, uncovered bytes from this offset on read as zeros,
    /// regardless of the backing file system. `u64::MAX` otherwise.
    pub zeros_from: u64,
    /// Each fragment with the index of its parity group in `groups`. Beyond `end` there are only
    /// those that `rest_of_group` asked for, and the bytes between them are not described.
    pub fragments: Vec<(Fragment, u32)>,
    /// The location of each group's data, and the permission to read it.
    pub groups: Vec<(PgDescriptor, Permission)>,
}

/// If authentication is on: the value that replaces the capability's signature in requests for a
/// group's blocks.
pub type Permission = Option<[u8; 16]>;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct LookupReplyWire {
    end: U64,
    epoch: U64,
    zeros_from: U64,
    fragment_count: U32,
    group_count: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct LookupEntryWire {
    fragment: FragmentWire,
    group: U32,
}

const _: () = assert!(size_of::<LookupReplyWire>() == 32);
const _: () = assert!(size_of::<LookupEntryWire>() == 20);

impl LookupReply {
    /// Encoded size of one fragment.
    pub const FRAGMENT_BYTES: usize = size_of::<LookupEntryWire>();

    /// A reply with no fragments up to `end`.
    pub const fn empty(end: u64) -> Self {
        Self { end, epoch: 0, zeros_from: u64::MAX, fragments: Vec::new(), groups: Vec::new() }
    }

    /// Encodes the reply body.
    pub fn encode(&self) -> Vec<u8> {
        let capacity_bytes = Self::FRAGMENT_BYTES * self.fragments.len() + 96 * self.groups.len();
        let mut out = Writer::with_capacity(size_of::<LookupReplyWire>() + capacity_bytes);
        out.put(&LookupReplyWire {
            end: U64::new(self.end),
            epoch: U64::new(self.epoch),
            zeros_from: U64::new(self.zeros_from),
            fragment_count: count_u32(self.fragments.len()),
            group_count: count_u32(self.groups.len()),
        });
        for (fragment, group) in &self.fragments {
            out.put(&LookupEntryWire { fragment: fragment.into(), group: U32::new(*group) });
        }
        for (descriptor, permission) in &self.groups {
            descriptor.encode(&mut out);
            out.put(&u8::from(permission.is_some()));
            if let Some(permission) = permission {
                out.put(permission);
            }
        }
        out.finish()
    }

    /// Decodes a reply body. Checks that the fragments are sorted, do not overlap in the file, and
    /// fit in their groups.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let wire: &LookupReplyWire = reader.take()?;
        let found = reader.take_slice::<LookupEntryWire>(wire.fragment_count.get() as usize)?;
        let mut groups = Vec::new();
        for _ in 0..wire.group_count.get() {
            let descriptor = PgDescriptor::decode(&mut reader)?;
            let permission = match reader.take::<u8>()? {
                0 => None,
                1 => Some(*reader.take::<[u8; 16]>()?),
                _ => return Err(DecodeError::Field("permission")),
            };
            groups.push((descriptor, permission));
        }
        reader.finish()?;
        let mut fragments = Vec::with_capacity(found.len());
        let mut covered = 0;
        for found in found {
            let group = found.group.get();
            let (descriptor, _) =
                groups.get(group as usize).ok_or(DecodeError::Field("group of a fragment"))?;
            let fragment = found.fragment.validate(descriptor.data_bytes(), covered)?;
            covered = fragment.end();
            fragments.push((fragment, group));
        }
        let (end, epoch) = (wire.end.get(), wire.epoch.get());
        Ok(Self { end, epoch, zeros_from: wire.zeros_from.get(), fragments, groups })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::PgBody;
    use crate::ids::PgId;

    #[test]
    fn records_match_a_list_of_their_bytes() {
        for (len, stride) in (0..5).flat_map(|len| (0..5).map(move |stride| (len, stride))) {
            let records = Records { first: 3, len, stride, end: 21 };
            for at in 0..25 {
                let is_inside = |at: &u64| stride > 0 && *at >= 3 && (at - 3) % stride < len;
                let found = records.at_or_after(at);
                assert_eq!(found.clone().map(|rest| rest.start), (at..21).find(is_inside));
                assert!(found.into_iter().flatten().all(|at| is_inside(&at) && at < 21));
            }
        }
        let huge = Records { first: 9, len: 1, stride: u64::MAX, end: u64::MAX };
        assert_eq!(huge.at_or_after(10), None);
    }

    fn reply(fragments: &[(u64, u32, u32, u32)]) -> LookupReply {
        let descriptor =
            PgDescriptor { pg: PgId::default(), body: PgBody::Inline { len: 100, crc: 7 } };
        let fragment = |&(offset, pg_offset, len, group): &(u64, u32, u32, u32)| {
            (Fragment { offset, pg_offset, len }, group)
        };
        LookupReply {
            fragments: fragments.iter().map(fragment).collect(),
            groups: vec![(descriptor.clone(), None), (descriptor, Some([9; 16]))],
            epoch: 3,
            ..LookupReply::empty(1 << 40)
        }
    }

    #[test]
    fn lookup_reply_round_trips() {
        for reply in [reply(&[(5, 0, 100, 0), (105, 99, 1, 1)]), LookupReply::empty(8)] {
            assert_eq!(LookupReply::decode(&reply.encode()), Ok(reply));
        }
    }

    #[test]
    fn lookup_reply_decode_rejects_invalid_fragments_and_trailing_bytes() {
        let impossible = [
            vec![(0, 0, 0, 0)],
            vec![(0, 1, 100, 0)],
            vec![(0, 0, 1, 2)],
            vec![(0, 0, 10, 0), (9, 0, 10, 0)],
            vec![(u64::MAX, 0, 1, 0)],
        ];
        for fragments in impossible {
            let body = reply(&fragments).encode();
            assert!(matches!(LookupReply::decode(&body), Err(DecodeError::Field(_))));
        }
        let mut long = LookupReply::empty(8).encode();
        long.push(0);
        assert_eq!(LookupReply::decode(&long), Err(DecodeError::Long(1)));
    }
}
