//! Bindings for libmunge. It is loaded on first use, so programs that link this crate do not depend
//! on it.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bb_runtime::ThreadPool;

use super::key::random;
use super::munge::{Decoded, MungeError, MungeFuture, Munged};
use crate::dynamic::SharedObject;

/// The library's soname (ABI version 2).
const LIBRARY: &CStr = c"libmunge.so.2";
/// Environment variable that overrides the default socket path.
const SOCKET_VARIABLE: &str = "BB_MUNGE_SOCKET";
/// Maximum number of calls queued for a thread: twice the number of concurrent handshakes.
const QUEUE_MAX: usize = 128;
const THREADS: usize = 4;

// Constants from libmunge's API.
const OPTION_SOCKET: c_int = 8;
const SUCCESS: c_int = 0;
/// Errors that do not mean a bad credential: internal error, out of memory, socket error and
/// timeout.
const UNAVAILABLE_ERRORS: [c_int; 4] = [1, 5, 6, 7];
/// Errors of a genuine credential if a clock is wrong or has jumped: expired, rewound and replayed.
const CLOCK_ERRORS: [c_int; 3] = [15, 16, 17];

type Context = *mut c_void;

/// The libmunge functions in use.
struct Library {
    create: unsafe extern "C" fn() -> Context,
    destroy: unsafe extern "C" fn(Context),
    set: unsafe extern "C" fn(Context, c_int, ...) -> c_int,
    ctx_strerror: unsafe extern "C" fn(Context) -> *const c_char,
    strerror: unsafe extern "C" fn(c_int) -> *const c_char,
    encode: unsafe extern "C" fn(*mut *mut c_char, Context, *const c_void, c_int) -> c_int,
    decode: unsafe extern "C" fn(
        *const c_char,
        Context,
        *mut *mut c_void,
        *mut c_int,
        *mut libc::uid_t,
        *mut libc::gid_t,
    ) -> c_int,
}

/// The library, loaded once and never unloaded. A failure is not cached, because its cause may be a
/// temporary shortage of descriptors.
fn library() -> Result<&'static Library, MungeError> {
    static LOADED: OnceLock<Library> = OnceLock::new();
    if let Some(library) = LOADED.get() {
        return Ok(library);
    }
    let library = load().map_err(|why| {
        let name = LIBRARY.to_string_lossy();
        MungeError::Unavailable(format!(
            "cannot load {name} ({why}); install it (Debian package: libmunge2)"
        ))
    })?;
    Ok(LOADED.get_or_init(|| library))
}

fn load() -> Result<Library, String> {
    let object = SharedObject::open(LIBRARY)?;
    let find = |symbol: &CStr| object.symbol(symbol);
    // SAFETY: these are the function signatures of libmunge's ABI version 2.
    unsafe {
        use std::mem::transmute;
        Ok(Library {
            create: transmute::<*mut c_void, unsafe extern "C" fn() -> Context>(find(
                c"munge_ctx_create",
            )?),
            destroy: transmute::<*mut c_void, unsafe extern "C" fn(Context)>(find(
                c"munge_ctx_destroy",
            )?),
            set: transmute::<*mut c_void, unsafe extern "C" fn(Context, c_int, ...) -> c_int>(
                find(c"munge_ctx_set")?,
            ),
            ctx_strerror: transmute::<*mut c_void, unsafe extern "C" fn(Context) -> *const c_char>(
                find(c"munge_ctx_strerror")?,
            ),
            strerror: transmute::<*mut c_void, unsafe extern "C" fn(c_int) -> *const c_char>(find(
                c"munge_strerror",
            )?),
            encode: transmute::<
                *mut c_void,
                unsafe extern "C" fn(*mut *mut c_char, Context, *const c_void, c_int) -> c_int,
            >(find(c"munge_encode")?),
            decode: transmute::<
                *mut c_void,
                unsafe extern "C" fn(
                    *const c_char,
                    Context,
                    *mut *mut c_void,
                    *mut c_int,
                    *mut libc::uid_t,
                    *mut libc::gid_t,
                ) -> c_int,
            >(find(c"munge_decode")?),
        })
    }
}

/// A libmunge context for one call.
struct MungeCall {
    library: &'static Library,
    context: Context,
}

impl Drop for MungeCall {
    fn drop(&mut self) {
        // SAFETY: the library created the context, and it is not used afterwards.
        unsafe { (self.library.destroy)(self.context) };
    }
}

impl MungeCall {
    fn begin(socket: Option<&Path>) -> Result<Self, MungeError> {
        let library = library()?;
        // SAFETY: the function takes no arguments.
        let context = unsafe { (library.create)() };
        if context.is_null() {
            return Err(MungeError::Unavailable("munge: cannot create a context".to_owned()));
        }
        let call = Self { library, context };
        if let Some(socket) = socket {
            let named = CString::new(socket.as_os_str().as_bytes());
            let named = named.map_err(|_| {
                MungeError::Unavailable("munge: the socket path contains a NUL byte".to_owned())
            })?;
            // SAFETY: the option takes a string, which the library copies.
            let set = unsafe { (library.set)(call.context, OPTION_SOCKET, named.as_ptr()) };
            call.check(set)?;
        }
        Ok(call)
    }

    fn check(&self, result: c_int) -> Result<(), MungeError> {
        if result == SUCCESS {
            return Ok(());
        }
        // SAFETY: the context is valid, and the returned string lives as long as it does.
        let mut text = unsafe { (self.library.ctx_strerror)(self.context) };
        if text.is_null() {
            // SAFETY: the function accepts any error number and returns a string that the library
            // owns.
            text = unsafe { (self.library.strerror)(result) };
        }
        let why = if text.is_null() {
            format!("munge: error {result}")
        } else {
            // SAFETY: the pointer is a non-null, NUL-terminated string.
            format!("munge: {}", unsafe { CStr::from_ptr(text) }.to_string_lossy())
        };
        if UNAVAILABLE_ERRORS.contains(&result) {
            Err(MungeError::Unavailable(format!(
                "{why} (check that munged is running on this machine)"
            )))
        } else if CLOCK_ERRORS.contains(&result) {
            Err(MungeError::Unavailable(format!("{why} (check the clocks of both machines)")))
        } else {
            Err(MungeError::Rejected(why))
        }
    }
}

fn encode(socket: Option<&Path>, payload: &[u8]) -> Result<Vec<u8>, MungeError> {
    let call = MungeCall::begin(socket)?;
    let too_long = |_| MungeError::Unavailable("munge: the payload exceeds 2 GiB".to_owned());
    let len = c_int::try_from(payload.len()).map_err(too_long)?;
    let mut credential = std::ptr::null_mut();
    // SAFETY: the payload has `len` bytes. The library stores a newly allocated string in
    // `credential`.
    let result = unsafe {
        (call.library.encode)(&raw mut credential, call.context, payload.as_ptr().cast(), len)
    };
    let checked = call.check(result);
    if credential.is_null() {
        return checked
            .and(Err(MungeError::Unavailable("munge: no credential was returned".to_owned())));
    }
    // SAFETY: the library returned a NUL-terminated string that the caller must free.
    let bytes = unsafe {
        let bytes = CStr::from_ptr(credential).to_bytes().to_vec();
        libc::free(credential.cast());
        bytes
    };
    checked.map(|()| bytes)
}

fn decode(socket: Option<&Path>, credential: &[u8]) -> Result<Decoded, MungeError> {
    let call = MungeCall::begin(socket)?;
    let refused = |_| MungeError::Rejected("munge: malformed credential".to_owned());
    let credential = CString::new(credential).map_err(refused)?;
    let (mut payload, mut len) = (std::ptr::null_mut(), 0);
    let (mut uid, mut gid) = (u32::MAX, u32::MAX);
    // SAFETY: the credential is NUL-terminated and the output pointers are valid. The library
    // stores a new allocation of `len` bytes in `payload`.
    let result = unsafe {
        (call.library.decode)(
            credential.as_ptr(),
            call.context,
            &raw mut payload,
            &raw mut len,
            &raw mut uid,
            &raw mut gid,
        )
    };
    // A payload may be returned even on error, for example for an expired credential.
    let mut bytes = Vec::new();
    if !payload.is_null() {
        let len = usize::try_from(len).unwrap_or(0);
        // SAFETY: the library returned `len` bytes that the caller must free.
        unsafe {
            bytes.extend_from_slice(std::slice::from_raw_parts(payload.cast::<u8>(), len));
            libc::free(payload);
        }
    }
    call.check(result)?;
    Ok(Decoded { payload: bytes, uid, gid })
}

/// A client of the local munged.
pub struct LibMunge {
    socket: Option<PathBuf>,
    threads: Option<ThreadPool>,
}

impl LibMunge {
    /// For a server: runs the calls on a thread pool. The socket defaults to `BB_MUNGE_SOCKET`,
    /// then to libmunge's built-in path.
    pub fn in_threads(socket: Option<PathBuf>) -> Self {
        Self { threads: Some(ThreadPool::new("munge", THREADS, QUEUE_MAX)), ..Self::inline(socket) }
    }

    /// For a client, which runs inside the application's process and starts no threads for this.
    /// Each call blocks the calling thread for about 0.2 ms.
    pub fn inline(socket: Option<PathBuf>) -> Self {
        let socket = socket.or_else(|| std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from));
        Self { socket, threads: None }
    }

    /// Checks that munge works on this machine by encoding and decoding a credential.
    ///
    /// # Errors
    /// Describes what is missing or failed.
    pub fn check(&self) -> Result<(), MungeError> {
        let socket = self.socket.as_deref();
        decode(socket, &encode(socket, b"Burstbay munge self-test")?).map(drop)
    }

    fn call<T: Send + 'static>(
        &self,
        input: Vec<u8>,
        work: fn(Option<&Path>, &[u8]) -> Result<T, MungeError>,
    ) -> MungeFuture<T> {
        let socket = self.socket.clone();
        let Some(threads) = &self.threads else {
            return Box::pin(std::future::ready(work(socket.as_deref(), &input)));
        };
        let done = threads.run(move || work(socket.as_deref(), &input));
        Box::pin(async move {
            done.await
                .unwrap_or_else(|error| Err(MungeError::Unavailable(format!("munge: {error}"))))
        })
    }
}

impl Munged for LibMunge {
    fn encode(&self, payload: Vec<u8>) -> MungeFuture<Vec<u8>> {
        self.call(payload, encode)
    }

    fn decode(&self, credential: Vec<u8>) -> MungeFuture<Decoded> {
        self.call(credential, decode)
    }

    fn nonce(&self) -> Result<[u8; 32], MungeError> {
        random().map_err(|error| {
            MungeError::Unavailable(format!("cannot generate a random nonce: {error}"))
        })
    }
}
