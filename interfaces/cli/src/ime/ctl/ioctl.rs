//! Sends commands to a mount. The system calls bypass the C library, so that they reach the mount
//! even under the preload library.

use std::io;

use bb_proto::meta::Residency;
use bb_proto::mount_control::{self, BUFFER_BYTES, Command, Reply, Request};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::Updater;

use crate::error::CommandError;
use crate::output;

fn foreign() -> CommandError {
    CommandError::new(libc::ENOTTY, "it is not in a Burstbay mount")
}

fn failure(errno: Errno) -> CommandError {
    match errno {
        Errno::NOTTY | Errno::NOSYS => foreign(),
        errno => io::Error::from(errno).into(),
    }
}

/// Fails unless `path` is in a FUSE file system. Any other file system would open its files in vain.
pub fn check_mounted(path: &[u8]) -> Result<(), CommandError> {
    let status = rustix::fs::statfs(path).map_err(failure)?;
    if status.f_type == libc::FUSE_SUPER_MAGIC { Ok(()) } else { Err(foreign()) }
}

/// Opens `path` with the access that `command` needs, and waits for the mount's reply.
pub fn send(path: &[u8], command: Command) -> Result<Reply, CommandError> {
    let flags = OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
    let attempt = |access| {
        let file = rustix::fs::open(path, flags | access, Mode::empty()).map_err(failure)?;
        let request = mount_control::pack(&Request { command: Some(command) });
        let mut buffer = request.ok_or("the request is too long")?;
        // SAFETY: the ioctl's number declares an argument of this size, which the call may update.
        let sent = unsafe {
            let call = Updater::<{ mount_control::IOCTL }, [u8; BUFFER_BYTES]>::new(&mut buffer);
            rustix::ioctl::ioctl(&file, call)
        };
        sent.map_err(failure)?;
        into_result(mount_control::unpack(&buffer).ok_or_else(foreign)?)
    };
    match command {
        Command::Start(start) if start.residency() == Residency::PurgeDirty => {
            attempt(OFlags::WRONLY)
        }
        // Write access permits every operation.
        Command::Start(_) => attempt(OFlags::RDONLY).or_else(|first| match first.errno() {
            Some(libc::EACCES) => attempt(OFlags::WRONLY),
            _ => Err(first),
        }),
        Command::Describe(_) => attempt(OFlags::RDONLY),
        _ => attempt(OFlags::DIRECTORY),
    }
}

fn into_result(reply: Reply) -> Result<Reply, CommandError> {
    match (reply.errno, output::line(&reply.detail)) {
        (0, _) => Ok(reply),
        (errno, detail) if detail.is_empty() => Err(CommandError::from_errno(errno)),
        (errno, detail) => Err(CommandError::new(errno, detail).context(output::errno_text(errno))),
    }
}
