//! Waits for transfers, shows their progress, and replaces missing movers.

use std::time::Duration;

use bb_proto::transfer::{Obstacle, State};
use bb_runtime::Instant;
use bb_staging::error::{Error, Result};
use bb_staging::events::{self, Total};

use crate::describe;
use crate::launch::{self, Started};
use crate::options::{Launch, Launcher};
use crate::queue::{Entry, Queue, handle};

/// How long a query waits at the server, with and without a progress bar.
const REFRESH_MS: [u32; 2] = [250, 1_000];
/// How long a submission waits for its movers to appear.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Another command may be starting the mover, with the better environment.
const PATIENCE: Duration = Duration::from_secs(2);
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

fn lacks_mover(entry: &Entry) -> bool {
    entry.status.obstacle() == Obstacle::NoMover
}

/// Starts the movers of a transfer that was just submitted or released, and warns if none appears.
pub async fn start_movers(queue: &Queue<'_>, mut entry: Entry, launch: Launch) -> Result<Entry> {
    if launch.launcher == Some(Launcher::None) || entry.status.state() != State::Queued {
        return Ok(entry);
    }
    let mut started = launch::start(queue, launch, &entry.status.transfer.parts).await;
    let (rt, mut pause_ms) = (&queue.session().rt, 5);
    let mut deadline = rt.now() + START_TIMEOUT;
    while lacks_mover(&entry) && rt.now() < deadline {
        started.retain_mut(Started::is_running);
        if started.is_empty() {
            deadline = deadline.min(rt.now() + PATIENCE);
        }
        entry = queue.query(entry.id(), pause_ms).await?;
        pause_ms = (pause_ms * 2).min(200);
    }
    if lacks_mover(&entry) {
        events::warning(format_args!(
            "transfer {} {}",
            handle(entry.id()),
            describe::obstacle(&entry)
        ));
    }
    Ok(entry)
}

/// Waits for transfers.
pub struct Waiter<'a> {
    queue: &'a Queue<'a>,
    launch: Launch,
    deadline: Option<Instant>,
    started: Vec<Started>,
}

impl<'a> Waiter<'a> {
    /// `seconds` limits the time of all waits together.
    pub fn new(queue: &'a Queue<'a>, launch: Launch, seconds: Option<u32>) -> Self {
        let deadline = seconds.map(|it| queue.session().rt.now() + Duration::from_secs(it.into()));
        Self { queue, launch, deadline, started: Vec::new() }
    }

    /// Starts the mover that `entry` lacks, or that the transfer lacks for which it waits.
    async fn restart(&mut self, entry: &Entry) -> Result<()> {
        let mut status = entry.status.clone();
        while status.obstacle() == Obstacle::Dependency {
            status = self.queue.query(status.waits_for, 0).await?.status;
            // Another job's output is for that job to move.
            if status.transfer.job != entry.job() {
                return Ok(());
            }
        }
        let parts = status.unserved.iter().filter_map(|it| status.transfer.parts.get(*it as usize));
        self.started.extend(launch::start(self.queue, self.launch, parts).await);
        Ok(())
    }

    /// Returns the transfer when it has ended, or at the deadline.
    pub async fn end_of(&mut self, mut entry: Entry) -> Result<Entry> {
        let (rt, meter) = (&self.queue.session().rt, events::listener().meter("transfer"));
        let refresh_ms = REFRESH_MS[usize::from(!events::listener().shows_progress())];
        let (mut said, mut restart_at, mut is_shown) = (String::new(), None, false);
        while !entry.status.state().has_ended() && self.deadline.is_none_or(|it| rt.now() < it) {
            entry = self.queue.query(entry.id(), refresh_ms).await?;
            self.started.retain_mut(Started::is_running);
            let mut obstacle = describe::obstacle(&entry);
            if obstacle.is_empty() && entry.status.state() == State::Queued {
                obstacle = "waits until its mover has finished an earlier transfer".to_owned();
            } else if lacks_mover(&entry) && self.launch.launcher != Some(Launcher::None) {
                obstacle =
                    obstacle.split(';').next().unwrap_or_default().to_owned() + "; starting one";
            }
            if obstacle.is_empty() {
                restart_at = None;
            } else if rt.now() >= *restart_at.get_or_insert(rt.now() + PATIENCE) {
                if obstacle != said {
                    events::listener()
                        .waiting(&format!("transfer {} {obstacle}", handle(entry.id())));
                    said = obstacle;
                }
                self.restart(&entry).await?;
                let pause = if lacks_mover(&entry) { RESTART_INTERVAL } else { PATIENCE * 2 };
                restart_at = Some(rt.now() + pause);
            }
            let progress = entry.status.progress;
            if entry.status.state() == State::Running && !std::mem::replace(&mut is_shown, true) {
                meter.start(Total::Bytes(progress.bytes_total));
            }
            meter.set(progress.bytes_done, progress.bytes_total);
            meter.set_files(progress.files_done);
        }
        Ok(entry)
    }
}

/// Fails unless the transfer has succeeded.
pub fn outcome(entry: &Entry) -> Result<()> {
    let failure = |errno, what: &str| {
        Err(Error::new(errno, format!("transfer {} {what}", handle(entry.id()))))
    };
    match entry.status.state() {
        State::Done => Ok(()),
        State::Failed => {
            failure(libc::EIO, &format!("has failed: {}", describe::lines(&entry.status.error)))
        }
        State::Cancelled => failure(libc::ECANCELED, "was cancelled"),
        _ => failure(libc::ETIMEDOUT, "has not ended yet"),
    }
}

/// Reports a transfer that has not succeeded, and the note of one that has.
pub fn report_end(queue: &Queue<'_>, entry: &Entry) {
    match outcome(entry) {
        Err(why) => queue.session().report_error(why),
        Ok(()) if entry.status.note.is_empty() => {}
        Ok(()) => events::warning(describe::lines(&entry.status.note)),
    }
}
