//! Takes over the terminal, and restores it after an exit, a signal or a panic.

use std::io::{self, Write, stdin, stdout};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use signal_hook::consts::{SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use signal_hook::low_level::emulate_default_handler;

use super::keys::{self, Key};

/// Switches to the alternate screen.
const ENTER: &[u8] = b"\x1b[?1049h";
/// Resets the style, shows the cursor and returns to the normal screen.
const LEAVE: &[u8] = b"\x1b[0m\x1b[?25h\x1b[?1049l";

/// The changes to undo. They are global because a release build runs no destructor after a panic.
static CHANGES: Mutex<Option<Changes>> = Mutex::new(None);

struct Changes {
    /// The former mode of standard input, if it was changed.
    input: Option<Termios>,
}

/// Whether standard input is this process's terminal. A background process that changes or reads
/// it is stopped, which would hang `timeout 10 bbadm top`.
fn has_keyboard() -> bool {
    termios::tcgetpgrp(stdin()).is_ok_and(|group| group == rustix::process::getpgrp())
}

fn write(bytes: &[u8]) -> io::Result<()> {
    stdout().write_all(bytes).and_then(|()| stdout().flush())
}

/// Idempotent, because a shell resets the mode of a job that is stopped from outside.
fn enter() -> io::Result<()> {
    let mut changes = CHANGES.lock().unwrap_or_else(PoisonError::into_inner);
    let changes = changes.get_or_insert(Changes { input: None });
    if has_keyboard() {
        let mut mode = changes.input.get_or_insert(termios::tcgetattr(stdin())?).clone();
        mode.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        mode.special_codes[SpecialCodeIndex::VMIN] = 0;
        mode.special_codes[SpecialCodeIndex::VTIME] = 0;
        termios::tcsetattr(stdin(), OptionalActions::Now, &mode)?;
    }
    write(ENTER)
}

/// Errors are ignored: they mean that the terminal is gone.
fn restore() {
    // The lock is held only if `enter` has panicked.
    let Some(changes) = CHANGES.try_lock().ok().and_then(|mut all| all.take()) else { return };
    let _ = write(LEAVE);
    if let Some(mode) = changes.input.filter(|_| has_keyboard()) {
        let _ = termios::tcsetattr(stdin(), OptionalActions::Flush, &mode);
    }
}

/// The terminal, while the screen has it. Dropping it restores the terminal, and then delivers a
/// termination signal that has arrived, so that the parent sees the usual exit status.
pub struct Takeover {
    /// The number of a termination signal, or 0.
    termination: Arc<AtomicUsize>,
    suspend: Arc<AtomicBool>,
    resumed: Arc<AtomicBool>,
}

impl Takeover {
    /// Switches to the alternate screen, and turns off echo and line editing.
    pub fn start() -> io::Result<Self> {
        let this =
            Self { termination: Arc::default(), suspend: Arc::default(), resumed: Arc::default() };
        for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
            let number = signal.unsigned_abs() as usize;
            signal_hook::flag::register_usize(signal, this.termination.clone(), number)?;
        }
        signal_hook::flag::register(SIGTSTP, this.suspend.clone())?;
        signal_hook::flag::register(SIGCONT, this.resumed.clone())?;
        let report_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            restore();
            report_panic(info);
        }));
        enter()?;
        Ok(this)
    }

    /// Returns the keys pressed since the last call, without blocking. Signals are translated into
    /// keys. After Ctrl-Z, the call returns when the process continues.
    pub fn keys(&self) -> io::Result<Vec<Key>> {
        if self.suspend.swap(false, Ordering::Relaxed) {
            restore();
            emulate_default_handler(SIGTSTP)?;
        }
        if self.termination.load(Ordering::Relaxed) != 0 {
            return Ok(vec![Key::Quit]);
        }
        if self.resumed.swap(false, Ordering::Relaxed) {
            return enter().map(|()| vec![Key::Redraw]);
        }
        if !has_keyboard() || rustix::io::ioctl_fionread(stdin())? == 0 {
            return Ok(Vec::new());
        }
        let mut input = [0; 1024];
        let len = rustix::io::retry_on_intr(|| rustix::io::read(stdin(), &mut input))?;
        Ok(keys::decode(&input[..len]))
    }
}

impl Drop for Takeover {
    fn drop(&mut self) {
        restore();
        if let Ok(signal @ 1..) = i32::try_from(self.termination.load(Ordering::Relaxed)) {
            let _ = emulate_default_handler(signal);
        }
    }
}
