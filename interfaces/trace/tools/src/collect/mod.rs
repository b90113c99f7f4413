//! The collector: one process per host and run, which drains the spools, samples the probes and
//! writes the trace. It has its own session, so it outlives a job that is killed as a group.

mod batch;
mod kernel;
mod output;
mod probes;
mod readings;
mod spools;
mod starts;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc::{self, Receiver, TryRecvError};

use bb_icf::Run;
use rustix::fs::inotify;

use self::kernel::KernelCounters;
use self::output::Output;
pub use self::output::{Outcome, host_name};
pub use self::probes::Counters;
use self::probes::Probes;
pub use self::readings::{Reading, Unit};
use self::spools::Spools;
pub use self::starts::Obstacle;
use self::starts::Starts;
use crate::Result;
use crate::clock::{SECOND_NS, now_ns};

const POLL_INTERVAL_MS: i32 = 50;
/// The directory and the locks are examined no more often, however busy a process is.
const SCAN_INTERVAL_NS: u64 = 5_000_000;
/// Without a launcher, the collector waits so long for the next process.
const LINGER_NS: u64 = SECOND_NS / 2;
/// A program that was started just before the end has so long to appear.
const START_PATIENCE_NS: u64 = SECOND_NS / 4;

/// The means of `bbctl` that the collector uses.
pub struct Site {
    /// Examines a program that has left no trace.
    pub obstacle: Obstacle,
    /// Connects to the cluster for the probe `burstbay`.
    pub counters: fn() -> Result<Counters>,
}

/// Waits for a change in the spools' directory. Without inotify, it only waits.
struct Watch(Option<OwnedFd>);

impl Watch {
    fn new(run: &Run) -> Self {
        use inotify::{CreateFlags, WatchFlags};
        let watch = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        let changes = WatchFlags::ATTRIB | WatchFlags::CLOSE_WRITE;
        Self(watch.filter(|watch| inotify::add_watch(watch, &run.spools, changes).is_ok()))
    }

    fn wait(&self) {
        let fd = self.0.as_ref().map_or(-1, AsRawFd::as_raw_fd);
        let mut entry = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        // SAFETY: the list has one entry.
        unsafe { libc::poll(&raw mut entry, 1, if fd < 0 { 2 } else { POLL_INTERVAL_MS }) };
        self.0.as_ref().map(|watch| rustix::io::read(watch, &mut [0_u8; 16 << 10]));
    }
}

/// Reads the launcher's messages from standard input: the id and the name of its program, and at the
/// program's end nothing more. The end wakes the collector through `run`'s directory.
fn launcher_messages(run: &Run) -> Receiver<(u32, Vec<u8>)> {
    let ((sender, messages), directory) = (mpsc::channel(), run.spools.clone());
    let _ = std::thread::Builder::new().spawn(move || {
        for line in BufReader::new(std::io::stdin()).split(0).map_while(std::io::Result::ok) {
            let (pid, name) =
                line.split_at(line.iter().position(|byte| *byte == b' ').unwrap_or(0));
            let pid = String::from_utf8_lossy(pid).parse().ok();
            pid.map(|pid| sender.send((pid, name[1..].to_vec())));
        }
        drop(sender);
        let _ = rustix::fs::chmod(directory, rustix::fs::Mode::RWXU);
    });
    messages
}

/// The message with which the launcher announces its program.
pub fn announcement(pid: u32, program: &OsStr) -> Vec<u8> {
    [format!("{pid} ").as_bytes(), program.as_bytes(), b"\0"].concat()
}

/// The launcher may have been killed.
fn reply(outcome: &Outcome) {
    let _ = writeln!(std::io::stdout(), "{}", serde_json::json!(outcome));
}

/// Collects until the last process has ended, and removes the spools' directory.
///
/// A collector with a launcher prints an [`Outcome`] as a line of JSON when it is ready, and another
/// when the launcher's program has ended and its events are stored.
pub fn run(run: &Run, site: &Site, has_launcher: bool) {
    let Ok(icf) = run.icf() else { return };
    let mut output = Output::new(run, &icf);
    let mut launcher = has_launcher.then(|| launcher_messages(run));
    let (watch, mut spools, mut starts) =
        (Watch::new(run), Spools::new(run, &icf), Starts::new(site.obstacle));
    let mut probes = Probes::start(&icf.probes, has_launcher.then_some(site.counters));
    let (mut scanned_ns, mut active_ns, mut launcher_end_ns) = (0, now_ns(), None);
    let mut kernel = KernelCounters::default();
    let started_ns = now_ns();
    reply(&output.outcome);
    loop {
        match launcher.as_ref().map(Receiver::try_recv) {
            Some(Ok((pid, program))) => starts.expect(pid, &program, started_ns),
            Some(Err(TryRecvError::Disconnected)) => {
                (launcher, launcher_end_ns) = (None, Some(now_ns()));
            }
            _ => watch.wait(),
        }
        let now = now_ns();
        if now - scanned_ns >= SCAN_INTERVAL_NS || launcher_end_ns.is_some() {
            scanned_ns = now;
            let gone = starts.gone();
            spools.scan(&mut starts, &mut output);
            starts.judge(&gone, &mut output);
        }
        kernel.sample(&spools, &mut output.of_host);
        spools.drain(&mut starts, &mut output);
        probes.deliver(&mut output, false);
        if launcher.is_some() || spools.count() > 0 || starts.is_waiting() {
            active_ns = now;
        }
        if launcher_end_ns.is_some_and(|end| !starts.is_waiting() || now > end + START_PATIENCE_NS)
        {
            launcher_end_ns = None;
            starts.judge(&starts.all(), &mut output);
            spools.store_all(&mut output);
            let is_done = spools.count() == 0 && spools.remove_directory();
            probes.deliver(&mut output, is_done);
            if is_done {
                output.end();
            } else {
                output.flush(true);
            }
            reply(&Outcome { running: spools.count(), ..output.outcome.clone() });
            if is_done {
                return;
            }
        } else if now > active_ns + LINGER_NS && spools.remove_directory() {
            probes.deliver(&mut output, true);
            return output.end();
        }
        output.flush(false);
    }
}
