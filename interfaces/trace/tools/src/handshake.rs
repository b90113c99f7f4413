//! Lets a collector and a receiver prove to each other that they belong to one user.
//!
//! Both read a key file that only the user can read. A token in the address would be visible to all
//! users in `ps`. The key is never sent, because another user may have taken the receiver's port.
//!
//! | step | from | bytes |
//! |---|---|---|
//! | 1 | collector | its nonce |
//! | 2 | receiver | its nonce, and its signature of both |
//! | 3 | collector | its signature of both, and then the trace |

use std::fs::DirBuilder;
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bb_transport::auth::{ClusterKey, KeyError, SubKey};
use rustix::rand::{GetRandomFlags, getrandom};

use crate::{Result, cannot, shown};

/// The dot keeps it apart from the names of ad hoc instances.
const FILE: &str = ".trace-key";

type Block = [u8; 16];

/// A user's key for traces.
#[derive(Clone)]
pub(crate) struct Key {
    path: PathBuf,
    of_collector: SubKey,
    of_receiver: SubKey,
}

impl Key {
    /// Reads the key in the user's state directory `home`.
    pub fn load(home: &Path) -> Result<Self> {
        let path = home.join(FILE);
        let key = ClusterKey::load(&path).map_err(|error| match error {
            KeyError::Missing { .. } => format!(
                "'{}' does not exist; run `bbctl trace listen` as the same user, and set \
                 BB_INSTANCE_HOME if the hosts do not share your home directory",
                shown(&path)
            ),
            error => error.to_string(),
        })?;
        let of_collector = key.sub_key("trace collector", &[]);
        let of_receiver = key.sub_key("trace receiver", &[]);
        Ok(Self { path, of_collector, of_receiver })
    }

    /// Like [`Self::load`], but creates a missing key.
    pub fn load_or_create(home: &Path) -> Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(home);
        created.map_err(cannot("create", home))?;
        ClusterKey::create(&home.join(FILE)).map_err(|error| error.to_string())?;
        Self::load(home)
    }

    /// The collector's side.
    pub fn greet(&self, stream: &mut (impl Read + Write)) -> io::Result<()> {
        let own = nonce()?;
        stream.write_all(&own)?;
        let nonces = [own, read_block(stream)?].concat();
        if !self.of_receiver.verify(&nonces, &read_block(stream)?) {
            return Err(io::Error::other(format!(
                "the receiver belongs to another user, or does not share the file '{}'",
                shown(&self.path)
            )));
        }
        stream.write_all(&self.of_collector.sign(&nonces))
    }

    /// The receiver's side.
    pub fn admit(&self, stream: &mut (impl Read + Write)) -> io::Result<()> {
        let own = nonce()?;
        let nonces = [read_block(stream)?, own].concat();
        stream.write_all(&[own, self.of_receiver.sign(&nonces)].concat())?;
        if !self.of_collector.verify(&nonces, &read_block(stream)?) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(())
    }
}

fn nonce() -> io::Result<Block> {
    let mut block = Block::default();
    // A request this small is never cut short.
    getrandom(&mut block, GetRandomFlags::empty())?;
    Ok(block)
}

fn read_block(stream: &mut impl Read) -> io::Result<Block> {
    let mut block = Block::default();
    stream.read_exact(&mut block).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    Ok(block)
}
