//! The blocking client, for multi-threaded programs without an executor.
//!
//! Any number of threads may call it. Each thread runs its own call under a lock as far as it can
//! without waiting, and wakes no other thread for that. A small write is just a copy, and an fsync
//! just sends its requests.
//!
//! One waiting thread, the *leader*, drives the executor for all calls until its own is done. It
//! sleeps without the lock. The other threads sleep until their call is done or they become the
//! leader. A single-threaded program therefore makes progress on its own thread, without context
//! switches.
//!
//! A background thread drives the executor while no caller does (session renewal, write-back,
//! readahead), and yields to a caller immediately. When several threads are waiting, it leads for
//! all of them, so that they do not pass the lead around.

mod background;
mod by_handle;
mod call;
mod callbacks;
mod core;
mod drive;
mod periodic;
mod ring;
mod task;
#[cfg(test)]
mod tests;
mod tree_cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bb_pgio::PgStats;
use bb_proto::meta::{
    Attributes, Credentials, DirEntry, FileState, OperationState, Residency, Space,
};
use drive::Shared;

use crate::accounting::counters::Counters;
use crate::config::NetworkSettings;
use crate::error::{Error, Result};
use crate::options::ClientOptions;

pub use callbacks::RawBuffer;
pub use core::Platform;
pub use ring::{Completion, Ring};
pub use task::{Scope, Task};

/// A thread-safe client.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Handle>,
    credentials: Option<Arc<Credentials>>,
}

/// Stops the background thread when the last client or file is dropped.
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

/// An open file. If it is dropped without [`File::close`], it is closed in the background and its
/// errors are lost.
pub struct File {
    shared: Arc<Handle>,
    id: u64,
    size_at_open: u64,
    closed: AtomicBool,
}

/// A sync, prestage, purge or pin that runs on the servers.
pub struct Operation {
    shared: Arc<Handle>,
    id: u64,
}

/// Runs one call on the executor, with `$client` bound to the async client.
macro_rules! as_client {
    ($self:ident, $client:ident, $body:expr) => {{
        let credentials = $self.credentials.clone();
        $self.shared.shared.call(move |state| async move {
            let $client = match credentials {
                Some(credentials) => state.client.acting_as((*credentials).clone()),
                None => state.client.clone(),
            };
            $body.await
        })
    }};
}

macro_rules! as_file {
    ($self:ident, $file:ident, $body:expr) => {{
        let id = $self.id;
        $self.shared.shared.call(move |state| async move {
            let $file = state.file(id)?;
            $body.await
        })
    }};
}

// Declared after the macros, which it uses.
mod posix;

impl Client {
    /// Connects to a cluster, with `pool_bytes` of buffers. `addresses` must name at least one of
    /// its servers, as [`crate::config::usable_servers`] reads them.
    ///
    /// # Errors
    /// [`Error`].
    pub fn connect(addresses: &[&str], options: ClientOptions, pool_bytes: usize) -> Result<Self> {
        Self::connect_with(addresses, options, pool_bytes, NetworkSettings::default())
    }

    /// Like [`Self::connect`], with configured limits and timeouts for the connections.
    ///
    /// # Errors
    /// [`Error`].
    pub fn connect_with(
        addresses: &[&str],
        options: ClientOptions,
        pool_bytes: usize,
        network: NetworkSettings,
    ) -> Result<Self> {
        let addresses = crate::config::usable_servers(addresses)?;
        let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
        let platform = Platform::system(&addresses, &options, pool_bytes, network)?;
        let client = Self::connect_on(platform, options)?;
        client.shared.shared.call(move |state| async move { state.client.apply(&network) })?;
        Ok(client)
    }

    /// Connects with an executor and a transport that the caller provides.
    ///
    /// # Errors
    /// [`Error`].
    pub fn connect_on(platform: Platform, options: ClientOptions) -> Result<Self> {
        let shared = Shared::connect(platform, options)?;
        Ok(Self { shared: Arc::new(Handle { shared }), credentials: None })
    }

    /// Returns a handle to the same client that uses other credentials on the backing file system.
    #[must_use]
    pub fn acting_as(&self, credentials: Credentials) -> Self {
        Self { shared: self.shared.clone(), credentials: Some(Arc::new(credentials)) }
    }

    /// Opens a file: `flags` and `mode` are those of open(2).
    ///
    /// # Errors
    /// [`Error`].
    pub fn open(&self, path: &[u8], flags: i32, mode: u32) -> Result<File> {
        self.open_and(path, flags, mode, |_| ()).map(|(file, ())| file)
    }

    fn open_and<T: Send + 'static>(
        &self,
        path: &[u8],
        flags: i32,
        mode: u32,
        inspect: fn(&crate::File) -> T,
    ) -> Result<(File, T)> {
        let credentials = self.credentials.clone();
        let (size_at_open, found, id) = self.shared.shared.call(move |state| async move {
            let client = match credentials {
                Some(credentials) => state.client.acting_as((*credentials).clone()),
                None => state.client.clone(),
            };
            let file = client.open(path, flags, mode).await?;
            Ok((file.size_hint(), inspect(&file), state.insert_file(file)))
        })?;
        let closed = AtomicBool::new(false);
        Ok((File { shared: self.shared.clone(), id, size_at_open, closed }, found))
    }

    /// See the async [`crate::Client::stat`].
    ///
    /// # Errors
    /// [`Error`].
    pub fn stat(&self, path: &[u8]) -> Result<Attributes> {
        as_client!(self, client, client.stat(path))
    }

    /// See the async [`crate::Client::lstat`].
    ///
    /// # Errors
    /// [`Error`].
    pub fn lstat(&self, path: &[u8]) -> Result<Attributes> {
        as_client!(self, client, client.lstat(path))
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// [`Error`].
    pub fn mkdir(&self, path: &[u8], mode: u32) -> Result<()> {
        as_client!(self, client, client.mkdir(path, mode))
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// [`Error`].
    pub fn rmdir(&self, path: &[u8]) -> Result<()> {
        as_client!(self, client, client.rmdir(path))
    }

    /// Removes a name.
    ///
    /// # Errors
    /// [`Error`].
    pub fn unlink(&self, path: &[u8]) -> Result<()> {
        as_client!(self, client, client.unlink(path))
    }

    /// Renames a file or directory, replacing the target.
    ///
    /// # Errors
    /// [`Error`].
    pub fn rename(&self, from: &[u8], to: &[u8], flags: u32) -> Result<()> {
        as_client!(self, client, client.rename(from, to, flags))
    }

    /// All entries of a directory.
    ///
    /// # Errors
    /// [`Error`].
    pub fn readdir(&self, path: &[u8]) -> Result<Vec<DirEntry>> {
        as_client!(self, client, client.readdir(path))
    }

    /// Changes permissions.
    ///
    /// # Errors
    /// [`Error`].
    pub fn chmod(&self, path: &[u8], mode: u32) -> Result<()> {
        as_client!(self, client, client.chmod(path, mode))
    }

    /// Changes the owner and group. `None` leaves a value unchanged.
    ///
    /// # Errors
    /// [`Error`].
    pub fn chown(&self, path: &[u8], uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        as_client!(self, client, client.chown(path, uid, gid))
    }

    /// Sets the access and modification times, in nanoseconds since 1970. `None` leaves a value
    /// unchanged.
    ///
    /// # Errors
    /// [`Error`].
    pub fn utimens(&self, path: &[u8], atime: Option<i64>, mtime: Option<i64>) -> Result<()> {
        as_client!(self, client, client.utimens(path, atime, mtime))
    }

    /// Checks permissions.
    ///
    /// # Errors
    /// [`Error`].
    pub fn access(&self, path: &[u8], mode: u32) -> Result<()> {
        as_client!(self, client, client.access(path, mode))
    }

    /// Returns the file system's space and inode usage.
    ///
    /// # Errors
    /// [`Error`].
    pub fn statvfs(&self, path: &[u8]) -> Result<Space> {
        as_client!(self, client, client.statvfs(path))
    }

    /// See [`crate::Client::change_cluster`].
    ///
    /// # Errors
    /// [`Error`].
    pub fn change_cluster(&self, change: crate::cluster::admin::Change) -> Result<()> {
        as_client!(self, client, client.change_cluster(change))
    }

    /// Fetches the cluster map. Returns the last known one if no server replies.
    ///
    /// # Errors
    /// The client has stopped.
    pub fn current_map(&self) -> Result<crate::ClusterMap> {
        self.shared.shared.call(|state| async move {
            state.client.inner.rpc.refresh_map().await;
            Ok((*state.client.map()).clone())
        })
    }

    /// See [`crate::Client::parent_of`].
    ///
    /// # Errors
    /// [`Error`].
    pub fn parent_of(&self, path: &[u8]) -> Result<Vec<u8>> {
        as_client!(self, client, client.parent_of(path))
    }

    /// Truncates by path.
    ///
    /// # Errors
    /// [`Error`].
    pub fn truncate(&self, path: &[u8], size: u64) -> Result<()> {
        as_client!(self, client, client.truncate(path, size))
    }

    /// Number of blocks reconstructed by degraded reads so far.
    pub fn reconstructed_blocks(&self) -> u64 {
        self.statistics().reconstructed
    }

    /// Statistics of parity group reads and writes so far.
    pub fn statistics(&self) -> PgStats {
        let count = |state: &core::ClientState| state.client.statistics();
        self.shared.shared.call(move |state| async move { Ok(count(&state)) }).unwrap_or_default()
    }

    /// See [`crate::Client::mount_point`]. `None` if the client has failed.
    pub fn mount_point(&self) -> Option<String> {
        self.shared.shared.call(|state| async move { Ok(state.client.mount_point()) }).ok()?
    }

    /// The client's cumulative counters. All zero if the client has failed.
    pub fn counters(&self) -> Counters {
        let count = |state: &core::ClientState| state.client.counters();
        self.shared.shared.call(move |state| async move { Ok(count(&state)) }).unwrap_or_default()
    }

    /// See [`crate::Client::copied_bytes`]. Zero if the client has failed.
    pub fn copied_bytes(&self) -> u64 {
        self.shared.shared.call(|state| async move { Ok(state.client.copied_bytes()) }).unwrap_or(0)
    }

    /// Writes back the buffered data of all files.
    ///
    /// # Errors
    /// The first error that occurred.
    pub fn flush(&self) -> Result<()> {
        as_client!(self, client, client.flush())
    }

    /// See the async [`crate::Client::write_back_all`].
    ///
    /// # Errors
    /// The client has stopped.
    pub fn write_back_all(
        &self,
        patience: Duration,
        note_progress: fn(),
    ) -> Result<Vec<(bb_proto::Fid, Error)>> {
        as_client!(self, client, async { Ok(client.write_back_all(patience, note_progress).await) })
    }

    /// Ends the session without writing back, and waits for at most `patience`. This releases the
    /// locks and opens of a process that is about to die.
    pub fn abandon_session(&self, patience: Duration) {
        // The session of a client that has stopped has ended, or will expire.
        let _ = self.shared.shared.call(|state| async move {
            let inner = &state.client.inner;
            Ok(inner.rt().timeout(patience, inner.end_session()).await.is_ok())
        });
    }

    /// See the async [`crate::Client::report_usage`].
    pub fn report_usage(&self) {
        // A client that has stopped has made its last report.
        let _ = self.shared.shared.call(|state| async move {
            state.client.report_usage().await;
            Ok(())
        });
    }

    /// Writes back everything and ends the session.
    ///
    /// # Errors
    /// The first error of an asynchronous write.
    pub fn disconnect(self) -> Result<()> {
        as_client!(self, client, client.disconnect())
    }

    /// Like [`Self::disconnect`], and also stops the background thread. Calls in progress on other
    /// threads, and later calls, fail with `ESHUTDOWN`. Only the first call reports lost writes.
    ///
    /// # Errors
    /// The first error of an asynchronous write.
    pub fn shut_down(&self) -> Result<()> {
        self.shared.shared.stop_and_wait()
    }

    /// True after an internal failure of the client, or if the program has closed its `io_uring`. No
    /// further call reaches the cluster.
    pub fn is_broken(&self) -> bool {
        self.shared.shared.is_broken() || self.shared.shared.sleeper.is_lost()
    }
}

impl File {
    /// Reads into `out` at `offset`. A short read means end of file.
    ///
    /// # Errors
    /// [`Error`].
    pub fn pread(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        if out.len() < crate::read::in_place::IN_PLACE_BYTES_MIN {
            // This future is smaller, and cheaper to move.
            return as_file!(self, file, file.pread(out, offset));
        }
        // SAFETY: a job is leaked only with its executor, which then never runs again.
        as_file!(self, file, unsafe { file.pread_in_place(out, offset, None) })
    }

    /// Writes `data` at `offset`. The write is short only if it reaches the maximum file size.
    ///
    /// # Errors
    /// [`Error`].
    pub fn pwrite(&self, data: &[u8], offset: u64) -> Result<usize> {
        as_file!(self, file, file.pwrite(data, offset))
    }

    /// Reads into several buffers.
    ///
    /// # Errors
    /// [`Error`].
    pub fn preadv(&self, outs: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        // SAFETY: as in `pread`.
        as_file!(self, file, unsafe { file.preadv_in_place(outs, offset) })
    }

    /// Writes several buffers.
    ///
    /// # Errors
    /// [`Error`].
    pub fn pwritev(&self, datas: &[&[u8]], offset: u64) -> Result<usize> {
        as_file!(self, file, file.pwritev(datas, offset))
    }

    /// Starts an asynchronous read into several buffers. `done` is called exactly once, on the
    /// client's background thread, and may make any call.
    ///
    /// # Safety
    /// Until `done` is called, the buffers must stay writable and nothing else may access them.
    pub unsafe fn start_preadv(
        &self,
        buffers: Vec<RawBuffer>,
        offset: u64,
        done: impl FnOnce(Result<usize>) + Send + 'static,
    ) {
        let id = self.id;
        let job = move |state: std::rc::Rc<core::ClientState>| -> call::LocalFuture<'static, _> {
            Box::pin(async move {
                let file = state.file(id)?;
                // SAFETY: the caller lends the buffers until `done`, which runs after this block is
                // dropped.
                let whole = |b: RawBuffer| unsafe { b.bytes_mut() };
                let mut outs: Vec<&mut [u8]> = buffers.into_iter().map(whole).collect();
                // SAFETY: as in `pread`.
                unsafe { file.preadv_in_place(&mut outs, offset) }.await
            })
        };
        self.shared.shared.call_async(job, Box::new(done));
    }

    /// Starts an asynchronous write of several buffers. `done` is called as for
    /// [`File::start_preadv`].
    ///
    /// # Safety
    /// Until `done` is called, the buffers must stay readable and unmodified.
    pub unsafe fn start_pwritev(
        &self,
        buffers: Vec<RawBuffer>,
        offset: u64,
        done: impl FnOnce(Result<usize>) + Send + 'static,
    ) {
        let id = self.id;
        let job = move |state: std::rc::Rc<core::ClientState>| -> call::LocalFuture<'static, _> {
            Box::pin(async move {
                let file = state.file(id)?;
                // SAFETY: as above.
                let whole = |b: RawBuffer| unsafe { b.bytes() };
                let datas: Vec<&[u8]> = buffers.into_iter().map(whole).collect();
                file.pwritev(&datas, offset).await
            })
        };
        self.shared.shared.call_async(job, Box::new(done));
    }

    /// Size that the file had when it was opened.
    pub const fn size_at_open(&self) -> u64 {
        self.size_at_open
    }

    /// The size as this client sees it, without a request to the server.
    ///
    /// # Errors
    /// [`Error`].
    pub fn size_hint(&self) -> Result<u64> {
        as_file!(self, file, async { Ok::<u64, Error>(file.size_hint()) })
    }

    /// See the async [`crate::File::size`].
    ///
    /// # Errors
    /// [`Error`].
    pub fn size(&self) -> Result<u64> {
        as_file!(self, file, file.size())
    }

    /// Returns when everything written is durable and visible.
    ///
    /// # Errors
    /// [`Error`].
    pub fn fsync(&self) -> Result<()> {
        as_file!(self, file, file.fsync())
    }

    /// Attributes.
    ///
    /// # Errors
    /// [`Error`].
    pub fn fstat(&self) -> Result<Attributes> {
        as_file!(self, file, file.fstat())
    }

    /// Truncates or extends.
    ///
    /// # Errors
    /// [`Error`].
    pub fn truncate(&self, size: u64) -> Result<()> {
        as_file!(self, file, file.truncate(size))
    }

    /// State in the buffer, with bytes by state.
    ///
    /// # Errors
    /// [`Error`].
    pub fn fragment_statistics(&self) -> Result<FileState> {
        as_file!(self, file, file.fragment_statistics())
    }

    /// Starts sync, prestage, purge or pin.
    ///
    /// # Errors
    /// [`Error`].
    pub fn start(
        &self,
        residency: Residency,
        offset: u64,
        len: u64,
        force: u32,
    ) -> Result<Operation> {
        let id = self.id;
        let operation = self.shared.shared.call(move |state| async move {
            let operation = state.file(id)?.start(residency, offset, len, force).await?;
            Ok(state.insert_operation(operation))
        })?;
        Ok(Operation { shared: self.shared.clone(), id: operation })
    }

    /// Starts a prestage that keeps the clean data that is already buffered.
    ///
    /// # Errors
    /// [`Error`].
    pub fn start_prestage_keeping(&self, offset: u64, len: u64, force: u32) -> Result<Operation> {
        let id = self.id;
        let operation = self.shared.shared.call(move |state| async move {
            let operation = state.file(id)?.start_prestage_keeping(offset, len, force).await?;
            Ok(state.insert_operation(operation))
        })?;
        Ok(Operation { shared: self.shared.clone(), id: operation })
    }

    /// Writes back and closes.
    ///
    /// # Errors
    /// [`Error`] of asynchronous writes.
    pub fn close(self) -> Result<()> {
        self.close_shared()
    }

    /// Like [`Self::close`], for a file that other threads still reference. Their calls fail with
    /// `EBADF` from now on.
    ///
    /// # Errors
    /// [`Error`] of asynchronous writes.
    pub fn close_shared(&self) -> Result<()> {
        self.closed.store(true, Ordering::Relaxed);
        let id = self.id;
        self.shared.shared.call(move |state| async move {
            match state.remove_file(id) {
                Some(file) => file.close_in_place().await,
                None => Ok(()),
            }
        })
    }

    /// Starts an asynchronous write-back and close. `done` is called as for [`File::start_preadv`].
    pub fn start_close(&self, done: impl FnOnce(Result<usize>) + Send + 'static) {
        self.closed.store(true, Ordering::Relaxed);
        let id = self.id;
        let job = move |state: std::rc::Rc<core::ClientState>| -> call::LocalFuture<'static, _> {
            Box::pin(async move {
                match state.remove_file(id) {
                    Some(file) => file.close_in_place().await.map(|()| 0),
                    None => Ok(0),
                }
            })
        };
        self.shared.shared.call_async(job, Box::new(done));
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if *self.closed.get_mut() {
            return;
        }
        let id = self.id;
        // Dropping the file closes it in the background.
        self.shared.shared.send(move |state| drop(state.remove_file(id)));
    }
}

impl Operation {
    /// Queries the operation's progress.
    ///
    /// # Errors
    /// [`Error`].
    pub fn state(&self) -> Result<OperationState> {
        let id = self.id;
        self.shared.shared.call(move |state| async move { state.operation(id)?.state().await })
    }

    /// Cancels the remaining work.
    ///
    /// # Errors
    /// [`Error`].
    pub fn cancel(&self) -> Result<OperationState> {
        let id = self.id;
        self.shared.shared.call(move |state| async move { state.operation(id)?.cancel().await })
    }

    /// Waits for the operation to finish.
    ///
    /// # Errors
    /// [`Error`], including the operation's own.
    pub fn wait(&self, progress: impl FnMut(&OperationState) + Send) -> Result<OperationState> {
        let id = self.id;
        self.shared
            .shared
            .call(move |state| async move { state.operation(id)?.wait(progress).await })
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let id = self.id;
        self.shared.shared.send(move |state| state.remove_operation(id));
    }
}

/// The error of a call after the executor has stopped.
fn stopped() -> Error {
    Error::errno_of(libc::ESHUTDOWN, "the client has been shut down")
}
