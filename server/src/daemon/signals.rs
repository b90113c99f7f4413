//! The signals of a running server: SIGTERM and SIGINT stop it, and SIGHUP reloads its log level.

use std::os::fd::{FromRawFd, OwnedFd};
use std::path::PathBuf;

use bb_runtime::ThreadPool;
use bb_runtime::uring::Uring;

use super::DaemonError;
use crate::config::Config;

/// Descriptors that are readable while a signal is pending.
pub(super) struct Signals {
    /// SIGTERM and SIGINT.
    ///
    /// The server polls the descriptor and never reads it. A blocked signal stays pending across
    /// `exec`, so a signal that arrives during a restart stops the next process image. A handler,
    /// such as signal-hook's, would consume the signal in the old image and would interrupt system
    /// calls.
    pub stop: OwnedFd,
    /// SIGHUP.
    pub reload: OwnedFd,
}

impl Signals {
    /// Blocks the signals in this thread, and in those that it starts later.
    pub fn block(ignores_stop: bool) -> Result<Self, DaemonError> {
        let stop = block(&[libc::SIGTERM, libc::SIGINT])?;
        let stop = if ignores_stop { block(&[])? } else { stop };
        Ok(Self { stop, reload: block(&[libc::SIGHUP])? })
    }
}

fn block(signals: &[libc::c_int]) -> Result<OwnedFd, DaemonError> {
    let failed = |context| {
        let error = std::io::Error::last_os_error();
        DaemonError::Os { context, error }
    };
    // SAFETY: `set` is initialised by sigemptyset before it is used, and lives through all calls.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in signals {
            libc::sigaddset(&raw mut set, *signal);
        }
        if libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) != 0 {
            return Err(failed("cannot block signals"));
        }
        let fd = libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        if fd < 0 {
            return Err(failed("cannot create a signalfd"));
        }
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Reads `log_level` from `file` again at each SIGHUP.
pub(super) async fn reload_on_hangup(uring: Uring, signal: OwnedFd, file: Option<PathBuf>) {
    // The file may be on a network file system, so the reactor does not read it.
    let reader = ThreadPool::new("reload", 1, 1);
    let Ok(polled) = signal.try_clone().map(|copy| uring.adopt(copy)) else { return };
    while uring.poll_fd(&polled, libc::POLLIN).await.is_ok() {
        if rustix::io::read(&signal, &mut [0; size_of::<libc::signalfd_siginfo>()]).is_ok() {
            let file = file.clone();
            if let Err(error) = reader.run(move || reload(file)).await {
                tracing::warn!(%error, "cannot reload the log level");
            }
        }
    }
}

fn reload(file: Option<PathBuf>) {
    match file.map(|file| Config::load(&file)) {
        None => tracing::warn!("cannot reload the log level: the configuration is not a file"),
        Some(Err(errors)) => tracing::error!("the log level stays unchanged: {errors}"),
        Some(Ok(config)) if crate::log_level::configure(&config.node.log_level) => {
            let level = config.node.log_level;
            tracing::info!(level, "reloaded the log level; other keys need a restart");
        }
        Some(Ok(_)) => tracing::warn!("BB_LOG overrides log_level of the configuration"),
    }
}
