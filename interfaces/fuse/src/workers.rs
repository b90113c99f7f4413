//! The workers. Each is a thread with its own executor and client, because one client runs its
//! protocol on one core and sends all its namespace operations to one server.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Mutex, mpsc};
use std::thread::JoinHandle;

use bb_client::config::Settings;
use bb_client::{Client, ClientOptions, Meter, Place, TreeCache};
use bb_runtime::Rt;
use fuser::Errno;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::future::{Either, select};

use crate::caller::{Caller, Callers};
use crate::early_writes::Turns;
use crate::interrupt::{Interruptible, interrupted};
use crate::mount::lock;
use crate::operations::{OpenDirectory, OpenFile, ParkedFiles};
use crate::options::CLIENTS_MAX;

type Job = Box<dyn FnOnce(Rc<Worker>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// The state of one worker. Only its own thread has access to it.
pub struct Worker {
    /// The worker's number.
    pub index: usize,
    pub rt: Rt,
    /// The client, with the mount's own credentials.
    pub client: Client,
    /// Open files and directories, by the handle that the kernel has for them.
    pub files: RefCell<BTreeMap<u64, Rc<OpenFile>>>,
    pub directories: RefCell<BTreeMap<u64, Rc<OpenDirectory>>>,
    pub parked: ParkedFiles,
    pub turns: Turns,
    /// The requests in progress, by their id. A message interrupts one.
    requests: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
    handles: Cell<u64>,
}

/// The worker that has an open file or directory.
pub fn worker_of(handle: fuser::FileHandle) -> usize {
    usize::from(handle.0.to_le_bytes()[0])
}

impl Worker {
    /// A new handle for an open file or directory. See [`worker_of`].
    pub fn new_handle(&self) -> u64 {
        self.handles.set(self.handles.get() + 1);
        self.handles.get() * CLIENTS_MAX as u64 + self.index as u64
    }

    /// The client with the caller's credentials, and charged to the caller's job.
    pub fn client_for(&self, caller: &Caller) -> Client {
        self.client.acting_as(caller.credentials.clone()).charged_to(self.meter_of(caller))
    }

    /// The client with the mount's credentials, but charged to the caller.
    pub fn own_client_for(&self, caller: &Caller) -> Client {
        self.client.clone().charged_to(self.meter_of(caller))
    }

    fn meter_of(&self, caller: &Caller) -> Meter {
        self.client.meter(caller.credentials.uid, caller.job.as_deref())
    }

    /// The open file with this handle.
    pub fn file(&self, handle: fuser::FileHandle) -> Result<Rc<OpenFile>, Errno> {
        self.files.borrow().get(&handle.0).cloned().ok_or(Errno::EBADF)
    }

    pub fn requests_in_progress(&self) -> usize {
        self.requests.borrow().len()
    }

    /// Runs the operation of a request until it completes or a signal interrupts it.
    pub async fn serve<T>(
        &self,
        (id, pid): (u64, u32),
        how: Interruptible,
        callers: &Callers,
        operation: impl Future<Output = Result<T, Errno>>,
    ) -> Result<T, Errno> {
        let (sender, reported) = oneshot::channel();
        self.requests.borrow_mut().insert(id, sender);
        let result =
            match select(pin!(operation), pin!(interrupted(how, reported, pid, callers, &self.rt)))
                .await
            {
                Either::Left((result, _)) => result,
                Either::Right(_) => Err(Errno::EINTR),
            };
        self.requests.borrow_mut().remove(&id);
        result
    }

    /// Runs an operation that must complete even if its request is interrupted.
    pub async fn to_completion<T: 'static>(
        &self,
        operation: impl Future<Output = Result<T, Errno>> + 'static,
    ) -> Result<T, Errno> {
        self.rt.spawn(operation).await.unwrap_or(Err(Errno::EIO))
    }
}

/// The queues and threads of all workers.
pub struct Workers {
    queues: Vec<UnboundedSender<Job>>,
    threads: Mutex<Vec<JoinHandle<Result<(), String>>>>,
}

impl Workers {
    /// Starts `count` workers and waits until they are connected. Also returns the inode number of
    /// the root directory.
    pub fn connect(
        count: usize,
        settings: &Settings,
        cache: &TreeCache,
    ) -> Result<(Self, u64), String> {
        let mut settings = settings.clone();
        settings.network = settings.network.shared_by(count);
        let (mut queues, mut threads, mut root_inode) = (Vec::new(), Vec::new(), 0);
        // One after the other, so that an unreachable cluster is reported only once.
        for index in 0..count {
            let ((queue, jobs), (report, connected)) = (unbounded(), mpsc::channel());
            let settings = settings.clone();
            let cache = cache.clone();
            let thread = crate::daemon::spawn(&format!("client{index}"), move || {
                run(index, &settings, cache, &report, jobs)
            })?;
            match connected.recv() {
                Ok(inode) => root_inode = inode,
                Err(_) => return Err(join(thread).err().unwrap_or_default()),
            }
            queues.push(queue);
            threads.push(thread);
        }
        Ok((Self { queues, threads: Mutex::new(threads) }, root_inode))
    }

    /// Number of workers.
    pub const fn count(&self) -> usize {
        self.queues.len()
    }

    /// Starts a job on a worker. After a shutdown the job is dropped, and its request fails.
    pub fn send<F: Future<Output = ()> + 'static>(
        &self,
        index: usize,
        job: impl FnOnce(Rc<Worker>) -> F + Send + 'static,
    ) {
        let _ = self.try_send(index, job);
    }

    /// Like [`Self::send`], but fails if the job was dropped.
    pub fn try_send<F: Future<Output = ()> + 'static>(
        &self,
        index: usize,
        job: impl FnOnce(Rc<Worker>) -> F + Send + 'static,
    ) -> Result<(), Errno> {
        let job: Job = Box::new(|worker| bb_runtime::boxed(|| job(worker)));
        self.queues.get(index).and_then(|queue| queue.unbounded_send(job).ok()).ok_or(Errno::EIO)
    }

    /// Runs a job on a worker and returns its result.
    pub async fn call<T: Send + 'static, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        index: usize,
        job: impl FnOnce(Rc<Worker>) -> F + Send + 'static,
    ) -> Result<T, Errno> {
        let (sender, result) = oneshot::channel();
        self.send(index, async |worker| drop(sender.send(job(worker).await)));
        result.await.unwrap_or(Err(Errno::EIO))
    }

    /// Reports a signal to the worker that has the request `id`.
    pub fn interrupt(&self, id: u64) {
        for index in 0..self.count() {
            self.send(index, async move |worker| {
                if let Some(request) = worker.requests.borrow_mut().remove(&id) {
                    let _ = request.send(());
                }
            });
        }
    }

    /// Returns once every worker has run a job that needs no server, or has been shut down.
    pub fn wait_for_each(&self) {
        let (held, all_dropped) = mpsc::channel::<()>();
        for index in 0..self.count() {
            let held = held.clone();
            self.send(index, async move |_| drop(held));
        }
        drop(held);
        let _ = all_dropped.recv();
    }

    /// Starts to send all buffered writes. Their errors stay for fsync and close.
    pub fn flush_in_background(&self) {
        for index in 0..self.count() {
            self.send(index, async |worker| drop(worker.client.flush().await));
        }
    }

    /// Sends all buffered writes, ends the sessions and stops the threads.
    pub fn shut_down(&self) -> Result<(), String> {
        self.queues.iter().for_each(UnboundedSender::close_channel);
        // A second caller waits here until the first is done.
        let mut threads = lock(&self.threads);
        let results: Vec<_> = threads.drain(..).map(join).collect();
        results.into_iter().collect()
    }
}

fn join(thread: JoinHandle<Result<(), String>>) -> Result<(), String> {
    thread.join().unwrap_or_else(|_| Err("a worker failed with an internal error".to_owned()))
}

fn run(
    index: usize,
    settings: &Settings,
    cache: TreeCache,
    connected: &mpsc::Sender<u64>,
    mut jobs: UnboundedReceiver<Job>,
) -> Result<(), String> {
    let failed = |error| format!("cannot connect to {}: {error}", settings.servers.join(", "));
    let (executor, ring) = bb_client::executor_for_daemon().map_err(failed)?;
    executor.block_on(async {
        let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
        let servers = bb_client::config::usable_servers(&servers).map_err(failed)?;
        let connect = Client::connect_with(
            &executor,
            &ring,
            &servers,
            // The job that started the mount is not that of its callers.
            ClientOptions { job: 0, batch_job: None, ..settings.options() },
            settings.pool_bytes(),
            settings.network,
        );
        let client = Box::pin(connect).await.map_err(failed)?.with_cluster_ids().with_xattr_names();
        // The mount decides for each open, because a job may override its setting.
        client.set_strict(false);
        client.set_coherent(true);
        client.set_outlives_programs();
        client.set_tree_cache(cache);
        let root = client
            .lookup(Place::Path(b"/"))
            .await
            .map_err(|error| format!("cannot read the root directory: {error}"))?;
        let _ = connected.send(root.attributes.inode);
        let worker = Rc::new(Worker {
            index,
            rt: executor.rt(),
            client: client.clone(),
            files: RefCell::default(),
            directories: RefCell::default(),
            parked: ParkedFiles::default(),
            turns: Turns::default(),
            requests: RefCell::default(),
            handles: Cell::new(0),
        });
        while let Some(job) = jobs.next().await {
            worker.rt.spawn_boxed(job(worker.clone()));
        }
        // Tasks start in order, so all early writes have found their files after this one.
        let _ = worker.rt.spawn(async {}).await;
        // The kernel sends no more requests, so close the files that it has left open.
        let mut result = Ok(());
        for open in worker.files.take().into_values() {
            worker.turns.wait(open.node).await;
            result = result.and(open.file.write_back().await);
        }
        result
            .and(client.disconnect().await)
            .map_err(|error| format!("buffered writes were lost: {error}"))
    })
}
