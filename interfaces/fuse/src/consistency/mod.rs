//! Decides whether an open is strict, by examining the calling thread in /proc (decision 67).
//!
//! Results are cached until the thread's program or its libraries change, and never by time. If an
//! examination fails, a writable open is strict.

mod code;
mod helpers;
mod program;
mod stack;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, Once};

use bb_client::Consistency;
use fuser::Errno;

use self::code::Code;
use self::helpers::Helpers;
use self::program::{Environment, ProgramId};
use crate::mount::lock;

/// The cache is emptied when it has this many threads.
const THREADS_MAX: usize = 2_048;

/// The results for one thread.
struct Known {
    program: ProgramId,
    environment: Environment,
    /// `None` until the first writable open.
    code: Mutex<Option<Arc<Code>>>,
}

/// Chooses the consistency of a mount's opens.
pub struct Chooser {
    /// The mount's own setting.
    default: Consistency,
    threads: Mutex<BTreeMap<u32, Arc<Known>>>,
    helpers: Helpers,
    pub strict_opens: AtomicU64,
}

impl Chooser {
    pub fn new(default: Consistency) -> Self {
        Self {
            default,
            threads: Mutex::default(),
            helpers: Helpers::default(),
            strict_opens: AtomicU64::new(0),
        }
    }

    /// Decides for a thread that is waiting in its open. `None` stands for one that /proc does not
    /// show. Fails with `EINVAL` if the thread's environment has an invalid setting.
    pub async fn is_strict(&self, thread: Option<u32>, is_writable: bool) -> Result<bool, Errno> {
        let Some(thread) = thread else {
            let cause = io::Error::other("it is in another pid namespace");
            return Ok(self.decide_blindly(is_writable, &cause));
        };
        let known = match self.known(thread).await {
            Ok(known) => known,
            Err(cause) => return Ok(self.decide_blindly(is_writable, &cause)),
        };
        let chosen = known.environment.consistency.map_err(|()| Errno::EINVAL)?;
        Ok(match chosen.unwrap_or(self.default) {
            Consistency::Auto if is_writable => self
                .is_mpi_caller(thread, &known)
                .await
                .unwrap_or_else(|cause| self.decide_blindly(true, &cause)),
            chosen => chosen == Consistency::Strict,
        })
    }

    fn decide_blindly(&self, is_writable: bool, cause: &io::Error) -> bool {
        static NOTICE: Once = Once::new();
        if self.default != Consistency::Auto || !is_writable {
            return self.default == Consistency::Strict;
        }
        NOTICE.call_once(|| {
            tracing::warn!(
                "cannot tell whether a process uses MPI-IO: {cause}; such processes write strictly, \
                 which is slower (see the setting 'consistency')"
            );
        });
        true
    }

    async fn known(&self, thread: u32) -> io::Result<Arc<Known>> {
        let program = ProgramId::of(thread)?;
        let cached = lock(&self.threads).get(&thread).cloned();
        if let Some(known) = cached.filter(|known| known.program == program) {
            return Ok(known);
        }
        let environment = self.helpers.run(move || Environment::of(thread)).await?;
        let known = Arc::new(Known { program, environment, code: Mutex::default() });
        let mut threads = lock(&self.threads);
        if threads.len() >= THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread, known.clone());
        Ok(known)
    }

    async fn is_mpi_caller(&self, thread: u32, known: &Known) -> io::Result<bool> {
        let library_kib = program::library_kib(thread)?;
        let cached = lock(&known.code).clone().filter(|code| code.library_kib == library_kib);
        let code = match cached {
            Some(code) => code,
            None => {
                let is_rank = known.environment.is_rank;
                let read = move || Code::of(thread, library_kib, is_rank);
                let code = Arc::new(self.helpers.run(read).await?);
                lock(&known.code).insert(code).clone()
            }
        };
        if code.objects.is_empty() {
            return Ok(code.has_static_mpi);
        }
        self.helpers.run(move || stack::has_mpi_caller(thread, &code)).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn hidden_caller_writes_strictly_unless_the_mount_has_chosen() {
        let is_strict = |default, thread, is_writable| {
            Chooser::new(default).is_strict(thread, is_writable).now_or_never().unwrap().unwrap()
        };
        for thread in [None, Some(u32::MAX)] {
            assert!(is_strict(Consistency::Auto, thread, true));
            assert!(!is_strict(Consistency::Auto, thread, false));
            assert!(is_strict(Consistency::Strict, thread, false));
            assert!(!is_strict(Consistency::CloseToOpen, thread, true));
        }
    }
}
