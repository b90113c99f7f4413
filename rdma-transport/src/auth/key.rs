//! The cluster key: a 32-byte secret shared by all servers, each of which has a copy in a file.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use aws_lc_rs::hmac;
use rustix::rand::{GetRandomFlags, getrandom};
use siphasher::sip128::SipHasher24;
use subtle::ConstantTimeEq;

/// Length of a key.
pub const KEY_BYTES: usize = 32;
/// The name of the key's file, unless a configuration gives another.
pub const KEY_FILE_NAME: &str = "cluster.key";

/// Why a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key file does not exist.
    #[error(
        "{path} does not exist; `bbd format` creates it on the first server, and \
         every other server needs a copy of that file"
    )]
    Missing {
        /// The file.
        path: String,
    },
    /// The key file cannot be read or written.
    #[error("cannot access {path}: {error}")]
    Io {
        /// The file.
        path: String,
        /// The I/O error.
        error: io::Error,
    },
    /// The key file's type, owner or mode would let other users read or replace it.
    #[error(
        "{path} {why}; it must be a regular file owned by uid {uid}, with mode 0600 \
         or 0400"
    )]
    Exposed {
        /// The file.
        path: String,
        /// The problem.
        why: &'static str,
        /// The expected owner.
        uid: u32,
    },
    /// The key file has the wrong length.
    #[error(
        "{path} has the wrong size (read {bytes} bytes); it must contain exactly \
         {KEY_BYTES} random bytes"
    )]
    Length {
        /// The file.
        path: String,
        /// The number of bytes read. `KEY_BYTES + 1` stands for any greater length.
        bytes: usize,
    },
}

/// A cluster's key. Never printed.
#[derive(Clone)]
pub struct ClusterKey([u8; KEY_BYTES]);

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

impl ClusterKey {
    /// Wraps existing key bytes.
    pub const fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self(bytes)
    }

    /// A key that exists only in this process.
    pub(crate) fn random() -> io::Result<Self> {
        random().map(Self)
    }

    /// Reads a key file. It must be owned by this process's user or by root, and be accessible only
    /// to its owner.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let shown = path.display().to_string();
        let failed = |error| KeyError::Io { path: shown.clone(), error };
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(KeyError::Missing { path: shown });
            }
            Err(error) => return Err(failed(error)),
        };
        let found = file.metadata().map_err(failed)?;
        let uid = own_uid();
        let why = match () {
            () if !found.is_file() => Some("is not a regular file"),
            () if found.uid() != uid && found.uid() != 0 => Some("is owned by another user"),
            () if found.mode() & 0o177 != 0 => Some("has unsafe permissions"),
            () => None,
        };
        if let Some(why) = why {
            return Err(KeyError::Exposed { path: shown, why, uid });
        }
        let mut bytes = Vec::new();
        Read::by_ref(&mut file)
            .take(KEY_BYTES as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(failed)?;
        let key = <[u8; KEY_BYTES]>::try_from(bytes.as_slice());
        key.map(Self).map_err(|_| KeyError::Length { path: shown, bytes: bytes.len() })
    }

    /// Creates a key file unless one exists. Returns true if it created one.
    ///
    /// # Errors
    /// [`KeyError::Io`].
    pub fn create(path: &Path) -> Result<bool, KeyError> {
        let failed = |error| KeyError::Io { path: path.display().to_string(), error };
        if path.exists() {
            return Ok(false);
        }
        let key = random().map_err(failed)?;
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder).map_err(failed)?;
        }
        // Write under a temporary name, so that a crash cannot leave a partial key.
        let partial = path.with_extension("partial");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&partial).map_err(failed)?;
        file.write_all(&key).and_then(|()| file.sync_all()).map_err(failed)?;
        // Unlike a rename, a link never replaces a key that another process created concurrently.
        let linked = std::fs::hard_link(&partial, path);
        std::fs::remove_file(&partial).map_err(failed)?;
        match linked {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Derives the seed of a key pair for one purpose.
    pub(crate) fn seed(&self, purpose: &str) -> [u8; 32] {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose.as_bytes());
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Derives a key for one purpose in one cluster. It reveals nothing about other derived keys.
    pub fn sub_key(&self, purpose: &str, cluster: &[u8]) -> SubKey {
        let mut message = purpose.as_bytes().to_vec();
        message.push(0);
        message.extend_from_slice(cluster);
        // Chain both halves of the cluster key, so that the result depends on both.
        let mut key = [0; 16];
        for half in self.0.as_chunks().0 {
            message.extend(key);
            key = SipHasher24::new_with_key(half).hash(&message).as_bytes();
        }
        SubKey::from_bytes(&key)
    }
}

/// A key derived for one purpose.
#[derive(Clone, Copy)]
pub struct SubKey(SipHasher24);

impl std::fmt::Debug for SubKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SubKey(..)")
    }
}

impl PartialEq for SubKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key().ct_eq(&other.0.key()).into()
    }
}

impl SubKey {
    pub(super) fn from_bytes(bytes: &[u8; 16]) -> Self {
        Self(SipHasher24::new_with_key(bytes))
    }

    /// Computes the message authentication code: SipHash-2-4 with a 128-bit output.
    pub fn sign(&self, message: &[u8]) -> [u8; 16] {
        self.0.hash(message).as_bytes()
    }

    /// Checks `signature` against `message` in constant time.
    pub fn verify(&self, message: &[u8], signature: &[u8; 16]) -> bool {
        self.sign(message).ct_eq(signature).into()
    }
}

/// Effective uid of this process.
pub(super) fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Cryptographically secure random bytes.
pub(crate) fn random() -> io::Result<[u8; 32]> {
    let mut bytes = [0_u8; 32];
    // `getrandom` never returns a short read for a request this small.
    if getrandom(&mut bytes, GetRandomFlags::empty())? != bytes.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn key_is_created_once_with_mode_0600() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etc/cluster.key");
        assert!(matches!(ClusterKey::load(&path), Err(KeyError::Missing { .. })));
        assert!(ClusterKey::create(&path).unwrap());
        let made = ClusterKey::load(&path).unwrap();
        assert!(!ClusterKey::create(&path).unwrap(), "the key already exists");
        assert_eq!(ClusterKey::load(&path).unwrap().0, made.0);
        assert_ne!(made.0, [0; KEY_BYTES]);
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn key_with_wrong_mode_or_length_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.key");
        ClusterKey::create(&path).unwrap();
        for (mode, good) in [(0o640, false), (0o604, false), (0o700, false), (0o400, true)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(ClusterKey::load(&path).is_ok(), good, "{mode:o}");
        }
        for len in [0, 31, 33, 128] {
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, vec![7; len]).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            let refused = ClusterKey::load(&path).err();
            assert!(matches!(refused, Some(KeyError::Length { .. })), "{len}: {refused:?}");
        }
    }

    #[test]
    fn signature_depends_on_key_purpose_and_cluster() {
        let (one, mut other) = ([3; KEY_BYTES], [3; KEY_BYTES]);
        other[31] = 4;
        let sign = |key, purpose, cluster: &[u8]| {
            ClusterKey::new(key).sub_key(purpose, cluster).sign(b"message")
        };
        let right = sign(one, "a", b"x");
        assert_eq!(right, sign(one, "a", b"x"));
        for wrong in [sign(other, "a", b"x"), sign(one, "b", b"x"), sign(one, "a", b"y")] {
            assert_ne!(wrong, right);
        }
        let key = ClusterKey::new(one).sub_key("a", b"x");
        assert!(key.verify(b"message", &right));
        assert!(!key.verify(b"massage", &right));
        for bit in 0..128 {
            let mut forged = right;
            forged[bit / 8] ^= 1 << (bit % 8);
            assert!(!key.verify(b"message", &forged), "bit {bit}");
        }
    }
}
