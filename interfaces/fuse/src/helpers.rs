//! Threads for work that may wait for a page of a file on this mount. It must block neither a FUSE
//! thread nor a worker, nor other such work.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use futures_channel::oneshot;

use crate::mount::lock;

/// Further helpers exit after their work.
const AVAILABLE_MAX: usize = 4;

/// Threads that run jobs. Another one starts when a job is queued while all are busy.
#[derive(Clone, Default)]
pub struct Helpers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    has_job: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    /// The threads that have no job.
    available: usize,
    thread_ids: Vec<u32>,
}

impl Helpers {
    /// Starts `work`. The result is an error if no thread can be started for it.
    pub fn start<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (reply, result) = oneshot::channel();
        let mut queue = lock(&self.0.queue);
        queue.jobs.push_back(Box::new(move || drop(reply.send(work()))));
        self.provide_thread(&mut queue);
        drop(queue);
        self.0.has_job.notify_one();
        result
    }

    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.start(work).await.map_err(io::Error::other)?
    }

    /// True if a request with this thread id comes from a helper.
    pub fn has_thread(&self, id: u32) -> bool {
        lock(&self.0.queue).thread_ids.contains(&id)
    }

    fn provide_thread(&self, queue: &mut Queue) {
        if queue.available > 0 || queue.jobs.is_empty() {
            return;
        }
        let helpers = self.clone();
        match crate::daemon::spawn("helper", move || helpers.serve()) {
            Ok(_) => queue.available += 1,
            Err(error) => {
                tracing::warn!("{error}");
                queue.jobs.clear();
            }
        }
    }

    fn serve(&self) {
        let id = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        let mut queue = lock(&self.0.queue);
        queue.thread_ids.push(id);
        loop {
            let Some(job) = queue.jobs.pop_front() else {
                queue = self.0.has_job.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            queue.available -= 1;
            self.provide_thread(&mut queue);
            drop(queue);
            job();
            queue = lock(&self.0.queue);
            if queue.available >= AVAILABLE_MAX {
                queue.thread_ids.retain(|other| *other != id);
                return;
            }
            queue.available += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn blocked_jobs_delay_no_later_one() {
        let helpers = Helpers::default();
        let jobs = 4 * AVAILABLE_MAX;
        let all_started = Arc::new(Barrier::new(jobs + 1));
        for _ in 0..jobs {
            let all_started = all_started.clone();
            drop(helpers.start(move || all_started.wait()));
        }
        all_started.wait();
        assert!(lock(&helpers.0.queue).jobs.is_empty());
    }
}
