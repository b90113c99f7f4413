//! Obtains a part of a report on a thread of its own, which is left behind if it hangs.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::parts::{Contents, Part};

/// The end of the wait for all parts.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    began: Instant,
    limit: Duration,
}

impl Deadline {
    #[expect(clippy::disallowed_methods, reason = "this command has no runtime")]
    pub fn after(limit: Duration) -> Self {
        Self { began: Instant::now(), limit }
    }
}

/// A part that is being obtained.
pub(super) struct Pending {
    name: String,
    result: Receiver<Contents>,
}

impl Pending {
    pub fn start(name: &str, obtain: impl FnOnce() -> Contents + Send + 'static) -> Self {
        let (sender, result) = mpsc::channel();
        // A failure drops the sender, which `finish` reports.
        let _ = std::thread::Builder::new().spawn(move || drop(sender.send(obtain())));
        Self { name: name.to_owned(), result }
    }

    pub fn finish(self, deadline: Deadline) -> Part {
        let left = deadline.limit.saturating_sub(deadline.began.elapsed());
        let contents = self.result.recv_timeout(left).unwrap_or_else(|error| {
            Err(match error {
                RecvTimeoutError::Timeout => format!("no result in {} s", deadline.limit.as_secs()),
                RecvTimeoutError::Disconnected => "its thread has failed".to_owned(),
            })
        });
        Part { name: self.name, contents }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_that_hangs_is_missing_and_costs_no_other() {
        let (_keeps_waiting, never) = mpsc::channel::<()>();
        let hung = Pending::start("log", move || {
            never.recv().map(|()| Vec::new()).map_err(|_| String::new())
        });
        let ready = Pending::start("versions", || Ok(b"1".to_vec()));
        let deadline = Deadline::after(Duration::from_secs(1));
        assert_eq!(hung.finish(deadline).contents, Err("no result in 1 s".to_owned()));
        assert_eq!(ready.finish(deadline).contents, Ok(b"1".to_vec()));
    }
}
