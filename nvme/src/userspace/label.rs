//! Recognizes a volume by its first sector, which holds its superblock. A target may serve other
//! storage under the same namespace ID and even the same UUID.

/// The smallest unit that a controller writes atomically.
const SECTOR_BYTES: usize = 512;

/// The contents that the first sector can have.
#[derive(Default)]
pub(super) enum Label {
    /// The sector has been neither read nor changed.
    #[default]
    Unread,
    /// A cached write or an unmap has made it unpredictable, as during a format.
    Unknown,
    /// The durable contents, followed by those of the writes in flight.
    Known(Vec<Vec<u8>>),
}

impl Label {
    pub(super) fn note_read(&mut self, bytes: &[u8]) {
        if matches!(self, Self::Unread) {
            self.note_durable(bytes);
        }
    }

    pub(super) fn note_write(&mut self, bytes: &[u8]) {
        match self {
            Self::Known(sectors) => sectors.push(bytes[..SECTOR_BYTES].to_vec()),
            Self::Unread | Self::Unknown => *self = Self::Unknown,
        }
    }

    pub(super) fn note_durable(&mut self, bytes: &[u8]) {
        *self = Self::Known(vec![bytes[..SECTOR_BYTES].to_vec()]);
    }

    /// Whether a volume that starts with `bytes` can be this one.
    pub(super) fn admits(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Known(sectors) => sectors.iter().any(|sector| bytes.starts_with(sector)),
            Self::Unread | Self::Unknown => true,
        }
    }
}
