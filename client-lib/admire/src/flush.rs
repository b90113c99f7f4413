//! The thread that copies a job's outputs in the background.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::boundary::{Code, Result};

pub struct Flusher {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Flusher {
    /// Calls `round` repeatedly, with a pause of `interval` before each call.
    pub fn start(interval: Duration, round: impl Fn() + Send + 'static) -> Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let repeat = move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                round();
            }
        };
        // The program's signals must go to its own threads.
        let builder = thread::Builder::new().name("bb-flush".to_owned());
        match bb_client::without_signals(|| builder.spawn(repeat)) {
            Ok(thread) => Ok(Self { stop, thread }),
            Err(why) => Err(Code::NoResources.because(format!("cannot start a thread: {why}"))),
        }
    }

    /// Returns after the current round.
    pub fn stop(self) {
        drop(self.stop);
        let _ = self.thread.join();
    }
}
