//! Sends the result of an operation to the kernel.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use bb_proto::meta::Space;
use bb_proto::mount_control;
use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, INodeNo, LockType, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr,
};

use crate::mount::Mount;
use crate::operations::{Found, Listed, ReadData};

/// The reply to a request whose operation returns a `T`.
pub trait Reply<T>: Send + 'static {
    fn send(self, result: Result<T, Errno>);
}

/// Implements [`Reply`] for one of fuser's reply types, given the code for a success.
macro_rules! replies {
    ($($kind:ty, |$reply:pat_param, $value:pat_param => $type:ty| $success:expr;)*) => {$(
        impl Reply<$type> for $kind {
            fn send(self, result: Result<$type, Errno>) {
                match (self, result) {
                    ($reply, Ok($value)) => $success,
                    (reply, Err(error)) => reply.error(error),
                }
            }
        }
    )*};
}

replies! {
    ReplyEmpty, |reply, () => ()| reply.ok();
    ReplyData, |reply, bytes => Vec<u8>| reply.data(&bytes);
    ReplyAttr, |reply, (attributes, ttl) => (FileAttr, Duration)| reply.attr(&ttl, &attributes);
    ReplyOpen, |reply, (handle, flags) => (FileHandle, FopenFlags)| reply.opened(handle, flags);
    ReplyWrite, |reply, len => u32| reply.written(len);
    ReplyLseek, |reply, offset => u64| reply.offset(offset);
    ReplyLock, |reply, lock => (u64, u64, LockType, u32)| {
        reply.locked(lock.0, lock.1, lock.2, lock.3);
    };
    ReplyIoctl, |reply, message => mount_control::Reply| match mount_control::pack(&message) {
        Some(buffer) => reply.ioctl(0, &buffer),
        None => reply.error(Errno::EOVERFLOW),
    };
    ReplyEntry, |reply, found => Found| {
        let Found { attributes, attributes_ttl, entry_ttl, generation } = found;
        reply.entry_with_ttls(&attributes_ttl, &entry_ttl, &attributes, generation);
    };
    ReplyCreate, |reply, (found, handle, flags) => (Found, FileHandle, FopenFlags)| {
        let Found { attributes, attributes_ttl: ttl, entry_ttl, generation } = found;
        reply.created_with_ttls(&ttl, &entry_ttl, &attributes, generation, handle, flags);
    };
    ReplyDirectory, |mut reply, entries => Vec<Listed>| {
        for (id, next, kind, name) in entries {
            if reply.add(INodeNo(id), next, kind, OsStr::from_bytes(&name)) {
                break;
            }
        }
        reply.ok();
    };
    ReplyStatfs, |reply, space => Space| {
        let Space { blocks, free, reserved, files, files_free, name_max, .. } = space;
        let block = u32::try_from(space.block_bytes).unwrap_or(u32::MAX);
        reply.statfs(blocks, free + reserved, free, files, files_free, block, name_max, block);
    };
}

/// For a request that has been answered already. [`crate::operations::errno`] has logged an error.
impl Reply<()> for () {
    fn send(self, _: Result<(), Errno>) {}
}

/// For a read, whose buffer is reused.
impl Reply<ReadData> for (ReplyData, Arc<Mount>) {
    fn send(self, result: Result<ReadData, Errno>) {
        match result {
            Ok(data) => data.send(self.0, self.1),
            Err(error) => self.0.error(error),
        }
    }
}

/// The reply and the size of the program's buffer. The size 0 asks for the length of the value.
pub struct XattrReply(pub ReplyXattr, pub u32);

impl Reply<Vec<u8>> for XattrReply {
    fn send(self, result: Result<Vec<u8>, Errno>) {
        let Self(reply, room) = self;
        match result {
            Ok(bytes) if room == 0 => reply.size(u32::try_from(bytes.len()).unwrap_or(u32::MAX)),
            Ok(bytes) if bytes.len() > room as usize => reply.error(Errno::ERANGE),
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }
}
