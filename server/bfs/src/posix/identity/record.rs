//! The identity file, which fixes the method of file identity for all nodes and reveals a restore.

use bb_erasure::crc32c;
use zerocopy::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::method::{Method, Scheme};

/// The file's name in the private directory.
pub(in crate::posix) const NAME: &str = "identity";

/// An empty file that is created after the identity file. It distinguishes a lost identity file
/// from a cluster that never had one.
pub(in crate::posix) const REQUIRED_NAME: &str = "identity.required";

const MAGIC: u64 = u64::from_le_bytes(*b"BBIDENTY");
const VERSION: u32 = 2;
/// A record without `births_end_ns` has version 1.
const VERSION_ONE_METHOD: u32 = 1;

/// The identity that a file had when the record was written.
#[derive(
    FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy, Debug, PartialEq, Eq,
)]
#[repr(C)]
pub(in crate::posix) struct Reference {
    /// XXH3 of the file's handle.
    pub handle_hash: U64,
    /// The birth time, or 0 if there is none. A new file system can give a restored file its old
    /// handle if generations are counters, as on btrfs.
    pub birth_ns: I64,
}

impl Reference {
    /// True if both describe one file. Whether a birth time is reported depends on the kernel's
    /// release, so a missing one is not a difference.
    pub fn matches(self, other: Self) -> bool {
        let births = [self.birth_ns.get(), other.birth_ns.get()];
        self.handle_hash == other.handle_hash && (births.contains(&0) || births[0] == births[1])
    }
}

/// The limits that the probe measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::posix) struct Measured {
    pub timestamp_granularity_ns: u64,
    pub file_size_max: u64,
}

/// The contents of the identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::posix) struct Record {
    pub scheme: Scheme,
    /// The identity file itself. A copy of it has the same contents and another identity.
    pub file: Reference,
    /// The private directory.
    pub directory: Reference,
    pub measured: Measured,
}

/// The layout: 128 bytes. The file is replaced, never modified.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
struct IdentityFile {
    magic: U64,
    version: U32,
    /// CRC32C of the whole file with this field zeroed. Detects a truncated or edited file.
    crc: U32,
    method: U64,
    salt: U64,
    file: Reference,
    directory: Reference,
    timestamp_granularity_ns: U64,
    file_size_max: U64,
    births_end_ns: I64,
    reserved: [u8; 40],
}

const _: () = assert!(size_of::<IdentityFile>() == 128);

/// An identity file that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::posix) enum RecordError {
    #[error(".burstbay/identity is corrupt")]
    Corrupt,
    #[error(
        ".burstbay/identity has format version {0}, but this release supports up to version \
         {VERSION}; use a newer release"
    )]
    Newer(u32),
}

impl Record {
    pub fn encode(&self) -> Vec<u8> {
        let version = if self.scheme.births_end_ns == 0 { VERSION_ONE_METHOD } else { VERSION };
        let mut file = IdentityFile {
            magic: MAGIC.into(),
            version: version.into(),
            crc: 0.into(),
            method: (self.scheme.method as u64).into(),
            salt: self.scheme.salt.into(),
            file: self.file,
            directory: self.directory,
            timestamp_granularity_ns: self.measured.timestamp_granularity_ns.into(),
            file_size_max: self.measured.file_size_max.into(),
            births_end_ns: self.scheme.births_end_ns.into(),
            reserved: [0; 40],
        };
        file.crc = crc32c(file.as_bytes()).into();
        file.as_bytes().to_vec()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        // A newer version may be longer.
        let (mut file, rest) =
            IdentityFile::read_from_prefix(bytes).map_err(|_| RecordError::Corrupt)?;
        let crc = std::mem::replace(&mut file.crc, 0.into());
        if file.magic.get() != MAGIC || crc.get() != crc32c(&[file.as_bytes(), rest].concat()) {
            return Err(RecordError::Corrupt);
        }
        if file.version.get() > VERSION {
            return Err(RecordError::Newer(file.version.get()));
        }
        let method = Method::ALL.into_iter().find(|method| *method as u64 == file.method.get());
        Ok(Self {
            scheme: Scheme {
                method: method.ok_or(RecordError::Corrupt)?,
                salt: file.salt.get(),
                births_end_ns: file.births_end_ns.get(),
            },
            file: file.file,
            directory: file.directory,
            measured: Measured {
                timestamp_granularity_ns: file.timestamp_granularity_ns.get(),
                file_size_max: file.file_size_max.get(),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_identity_file_of_version_2_keeps_its_meaning() {
        let stored = include_bytes!("../../../../../testing/compat/identity-2");
        let record = Record::decode(stored).unwrap();
        assert_eq!(record.scheme.method, Method::KernelHandleAndBirth);
        assert_eq!(record.scheme.births_end_ns, 1_798_853_623_000_000_000);
        assert_eq!(record.encode(), stored);
    }

    #[test]
    fn identity_file_round_trips_and_rejects_corrupt_or_newer_files() {
        let reference = |n: u8| Reference { handle_hash: 9.into(), birth_ns: i64::from(n).into() };
        let record = Record {
            scheme: Scheme::new(Method::InodeAndTag, 7),
            file: reference(1),
            directory: reference(2),
            measured: Measured { timestamp_granularity_ns: 3, file_size_max: 4 },
        };
        let good = record.encode();
        assert_eq!(Record::decode(&good), Ok(record));
        assert_eq!(good[8], 1, "a record with one method has version 1");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(Record::decode(&bad), Err(RecordError::Corrupt), "byte {at}");
            assert_eq!(Record::decode(&good[..at]), Err(RecordError::Corrupt), "{at} bytes");
        }
        let mut newer = [good, vec![1; 16]].concat();
        newer[8..16].copy_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0]);
        let crc = crc32c(&newer);
        newer[12..16].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Record::decode(&newer), Err(RecordError::Newer(3)));

        assert!(reference(1).matches(reference(0)) && !reference(1).matches(reference(2)));
    }

    fn seed() -> Vec<u8> {
        let mut file: IdentityFile = zerocopy::FromZeros::new_zeroed();
        (file.magic, file.version, file.method) =
            (MAGIC.into(), VERSION.into(), (Method::ALL[0] as u64).into());
        file.as_bytes().to_vec()
    }

    bb_fuzz::parser!(fuzz_identity_records, [seed()], |bytes: bytes| {
        let mut bytes = bytes.to_vec();
        bb_fuzz::crc_slot(&mut bytes, std::mem::offset_of!(IdentityFile, crc), crc32c);
        Record::decode(&bytes).is_ok()
    });
}
