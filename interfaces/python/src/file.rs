//! An open file, whose reads and writes use the caller's memory.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_client::FileIdentity;
use bb_client::blocking::{self, Client, Scope, Task};
use futures_util::{StreamExt, stream};
use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::PyBufferError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors::{errno, os_error};
use crate::lifetime::Local;
use crate::waiting::{finish, finish_or_cancel, task};

/// The concurrent opens, reads or operations of one call.
pub const REQUESTS_IN_FLIGHT: usize = 64;
/// A read's plan takes memory in proportion to its size.
const READ_BYTES_MAX: usize = 64 << 20;
/// An append cannot be cancelled, so it works on a copy of this size.
const APPEND_BYTES_MAX: usize = 16 << 20;

/// Memory of the caller, who waits until the job has ended or was cancelled.
#[derive(Clone, Copy)]
struct Borrowed(*mut u8, usize);

// SAFETY: only the job accesses the memory.
unsafe impl Send for Borrowed {}
// SAFETY: as above.
unsafe impl Sync for Borrowed {}

impl Borrowed {
    fn of(buffer: &PyUntypedBuffer) -> PyResult<Self> {
        if !buffer.is_c_contiguous() {
            return Err(PyBufferError::new_err("the buffer is not C-contiguous"));
        }
        let len = buffer.len_bytes();
        Ok(Self(if len == 0 { std::ptr::dangling_mut() } else { buffer.buf_ptr().cast() }, len))
    }

    /// # Safety
    /// The memory must be writable until the future is dropped.
    async unsafe fn fill(self, file: &bb_client::File, offset: u64) -> bb_client::Result<usize> {
        // SAFETY: guaranteed by the caller.
        let (out, mut done) = (unsafe { std::slice::from_raw_parts_mut(self.0, self.1) }, 0);
        for chunk in out.chunks_mut(READ_BYTES_MAX) {
            // SAFETY: a cancelled task is dropped.
            let read = unsafe { file.pread_in_place(chunk, offset + done as u64, None) }.await?;
            done += read;
            if read < chunk.len() {
                break;
            }
        }
        Ok(done)
    }
}

/// The result of an open.
pub struct Open(blocking::File, FileIdentity, i32, u64);

impl Open {
    pub fn keep(scope: &Scope, file: bb_client::File) -> Self {
        let once = libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC;
        let (identity, flags, size) = (file.identity(), file.flags() & !once, file.size_hint());
        Self(scope.keep(file), identity, flags, size)
    }
}

/// An open file without a position.
#[pyclass(frozen, module = "burstbay._native")]
pub struct File {
    open: Local<(Client, Arc<blocking::File>)>,
    pub identity: FileIdentity,
    pub flags: i32,
    pub path: Vec<u8>,
    #[pyo3(get)]
    size_at_open: u64,
}

impl File {
    pub fn new(
        client: Client,
        Open(file, identity, flags, size_at_open): Open,
        path: &[u8],
    ) -> Self {
        let open = Local::new((client, Arc::new(file)));
        Self { open, identity, flags, path: path.to_vec(), size_at_open }
    }

    fn own(&self) -> PyResult<&(Client, Arc<blocking::File>)> {
        let inherited = || os_error(&errno(libc::EBADF, "the file was inherited"), &self.path);
        self.open.get().ok_or_else(inherited)
    }

    fn task<R, F>(
        &self,
        job: impl FnOnce(Rc<bb_client::File>) -> F + Send + Sync + 'static,
    ) -> PyResult<Task<R>>
    where
        R: Send + 'static,
        F: Future<Output = bb_client::Result<R>> + 'static,
    {
        let (client, file) = self.own()?;
        let file = file.clone();
        Ok(task(client, async move |scope| job(scope.file(&file)?).await))
    }
}

/// Reads each range into a new `bytes`. The outer error is an interruption.
pub fn read_ranges(
    py: Python<'_>,
    client: &Client,
    ranges: &[(&File, u64, usize)],
) -> PyResult<Vec<PyResult<Py<PyAny>>>> {
    let (mut objects, mut reads) = (Vec::new(), Vec::new());
    for (file, offset, len) in ranges {
        // Large objects get untouched pages, so the zeros cost nothing.
        let object = py.get_type::<PyBytes>().call1((*len,))?.cast_into::<PyBytes>()?;
        // SAFETY: the object is a `bytes`.
        let address = unsafe { pyo3::ffi::PyBytes_AsString(object.as_ptr()) };
        reads.push((file.own()?.1.clone(), *offset, Borrowed(address.cast(), *len)));
        objects.push(object);
    }
    let job = task(client, async move |scope| {
        let read = async |(file, offset, out): &(Arc<blocking::File>, u64, Borrowed)| {
            let file = scope.file(file)?;
            // SAFETY: `objects` outlives the job, and no Python code has seen them.
            unsafe { out.fill(&file, *offset) }.await
        };
        Ok(stream::iter(&reads).map(read).buffered(REQUESTS_IN_FLIGHT).collect::<Vec<_>>().await)
    });
    let first = ranges.first().map_or(&[][..], |(file, ..)| &file.path);
    let lens = finish_or_cancel(py, job)?.map_err(|error| os_error(&error, first))?;
    let result =
        |((object, len), (file, _, wanted)): ((Bound<'_, PyBytes>, _), &(&File, u64, usize))| {
            match len {
                Ok(len) if len == *wanted => Ok(object.into_any().unbind()),
                Ok(len) => Ok(PyBytes::new(py, &object.as_bytes()[..len]).into_any().unbind()),
                Err(error) => Err(os_error(&error, &file.path)),
            }
        };
    Ok(objects.into_iter().zip(lens).zip(ranges).map(result).collect())
}

#[pymethods]
impl File {
    #[getter]
    fn is_inherited(&self) -> bool {
        self.open.get().is_none()
    }

    fn read(&self, py: Python<'_>, offset: u64, len: usize) -> PyResult<Py<PyAny>> {
        read_ranges(py, &self.own()?.0, &[(self, offset, len)])?.remove(0)
    }

    fn read_into(&self, py: Python<'_>, buffer: &Bound<'_, PyAny>, offset: u64) -> PyResult<usize> {
        let buffer = PyUntypedBuffer::get(buffer)?;
        if buffer.readonly() {
            return Err(PyBufferError::new_err("the buffer is read-only"));
        }
        let out = Borrowed::of(&buffer)?;
        // SAFETY: `buffer` outlives the job.
        let job = self.task(async move |file| unsafe { out.fill(&file, offset) }.await)?;
        finish_or_cancel(py, job)?.map_err(|error| os_error(&error, &self.path))
    }

    fn write(&self, py: Python<'_>, buffer: &Bound<'_, PyAny>, offset: u64) -> PyResult<usize> {
        let buffer = PyUntypedBuffer::get(buffer)?;
        let data = Borrowed::of(&buffer)?;
        // SAFETY: `buffer` outlives the job.
        let bytes =
            |data: Borrowed| unsafe { std::slice::from_raw_parts(data.0.cast_const(), data.1) };
        if self.flags & libc::O_APPEND == 0 {
            let job = self.task(async move |file| write_all(&file, bytes(data), offset).await)?;
            finish_or_cancel(py, job)?.map_err(|error| os_error(&error, &self.path))?;
        } else {
            for copy in bytes(data).chunks(APPEND_BYTES_MAX).map(<[u8]>::to_vec) {
                finish(
                    py,
                    &self.path,
                    self.task(async move |file| write_all(&file, &copy, 0).await)?,
                )?;
            }
        }
        Ok(data.1)
    }

    fn size(&self, py: Python<'_>, asks_server: bool) -> PyResult<u64> {
        let job = self.task(
            async move |file| if asks_server { file.size().await } else { Ok(file.size_hint()) },
        );
        finish(py, &self.path, job?)
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        finish(py, &self.path, self.task(async move |file| file.truncate(size).await)?)
    }

    fn fsync(&self, py: Python<'_>) -> PyResult<()> {
        finish(py, &self.path, self.task(async |file| file.fsync().await)?)
    }

    fn close(&self, py: Python<'_>, waits: bool) -> PyResult<()> {
        let Some((client, file)) = self.open.get() else { return Ok(()) };
        let file = file.clone();
        let mut job = task(client, async move |scope| scope.close(&file).await);
        if waits {
            return finish(py, &self.path, job);
        }
        py.detach(|| job.wait(Duration::ZERO));
        Ok(())
    }
}

/// A write is short only at the maximum file size.
async fn write_all(file: &bb_client::File, data: &[u8], offset: u64) -> bb_client::Result<()> {
    let is_whole = file.pwrite(data, offset).await? == data.len();
    if is_whole { Ok(()) } else { Err(errno(libc::EFBIG, "")) }
}
