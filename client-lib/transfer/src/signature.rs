//! Encodes plans, and proves their author on a cluster without authentication.
//!
//! A plan names programs and private files. Such a cluster lets any user write to any queue, so a
//! mover there accepts only plans that were signed with a key in its user's home directory.

use std::fs::{self, DirBuilder};
use std::hash::Hasher;
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bb_instances::directory::random;
use bb_proto::transfer::{PARTS_MAX, PLAN_BYTES_MAX, Transfer};
use bb_staging::error::{Error, Result, invalid};
use siphasher::sip128::{Hasher128, SipHasher24};
use subtle::ConstantTimeEq;

use crate::plan::{Plan, VERSION};

/// The size of the key, and of the signature that precedes the JSON.
const BYTES: usize = 16;

/// A user's secret.
#[derive(Clone)]
pub struct Key(pub [u8; BYTES]);

impl Key {
    /// Reads the user's key, and creates it if it is missing.
    pub fn load() -> Result<Self> {
        let home = PathBuf::from(bb_client::config::instance::home().map_err(invalid)?);
        let path = home.join("transfer.key");
        let failed = |why: Error| why.cannot("use the key", path.as_os_str().as_bytes());
        if !path.exists() {
            create(&home, &path).map_err(failed)?;
        }
        let bytes = fs::read(&path).map_err(|error| failed(error.into()))?;
        bytes.try_into().map(Self).map_err(|_| failed(invalid("it is damaged; remove it")))
    }

    fn sign(&self, id: u64, json: &[u8]) -> [u8; BYTES] {
        let mut hasher = SipHasher24::new_with_key(&self.0);
        hasher.write(&id.to_le_bytes());
        hasher.write(json);
        hasher.finish128().as_bytes()
    }

    /// Whether this key has signed the transfer's plan.
    pub fn has_signed(&self, transfer: &Transfer) -> bool {
        let split = transfer.plan.split_at_checked(BYTES);
        split.is_some_and(|(signature, json)| signature.ct_eq(&self.sign(transfer.id, json)).into())
    }
}

/// Of several processes that create the key, the first wins.
fn create(home: &Path, path: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(home)?;
    let mut draft = tempfile::NamedTempFile::new_in(home)?;
    draft.write_all(&random::<BYTES>()?)?;
    draft.as_file().sync_all()?;
    match draft.persist_noclobber(path) {
        Err(failure) if failure.error.kind() != ErrorKind::AlreadyExists => {
            Err(failure.error.into())
        }
        _ => Ok(()),
    }
}

/// The stored form of the plan of the transfer `id`.
pub fn encode(plan: &Plan, id: u64, key: Option<&Key>) -> Result<Vec<u8>> {
    let json = serde_json::to_vec(plan).map_err(|error| invalid(error.to_string()))?;
    if json.len() + BYTES > PLAN_BYTES_MAX || plan.shares().count() > PARTS_MAX {
        let why = "the transfer has too many names or hosts; name their directory, or split it";
        return Err(Error::new(libc::E2BIG, why));
    }
    Ok([&key.map_or([0; BYTES], |key| key.sign(id, &json))[..], &json].concat())
}

/// Decodes a stored plan, without checking its signature.
pub fn decode(stored: &[u8]) -> Result<Plan> {
    let plan = serde_json::from_slice::<Plan>(stored.get(BYTES..).unwrap_or_default()).ok();
    plan.filter(|plan| plan.version == VERSION)
        .ok_or_else(|| invalid("this bbctl cannot read the transfer's plan; use a newer release"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_covers_the_key_the_id_and_the_plan() {
        let (key, plan) = (Key([1; BYTES]), Plan { version: VERSION, ..Plan::default() });
        let stored = encode(&plan, 7, Some(&key)).unwrap();
        let signed = Transfer { id: 7, plan: stored.clone(), ..Transfer::default() };
        assert_eq!(decode(&stored).unwrap(), plan);
        assert!(key.has_signed(&signed));
        assert!(!Key([2; BYTES]).has_signed(&signed));
        assert!(!key.has_signed(&Transfer { id: 8, ..signed.clone() }));
        for plan in [[&stored[..], b" "].concat(), encode(&plan, 7, None).unwrap(), Vec::new()] {
            assert!(!key.has_signed(&Transfer { plan, ..signed.clone() }));
        }
    }

    #[test]
    fn newer_plan_is_refused() {
        let stored = encode(&Plan { version: VERSION + 1, ..Plan::default() }, 7, None).unwrap();
        assert!(decode(&stored).unwrap_err().to_string().contains("newer release"));
    }
}
