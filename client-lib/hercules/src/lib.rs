//! The C interface of Hercules. include/imss.h describes each call.

#![expect(
    clippy::missing_safety_doc,
    reason = "each pointer is null, a C string or a block's buffer"
)]

mod connection;
mod dataset;
mod session;

use std::ffi::{CStr, c_char, c_void};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bb_client::{Error, Result};
use bb_hosted::ffi_boundary::guard;
use bb_hosted::hercules::{Deployment, Scope};

use crate::dataset::Shape;
use crate::session::Session;

fn error(errno: i32, detail: impl Into<String>) -> Error {
    Error::Errno { errno, detail: detail.into() }
}

fn invalid(detail: impl Into<String>) -> Error {
    error(libc::EINVAL, detail)
}

fn session() -> Result<MutexGuard<'static, Session>> {
    static SESSION: OnceLock<(u32, Mutex<Session>)> = OnceLock::new();
    match SESSION.get_or_init(|| (std::process::id(), Mutex::default())) {
        (pid, session) if *pid == std::process::id() => {
            Ok(session.lock().unwrap_or_else(PoisonError::into_inner))
        }
        _ => Err(error(libc::ENOTCONN, "a forked child cannot use its parent's session")),
    }
}

/// Runs a call, and prints its error as Hercules does.
fn call(name: &str, call: impl FnOnce() -> Result<i32>) -> i32 {
    guard(
        -1,
        || Ok(call().inspect_err(|error| bb_hosted::log::error(&format!("{name}: {error}")))?),
    )
}

/// # Safety
/// The pointer is null, or a C string that outlives the result.
unsafe fn text<'a>(pointer: *const c_char) -> Result<&'a str> {
    // SAFETY: the caller's guarantee.
    let text = (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) }.to_str().ok());
    text.flatten().ok_or_else(|| invalid("a string is NULL or is not UTF-8"))
}

fn bytes_of(kib: u64) -> Result<u64> {
    kib.checked_mul(1024)
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| invalid(format!("{kib} KiB is not a size")))
}

/// Allows attached instances.
#[unsafe(no_mangle)]
pub extern "C" fn hercules_init(
    _: u32,
    size_kib: u64,
    _: u16,
    _: i32,
    _: u16,
    _: u64,
    _: *const c_char,
) -> i32 {
    call("hercules_init", || session()?.allow_attached(bytes_of(size_kib)?).map(|()| 0))
}

/// Detaches all instances.
#[unsafe(no_mangle)]
pub extern "C" fn hercules_release() -> i32 {
    call("hercules_release", || session()?.detach_all().map(|()| 0))
}

/// Begins a session.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn stat_init(host_file: *const c_char, port: u64, _: i32, _: u32) -> i32 {
    call("stat_init", || {
        // SAFETY: the caller passes a C string.
        let host_file = Path::new(unsafe { text(host_file) }?);
        let port = port.try_into().map_err(|_| invalid(format!("{port} is not a port")))?;
        session()?.begin(&Scope::of_file(Some(host_file), port).map_err(invalid)?).map(|()| 0)
    })
}

/// Ends the session.
#[unsafe(no_mangle)]
pub extern "C" fn stat_release() -> i32 {
    call("stat_release", || session()?.end().map(|()| 0))
}

/// Starts or joins an instance.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn init_imss(
    uri: *const c_char,
    host_file: *const c_char,
    _: *const c_char,
    servers: i32,
    _: u16,
    size_kib: u64,
    deployment: u32,
    _: *const c_char,
    _: u16,
) -> i32 {
    call("init_imss", || {
        // SAFETY: the caller passes C strings.
        let (uri, host_file) = unsafe { (text(uri)?, text(host_file)?) };
        if deployment > 1 {
            return Err(invalid("the deployment is neither DETACHED nor ATTACHED"));
        }
        let (mut session, is_attached) = (session()?, deployment == 1);
        let deployment = Deployment {
            name: session.instance_name(uri)?,
            host_file: Some(host_file.into()),
            servers: Some(
                servers
                    .try_into()
                    .map_err(|_| invalid(format!("{servers} is not a number of servers")))?,
            ),
            capacity_bytes: [bytes_of(size_kib)?, 0],
            owner: is_attached.then(std::process::id),
            is_collective: is_attached,
            ..Deployment::default()
        };
        session.deploy(&deployment)?;
        session.open(uri).map(|_| 0)
    })
}

/// Opens an instance.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open_imss(uri: *const c_char) -> i32 {
    // SAFETY: the caller passes a C string.
    call("open_imss", || Ok(if session()?.open(unsafe { text(uri) }?)? { 0 } else { -2 }))
}

/// Disconnects from an instance, and may stop it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn release_imss(uri: *const c_char, how: u32) -> i32 {
    call("release_imss", || {
        let mut session = session()?;
        // SAFETY: the caller passes a C string.
        let name = session.instance_name(unsafe { text(uri) }?)?;
        match how {
            0 => session.disconnect(&name),
            1 => session.stop(&name),
            2 => session.detach(&name),
            _ => Err(invalid("expected DISCONNECT, CLOSE_DETACHED or CLOSE_ATTACHED")),
        }
        .map(|()| 0)
    })
}

/// Creates and opens a dataset.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn create_dataset(
    uri: *const c_char,
    policy: *const c_char,
    blocks: i32,
    block_kib: i32,
    copies: i32,
    _: i32,
) -> i32 {
    call("create_dataset", || {
        // SAFETY: the caller passes C strings.
        let (uri, policy) = unsafe { (text(uri)?, text(policy)?) };
        session()?.open_dataset(uri, Some(Shape::new(policy, [blocks, block_kib, copies])?))
    })
}

/// Opens a dataset.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open_dataset(uri: *const c_char) -> i32 {
    // SAFETY: the caller passes a C string.
    call("open_dataset", || session()?.open_dataset(unsafe { text(uri) }?, None))
}

/// Closes a dataset.
#[unsafe(no_mangle)]
pub extern "C" fn release_dataset(id: i32) -> i32 {
    call("release_dataset", || session()?.close_dataset(id).map(|()| 0))
}

fn require_buffer(buffer: *const c_void) -> Result<()> {
    if buffer.is_null() { Err(error(libc::EFAULT, "the buffer is NULL")) } else { Ok(()) }
}

/// Reads a block.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn get_data(id: i32, block: i32, buffer: *mut c_void) -> i32 {
    call("get_data", || {
        require_buffer(buffer)?;
        let dataset = session()?.dataset(id)?;
        let (position, len) = dataset.shape.range(block, 0, 0)?;
        // SAFETY: the caller's buffer has the size of a block.
        dataset
            .read(unsafe { std::slice::from_raw_parts_mut(buffer.cast(), len) }, position)
            .map(|()| 0)
    })
}

/// Writes a block, or a part of one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn set_data(
    id: i32,
    block: i32,
    buffer: *const c_void,
    size: usize,
    offset: libc::off_t,
) -> i32 {
    call("set_data", || {
        require_buffer(buffer)?;
        let dataset = session()?.dataset(id)?;
        let (position, len) = dataset.shape.range(block, size, offset)?;
        // SAFETY: the caller's buffer has that many bytes.
        dataset
            .write(unsafe { std::slice::from_raw_parts(buffer.cast(), len) }, position)
            .map(|()| 0)
    })
}

/// Tells what a URI names.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn get_type(uri: *const c_char) -> i32 {
    // SAFETY: the caller passes a C string.
    call("get_type", || session()?.kind_of(unsafe { text(uri) }?).map(|kind| kind as i32))
}
