//! How a cluster authenticates, and how the clients of this process learn of that.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::spec::quoted;
use crate::{Munge, Result};

/// The cluster key, in the cluster's directory.
pub(crate) const KEY_FILE: &str = "cluster.key";

/// The munged of all clusters of this process.
static MUNGE: Mutex<Weak<Munge>> = Mutex::new(Weak::new());

/// The method of the servers that have no `[auth]` table of their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Auth {
    /// A private munged authenticates all users. The servers need root.
    Munge,
    /// Only this process's user can connect.
    Key,
    /// No authentication and no encryption, for a test of that or of an earlier release.
    None,
}

impl Default for Auth {
    /// The product's default for this process's user.
    fn default() -> Self {
        if rustix::process::geteuid().is_root() { Self::Munge } else { Self::Key }
    }
}

/// A method that is ready for use.
#[derive(Debug, Default)]
pub(crate) struct Prepared {
    /// The `[auth]` table of `bb.conf`.
    pub table: String,
    pub munge: Option<Arc<Munge>>,
}

impl Auth {
    /// Starts what the method needs, for a cluster in `directory`.
    ///
    /// The clients' setting goes into this process's environment. Clients start in too many ways to
    /// be told one by one: in this process, from scripts, under mpirun and as other users.
    pub(crate) fn prepare(self, directory: &Path) -> Result<Prepared> {
        let key = directory.join(KEY_FILE);
        let table = |method| format!("\n[auth]\nmethod = \"{method}\"\nkey = {}\n", quoted(&key));
        match self {
            Self::Munge => {
                let munge = shared_munge()?;
                export("BB_MUNGE_SOCKET", &munge.socket());
                let socket = format!("munge_socket = {}\n", quoted(&munge.socket()));
                Ok(Prepared { table: table("munge") + &socket, munge: Some(munge) })
            }
            Self::Key => {
                export("BB_KEY_FILE", &key);
                Ok(Prepared { table: table("key"), munge: None })
            }
            Self::None => {
                export("BB_AUTH", Path::new("none"));
                Ok(Prepared { table: table("none"), munge: None })
            }
        }
    }
}

fn shared_munge() -> Result<Arc<Munge>> {
    let mut shared = MUNGE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(munge) = shared.upgrade() {
        return Ok(munge);
    }
    let munge = Arc::new(Munge::start("cluster")?);
    *shared = Arc::downgrade(&munge);
    Ok(munge)
}

/// Sets one variable, and removes those that an earlier cluster has set for another method.
fn export(name: &str, value: &Path) {
    // SAFETY: Rust's own accesses take a lock. Other threads call no C function that reads the
    // environment meanwhile, because a test or a benchmark creates a cluster before its clients.
    unsafe {
        std::env::remove_var("BB_KEY_FILE");
        std::env::remove_var("BB_AUTH");
        std::env::set_var(name, value);
    }
}
