//! Decides when a signal ends a request's wait.
//!
//! The kernel reports every signal, and does not restart most calls that fail with `EINTR`. Few
//! programs expect that error from a file. A request therefore gives up only if it has waited for a
//! while, and only for a signal that is meant to get the program's attention.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bb_runtime::Rt;
use futures_channel::oneshot;
use futures_util::future::select;

use crate::caller::{Callers, status_field};

/// A request that takes longer than this is waiting for the cluster.
const NORMAL_TIME: Duration = Duration::from_secs(1);
/// The kernel reports only a request's first signal, so later ones are polled for.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const fn bit(signal: libc::c_int) -> u64 {
    1 << (signal - 1)
}

/// A fatal signal of any kind is pending as SIGKILL.
const FATAL: u64 = bit(libc::SIGKILL);
const ATTENTION: u64 = FATAL
    | bit(libc::SIGHUP)
    | bit(libc::SIGINT)
    | bit(libc::SIGQUIT)
    | bit(libc::SIGTERM)
    | bit(libc::SIGALRM)
    | bit(libc::SIGUSR1)
    | bit(libc::SIGUSR2)
    | bit(libc::SIGXCPU);

/// The flag in /proc/PID/stat of a thread that a signal has killed.
const PF_SIGNALED: u64 = 0x400;

/// What ends the wait of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Interruptible {
    /// A signal that is fatal or asks for attention.
    Normally,
    /// Any signal, at once. The kernel restarts a lock call if the handler asks for that.
    Immediately,
    /// A fatal signal.
    OnlyFatally,
    /// A fatal signal, because an error in a page fault would become SIGBUS. Also the caller's exit,
    /// which leaves its readahead in flight. The kernel repeats that for any other reader.
    AsCachedRead,
    /// Like [`Self::Normally`], and also a fatal signal without a report. The kernel sends none for
    /// the parts of a large or asynchronous call.
    AsDirect,
    /// Like [`Self::Normally`], and also the caller's death. A process that was killed closes its
    /// files without a pending signal.
    AsClose,
    /// Nothing.
    Never,
}

/// Completes when the request of thread `pid` should fail with `EINTR`. `reported` completes when
/// the kernel reports a signal.
pub async fn interrupted(
    how: Interruptible,
    reported: oneshot::Receiver<()>,
    pid: u32,
    callers: &Callers,
    rt: &Rt,
) {
    let patient_until = rt.now() + NORMAL_TIME;
    let signalled = |signals| async move {
        let _ = reported.await;
        if how == Interruptible::Immediately {
            return;
        }
        rt.sleep_until(patient_until).await;
        while callers
            .read_proc(pid, "status")
            .is_some_and(|text| pending_signals(&text) & signals == 0)
        {
            rt.sleep(POLL_INTERVAL).await;
        }
    };
    let is_dying = || callers.read_proc(pid, "stat").is_some_and(|text| was_killed(&text));
    let status = || callers.read_proc(pid, "status");
    let has_left = || match how {
        Interruptible::AsCachedRead => status().map_or_else(
            || callers.is_gone(pid),
            |text| status_field(&text, "State").is_some_and(|state| state.starts_with('Z')),
        ),
        Interruptible::AsDirect => {
            status().is_some_and(|text| pending_signals(&text) & FATAL != 0) || is_dying()
        }
        _ => is_dying(),
    };
    let signals = match how {
        Interruptible::Normally | Interruptible::Immediately => return signalled(ATTENTION).await,
        Interruptible::OnlyFatally => return signalled(FATAL).await,
        Interruptible::Never => pending().await,
        Interruptible::AsCachedRead => FATAL,
        Interruptible::AsClose | Interruptible::AsDirect => ATTENTION,
    };
    let left = async {
        rt.sleep_until(patient_until).await;
        while !has_left() {
            rt.sleep(if how == Interruptible::AsClose { POLL_INTERVAL } else { NORMAL_TIME }).await;
        }
    };
    select(pin!(signalled(signals)), pin!(left)).await;
}

/// The signals that are pending and not blocked, from /proc/PID/status.
fn pending_signals(status: &str) -> u64 {
    let mask = |name| {
        status_field(status, name).and_then(|hex| u64::from_str_radix(hex, 16).ok()).unwrap_or(0)
    };
    (mask("SigPnd") | mask("ShdPnd")) & !mask("SigBlk")
}

/// Reads the flags in /proc/PID/stat. The program's name before them may contain anything.
fn was_killed(stat: &str) -> bool {
    let flags = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(6));
    flags.and_then(|flags| flags.parse::<u64>().ok()).is_some_and(|flags| flags & PF_SIGNALED != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_and_routine_signals_do_not_interrupt() {
        let pending = |thread: u64, process: u64, blocked: u64| {
            pending_signals(&format!(
                "SigPnd:\t{thread:016x}\nShdPnd:\t{process:016x}\nSigBlk:\t{blocked:016x}\n"
            )) & ATTENTION
        };
        assert_eq!(pending(bit(libc::SIGURG), bit(libc::SIGCHLD), 0), 0);
        assert_eq!(pending(0, bit(libc::SIGTERM), bit(libc::SIGTERM)), 0);
        assert_ne!(pending(0, bit(libc::SIGALRM), bit(libc::SIGTERM)), 0);
    }

    #[test]
    fn flags_follow_the_last_parenthesis() {
        assert!(was_killed("7 (a) 1 2 3) D 1 7 7 0 -1 4195340 5"));
        assert!(!was_killed("7 (a) D 1 7 7 0 -1 4194316 1024"));
    }
}
