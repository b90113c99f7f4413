//! The *keeper*: a process that keeps files open for their heirs after the process that opened them
//! has exited or called exec. See decision 35.
//!
//! The keeper is `/bin/sh` with this library preloaded, whose constructor never returns. It thus
//! needs no program of its own. It reads its order from a socket, and replies with one byte once the
//! files are open.

use std::ffi::{CStr, CString, OsStr};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bb_client::FileIdentity;
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides};
use bb_client::private_fd::GuardedFd;
use bb_interpose::detached;
use bb_proto::meta::{self, PFid};
use prost::Message;

use crate::heirs::KeptFile;
use crate::syscalls;

/// Holds the number of the keeper's socket.
const SOCKET_VARIABLE: &str = "BURSTBAY_KEEPER_SOCKET";
const NAME: &CStr = c"burstbay-keeper";
/// A keeper that needs longer still has the lease of the old session to open the files.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The smallest pool that a client supports. The keeper transfers no data.
const POOL_BYTES: usize = 32 << 20;

#[derive(Message)]
struct Order {
    /// Each is `name=value`.
    #[prost(string, repeated, tag = "1")]
    settings: Vec<String>,
    #[prost(message, repeated, tag = "2")]
    files: Vec<OrderedFile>,
}

#[derive(Message)]
struct OrderedFile {
    #[prost(message, required, tag = "1")]
    fid: PFid,
    #[prost(bytes, tag = "2")]
    identity: Vec<u8>,
    #[prost(int32, tag = "3")]
    access: i32,
    #[prost(int32, tag = "4")]
    probe: i32,
}

/// The absolute path of the library that contains this function.
pub(crate) fn own_library() -> io::Result<Vec<u8>> {
    let (maps, address) = (std::fs::read("/proc/thread-self/maps")?, (start as *const ()).addr());
    let own = crate::memory_map::parse(&maps).find(|mapping| mapping.addresses.contains(&address));
    let path = own.ok_or(io::ErrorKind::NotFound)?.path;
    // An upgrade has replaced the file.
    Ok(path.strip_suffix(b" (deleted)").unwrap_or(path).to_vec())
}

/// Starts a keeper, and waits until it has opened the files.
pub(crate) fn start(config: &Config, files: &[KeptFile]) -> io::Result<()> {
    let describe = |file: &KeptFile| OrderedFile {
        fid: file.identity.fid().into(),
        identity: file.identity.to_bytes(),
        access: file.access,
        probe: file.probe.as_raw_fd(),
    };
    let order = Order {
        settings: config.set_values().map(|(name, value)| format!("{name}={value}")).collect(),
        files: files.iter().map(describe).collect(),
    };
    let (mut socket, theirs) = UnixStream::pair()?;
    let number = theirs.as_raw_fd().to_string().into_bytes();
    let own = [("LD_PRELOAD", own_library()?), (SOCKET_VARIABLE, number)];
    let join = |name: &OsStr, value: &[u8]| CString::new([name.as_bytes(), b"=", value].concat());
    let environment = std::env::vars_os()
        .filter(|(name, _)| name != "LD_PRELOAD")
        .map(|(name, value)| join(&name, value.as_bytes()))
        .chain(own.iter().map(|(name, value)| join(name.as_ref(), value)))
        .collect::<Result<Vec<_>, _>>()?;
    let passed: Vec<_> =
        order.files.iter().map(|it| it.probe).chain([theirs.as_raw_fd()]).collect();
    let inherited = detached::Inherited::Descriptors(&passed);
    detached::start(c"/bin/sh", &[NAME, c"-c", c":"], &environment, inherited)?;
    drop(theirs);
    socket.set_write_timeout(Some(START_TIMEOUT))?;
    socket.set_read_timeout(Some(START_TIMEOUT))?;
    // A signal would restart the timeouts.
    bb_client::without_signals(|| {
        socket.write_all(&meta::encode(&order))?;
        socket.shutdown(Shutdown::Write)?;
        socket.read_exact(&mut [0])
    })
}

/// Runs the keeper and exits, if this process is one. Call this from the library's constructor.
pub fn run_if_requested() {
    let Some(fd) = std::env::var(SOCKET_VARIABLE).ok().and_then(|text| text.parse().ok()) else {
        return;
    };
    // SAFETY: the calls take only a C string. The socket was passed to this process.
    unsafe {
        // A setuid program must not take orders from its caller.
        if libc::getauxval(libc::AT_SECURE) == 0 {
            libc::prctl(libc::PR_SET_NAME, NAME.as_ptr());
            libc::_exit(run(UnixStream::from_raw_fd(fd)).is_err().into());
        }
    }
}

fn run(mut socket: UnixStream) -> Result<(), Box<dyn std::error::Error>> {
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes)?;
    let order = Order::decode(&bytes[..])?;
    // An inherited descriptor would keep a pipe open, or make the keeper an heir itself.
    let is_needed = |fd| fd == socket.as_raw_fd() || order.files.iter().any(|it| it.probe == fd);
    let inherited: Vec<i32> = std::fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    inherited.into_iter().filter(|fd| !is_needed(*fd)).for_each(|fd| _ = syscalls::close(fd));
    std::env::set_current_dir("/")?;

    let mut overrides = Overrides::new();
    for (name, value) in order.settings.iter().filter_map(|setting| setting.split_once('=')) {
        overrides.set(name, Some(value))?;
    }
    let settings = Config::load(&overrides).valid_settings();
    let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
    let client = Client::connect_with(&servers, settings.options(), POOL_BYTES, settings.network)?;
    let open = |file: &OrderedFile| {
        let identity = FileIdentity::from_bytes(file.fid.into(), &file.identity)?;
        let open = Box::new(client.reopen(&identity, file.access).ok()?);
        // SAFETY: the descriptor was passed to this process.
        let probe = GuardedFd::plain(unsafe { OwnedFd::from_raw_fd(file.probe) });
        Some(KeptFile { identity, access: file.access, probe, open })
    };
    let mut files: Vec<KeptFile> = order.files.iter().filter_map(open).collect();
    if files.len() == order.files.len() {
        // The other side may have stopped waiting.
        let _ = socket.write_all(&[0]);
    }
    drop(socket);
    while files.len() > 1 {
        std::thread::park_timeout(CHECK_INTERVAL);
        files.retain(KeptFile::has_heirs);
    }
    for KeptFile { probe, open, .. } in files {
        let _ = syscalls::flock(probe.as_raw_fd(), libc::LOCK_EX);
        drop(open);
    }
    Ok(client.shut_down()?)
}
