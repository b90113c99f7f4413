//! Finds the consistency of an open: that of the mount, unless the caller's environment has another.
//!
//! A thread's setting is cached until its program changes, and never by time.

mod program;

use std::io;
use std::sync::atomic::AtomicU64;

use bb_client::Consistency;
use fuser::Errno;

use self::program::Setting;
pub use self::program::{Environment, ProgramId};
use crate::caches::Thread;
use crate::helpers::Helpers;

/// Chooses the consistency of a mount's opens.
pub struct Chooser {
    /// The mount's own setting.
    pub default: Consistency,
    helpers: Helpers,
    pub strict_opens: AtomicU64,
}

impl Chooser {
    pub fn new(default: Consistency) -> Self {
        Self { default, helpers: Helpers::default(), strict_opens: AtomicU64::new(0) }
    }

    /// Decides for a thread that is waiting in its open. Fails with `EINVAL` if the thread's
    /// environment has an invalid setting.
    pub async fn choose(&self, thread: &Thread) -> Result<Consistency, Errno> {
        match self.environment_of(thread).await.map(|environment| environment.setting) {
            Ok(Setting::Chosen(chosen)) => Ok(chosen),
            Ok(Setting::Invalid) => Err(Errno::EINVAL),
            // The program may have asked for more than the mount's setting.
            Err(_) if self.default == Consistency::CloseToOpen => Ok(Consistency::Auto),
            Ok(Setting::Absent) | Err(_) => Ok(self.default),
        }
    }

    /// Whether a thread's program has the preload library.
    pub async fn has_library(&self, thread: &Thread) -> bool {
        self.environment_of(thread).await.is_ok_and(|environment| environment.has_library)
    }

    async fn environment_of(&self, thread: &Thread) -> io::Result<Environment> {
        let program = thread.program()?;
        if let Some(environment) = program.environment.get() {
            return Ok(*environment);
        }
        let id = thread.id;
        let environment = self.helpers.run(move || Environment::of(id)).await?;
        Ok(*program.environment.get_or_init(|| environment))
    }
}
