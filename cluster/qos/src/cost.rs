//! The costs of calls and requests.

use bb_proto::meta::{FileOperation, GetInline, ReadThrough, decode};
use bb_proto::qos::Class;
use bb_proto::{Capability, Commit, GetBlock, Kind, PgBody};

/// A request occupies a device as long as the transfer of this many further bytes.
const DEVICE_REQUEST_BYTES: u64 = 12 << 10;

/// Tokens by [`Class`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Cost([u64; Class::ALL.len()]);

impl Cost {
    /// Tokens of one class.
    pub fn only(class: Class, amount: u64) -> Self {
        Self::default().with(class, amount)
    }

    /// File data that crosses the network once.
    pub fn data(bytes: u64) -> Self {
        Self::only(Class::Bandwidth, bytes).with(Class::Network, bytes)
    }

    /// Replaces the tokens of a class.
    #[must_use]
    pub const fn with(mut self, class: Class, amount: u64) -> Self {
        self.0[class as usize] = amount;
        self
    }

    /// Adds another cost.
    pub fn add(&mut self, other: Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, more)| *sum = sum.saturating_add(more));
    }

    /// The tokens of a class.
    pub const fn get(self, class: Class) -> u64 {
        self.0[class as usize]
    }

    /// The bytes that a request asks to move. The commit at a group's home pays for its blocks.
    /// Only the reply shows the size of an inline read.
    pub fn of_request(kind: Kind, target: u32, body: &[u8]) -> Option<Self> {
        Some(match kind {
            Kind::GetBlock => Self::data(bytes_of_get(body)?),
            Kind::GetInline => Self::default(),
            Kind::ReadThrough => {
                let bytes = decode::<ReadThrough>(body).ok()?.len.min(bb_proto::PAYLOAD_BYTES_MAX);
                Self::data(bytes.into()).with(Class::BfsBandwidth, bytes.into())
            }
            Kind::Commit | Kind::Append => {
                let Commit { descriptor, fragments, .. } = Commit::decode(body).ok()?;
                let sent = match descriptor.body {
                    _ if descriptor.pg.home.0 != target => 0,
                    PgBody::Blocks { block_log2, members, .. } => {
                        (members.len() as u64) << block_log2
                    }
                    PgBody::Inline { len, .. } => len.into(),
                };
                let bytes = fragments.iter().map(|fragment| u64::from(fragment.len)).sum();
                Self::only(Class::Bandwidth, bytes).with(Class::Network, sent)
            }
            _ => return None,
        })
    }
}

fn bytes_of_get(body: &[u8]) -> Option<u64> {
    let get = GetBlock::decode(body).ok()?;
    let chunks = || get.runs().map(|run| run.len() << get.chunk_log2).sum();
    Some(get.part().map_or_else(chunks, |part| part.len()) as u64)
}

/// The share of a device that a client's put or get takes, in bytes.
pub fn device_cost(kind: Kind, body: &[u8], payload_len: u32) -> u64 {
    let read = if kind == Kind::GetBlock { bytes_of_get(body) } else { None };
    DEVICE_REQUEST_BYTES + read.unwrap_or(payload_len.into())
}

/// The capability of a request that moves file data, or starts a sync or prestage.
pub fn capability_in(kind: Kind, body: &[u8]) -> Option<Capability> {
    match kind {
        Kind::PutBlock | Kind::GetBlock => Capability::in_block_request(body),
        Kind::Commit | Kind::Append => Capability::in_commit(body),
        Kind::GetInline => Some((&decode::<GetInline>(body).ok()?.capability).into()),
        Kind::ReadThrough => Some((&decode::<ReadThrough>(body).ok()?.capability).into()),
        Kind::FileOperation => Some((&decode::<FileOperation>(body).ok()?.capability).into()),
        _ => None,
    }
}
