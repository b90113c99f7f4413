//! The messages between the keeper of a job's mount and its members. See decision 76.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use bb_client::config::Config;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

const DESCRIPTORS_MAX: usize = 4;
const TEXT_BYTES_MAX: usize = 4_096;

/// The first byte of a message.
pub mod tag {
    /// From a member, with its [`cluster_key`](super::cluster_key), a space and the key of its job.
    pub const JOIN: u8 = b'j';
    /// The mount is ready. If it is private, the descriptors are those of the mount namespace, of its
    /// root directory, and of its user namespace, if it has one.
    pub const MOUNTED: u8 = b'm';
    /// The mount shows another cluster.
    pub const FOREIGN: u8 = b'f';
    /// The mount shows the same cluster, but ends with another job.
    pub const OTHER_JOB: u8 = b'o';
    /// The keeper's child asks for a running process of the job, and the keeper's reply has its id.
    pub const WITNESS: u8 = b'w';
    /// The keeper tells its child that the job has ended, and that the mount is gone.
    pub const ENDED: u8 = b'x';
    /// The mount cannot connect to the cluster, for the reason in the text.
    pub const UNREACHABLE: u8 = b'u';
    /// No mount is possible, for the reason in the text.
    pub const FAILED: u8 = b'e';
    /// The same, for all members but the first.
    pub const FAILED_BEFORE: u8 = b'r';
}

/// A message with its descriptors.
pub struct Message {
    /// One of [`tag`].
    pub tag: u8,
    /// Its meaning depends on the tag.
    pub text: String,
    /// The descriptors that were passed.
    pub descriptors: Vec<OwnedFd>,
}

impl Message {
    /// A message without descriptors.
    pub fn new(tag: u8, text: impl Into<String>) -> Self {
        Self { tag, text: text.into(), descriptors: Vec::new() }
    }

    /// Sends the message with one call.
    ///
    /// # Errors
    /// The socket's error.
    pub fn send(&self, socket: &UnixStream) -> io::Result<()> {
        let descriptors: Vec<BorrowedFd<'_>> = self.descriptors.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(&descriptors));
        }
        let bytes = [&[self.tag], self.text.as_bytes()].concat();
        sendmsg(socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Waits for a message.
    ///
    /// # Errors
    /// The socket's error, or `UnexpectedEof`.
    pub fn receive(socket: &UnixStream) -> io::Result<Self> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = vec![0; 1 + TEXT_BYTES_MAX];
        let receive = || {
            let buffers = &mut [IoSliceMut::new(&mut bytes)];
            recvmsg(socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
        };
        let len = rustix::io::retry_on_intr(receive)?.bytes;
        let (tag, text) = bytes[..len].split_first().ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut message = Self::new(*tag, String::from_utf8_lossy(text));
        for part in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = part {
                message.descriptors.extend(descriptors);
            }
        }
        Ok(message)
    }
}

pub(super) fn digest(value: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// The instance that these settings name.
pub fn instance_of(config: &Config) -> Option<&str> {
    let found = config.set_values().find(|(name, value)| *name == "instance" && !value.is_empty());
    found.map(|(_, instance)| instance)
}

/// Identifies the cluster of these settings, and the mount point at which it should appear.
pub fn cluster_key(config: &Config, point: &Path) -> String {
    // The servers of an instance change when it is resized.
    let servers = || config.valid_settings().servers;
    digest((point, instance_of(config).map_or_else(servers, |name| vec![name.into()])))
}

/// The address of a keeper for this user and mount namespace. It has no file, so that a killed keeper
/// leaves nothing behind.
///
/// # Errors
/// /proc is not mounted.
pub fn address(key: impl Hash) -> io::Result<SocketAddr> {
    let namespace = std::fs::metadata("/proc/thread-self/ns/mnt")?.ino();
    let uid = rustix::process::geteuid().as_raw();
    SocketAddr::from_abstract_name(format!("burstbay-mount-{}", digest((uid, namespace, key))))
}

/// The process id of the peer.
///
/// # Errors
/// `PermissionDenied` if the peer is another user. Any user can bind or connect to an address.
pub fn check_peer(socket: &UnixStream) -> io::Result<i32> {
    let mut peer = libc::ucred { pid: 0, uid: u32::MAX, gid: 0 };
    let mut len = libc::socklen_t::try_from(size_of_val(&peer)).unwrap_or_default();
    let fd = std::os::fd::AsRawFd::as_raw_fd(socket);
    // SAFETY: `peer` has `len` writable bytes. After a failure, it keeps its invalid user.
    unsafe {
        libc::getsockopt(
            fd,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut len,
        )
    };
    if peer.uid != rustix::process::geteuid().as_raw() {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "another user has its address",
        ));
    }
    Ok(peer.pid)
}
