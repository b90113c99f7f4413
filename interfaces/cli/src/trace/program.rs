//! Runs a program as if the launcher were not there: with the state that the launcher has inherited,
//! and with each signal arriving once.

use std::io::{self, PipeReader, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::sync::atomic::{AtomicU8, Ordering};

use bb_instances::process;
use libc::{c_int, sigset_t};
use rustix::process::{Pid, Resource, Rlimit, Signal, getpgid, getpgrp, setrlimit};

/// How long a signal for the whole group may take to reach the witness too.
const WITNESS_PATIENCE_MS: c_int = 100;
const RESTORED_SIGNALS: [c_int; 2] = [libc::SIGPIPE, libc::SIGCHLD];

/// Bits 0 to 2 mark the standard streams that were closed, and the next two the signals above that
/// were ignored. Rust's runtime changes both before `main`.
static INHERITED: AtomicU8 = AtomicU8::new(0);

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = note_inherited;

extern "C" fn note_inherited() {
    // SAFETY: zeros are a valid action, and the calls change nothing.
    let bits = unsafe {
        let is_ignored = |signal| {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            action.sa_sigaction == libc::SIG_IGN
        };
        [0, 1, 2]
            .map(|fd| libc::fcntl(fd, libc::F_GETFD) < 0)
            .into_iter()
            .chain(RESTORED_SIGNALS.map(is_ignored))
    };
    INHERITED.store(
        bits.zip(0..).fold(0, |all, (is_set, at)| all | u8::from(is_set) << at),
        Ordering::Relaxed,
    );
}

fn next_signal(set: &sigset_t) -> c_int {
    // SAFETY: the details may be null.
    unsafe { libc::sigwaitinfo(set, std::ptr::null_mut()) }
}

/// A process in the launcher's group that reports the signals it gets. A terminal, `killpg` or a batch
/// system has sent those to the program too. The launcher's own copy does not show that.
struct Witness(PipeReader);

impl Witness {
    fn start(set: &sigset_t) -> io::Result<Self> {
        let ((reader, writer), parent) = (io::pipe()?, rustix::process::getpid());
        let others = process::other_descriptors();
        // SAFETY: the child makes only system calls.
        unsafe {
            match libc::fork() {
                -1 => return Err(io::Error::last_os_error()),
                0 => libc::prctl(libc::PR_SET_NAME, c"trace-witness".as_ptr()),
                _ => return Ok(Self(reader)),
            };
            let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
            others
                .iter()
                .chain(&[0, 1, 2])
                .filter(|it| **it != writer.as_raw_fd())
                .for_each(|fd| _ = libc::close(*fd));
            while rustix::process::getppid() == Some(parent) {
                let _ = rustix::io::write(&writer, &[next_signal(set).to_le_bytes()[0]]);
            }
            libc::_exit(0)
        }
    }

    /// Waits for a report of `signal`. Earlier reports go to `seen`.
    fn has_seen(&mut self, signal: c_int, seen: &mut Vec<c_int>) -> bool {
        let (mut entry, mut byte) =
            (libc::pollfd { fd: self.0.as_raw_fd(), events: libc::POLLIN, revents: 0 }, [0]);
        // SAFETY: the list has one entry.
        let mut is_ready = || unsafe { libc::poll(&raw mut entry, 1, WITNESS_PATIENCE_MS) } > 0;
        while !seen.contains(&signal) && is_ready() && self.0.read_exact(&mut byte).is_ok() {
            seen.push(byte[0].into());
        }
        seen.iter().position(|it| *it == signal).map(|at| seen.remove(at)).is_some()
    }
}

/// A running program.
pub struct Program {
    child: Child,
    witness: Witness,
    /// The signals that the launcher takes.
    set: sigset_t,
}

impl Program {
    /// The program dies with the launcher.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        // SAFETY: zeros are valid sets, and the closure makes only system calls.
        unsafe {
            let (mut set, mut before): (sigset_t, sigset_t) = std::mem::zeroed();
            libc::sigfillset(&raw mut set);
            // The shell's job control must stop the launcher too.
            for signal in [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU, libc::SIGCONT] {
                libc::sigdelset(&raw mut set, signal);
            }
            libc::signal(libc::SIGCHLD, libc::SIG_DFL);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, &raw mut before);
            let has = |bit: c_int| INHERITED.load(Ordering::Relaxed) >> bit & 1 == 1;
            process::tie(command, Signal::KILL).pre_exec(move || {
                (0..3).filter(|fd| has(*fd)).for_each(|fd| _ = libc::close(fd));
                for (signal, _) in RESTORED_SIGNALS.into_iter().zip(3..).filter(|it| has(it.1)) {
                    libc::signal(signal, libc::SIG_IGN);
                }
                libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut());
                Ok(())
            });
            Ok(Self { witness: Witness::start(&set)?, child: command.spawn()?, set })
        }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Passes on the signals that only the launcher gets, until the program has ended.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        let (pid, mut seen) = (Pid::from_child(&self.child), Vec::new());
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            let signal = next_signal(&self.set);
            if signal > 0
                && signal != libc::SIGCHLD
                && !(self.witness.has_seen(signal, &mut seen)
                    && getpgid(Some(pid)) == Ok(getpgrp()))
            {
                // SAFETY: the call takes no pointers. The child has not been waited for.
                unsafe { libc::kill(pid.as_raw_nonzero().get(), signal) };
            }
        }
    }

    /// Ends the launcher as the program has ended.
    pub fn mirror(mut self, status: ExitStatus) -> ExitCode {
        if let Some(signal) = status.signal() {
            let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
            // SAFETY: the set is valid.
            unsafe {
                libc::signal(signal, libc::SIG_DFL);
                libc::sigdelset(&raw mut self.set, signal);
                libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.set, std::ptr::null_mut());
                libc::raise(signal);
            }
        }
        ExitCode::from(status.code().and_then(|code| code.try_into().ok()).unwrap_or(crate::FAILED))
    }
}
