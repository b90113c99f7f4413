//! Threads for the reads of a caller's memory. Such a read may wait for a page of a file on this
//! mount, so it must block neither a FUSE thread nor a worker.

use std::io;
use std::sync::{Mutex, mpsc};

use futures_channel::oneshot;

use crate::mount::lock;

/// Further helpers exit after their work. Each busy one has a caller that waits for it.
const IDLE_MAX: usize = 16;

/// The queue of one thread, which exits after this is dropped.
type Helper = mpsc::Sender<Box<dyn FnOnce() + Send>>;

/// The idle helpers.
#[derive(Default)]
pub struct Helpers(Mutex<Vec<Helper>>);

impl Helpers {
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let idle = lock(&self.0).pop();
        let helper = idle.map_or_else(start, Ok)?;
        let (reply, result) = oneshot::channel();
        // A failure drops `reply`, which ends the wait with an error.
        let _ = helper.send(Box::new(move || drop(reply.send(work()))));
        let result = result.await.map_err(io::Error::other)?;
        let mut idle = lock(&self.0);
        if idle.len() < IDLE_MAX {
            idle.push(helper);
        }
        result
    }
}

fn start() -> io::Result<Helper> {
    let (helper, queue): (Helper, _) = mpsc::channel();
    crate::daemon::spawn("callers", move || queue.iter().for_each(|work| work()))
        .map_err(io::Error::other)?;
    Ok(helper)
}
