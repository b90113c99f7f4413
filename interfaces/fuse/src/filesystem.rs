//! The FUSE entry points. Each passes its request to a worker and returns.

use std::ffi::OsStr;
use std::future::Future;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bb_client::{AttributeChanges, LockOwner};
use bb_proto::mount_control;
use bb_runtime::boxed;
use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, InitFlags, IoctlFlags,
    KernelConfig, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, Whence,
    WriteFlags, XattrFlags,
};

use crate::attributes::{to_client, type_bits};
use crate::caller::Caller;
use crate::interrupt::Interruptible;
use crate::mount::{Mount, REQUEST_BYTES_MAX, lock};
use crate::nodes::{Name, Target};
use crate::operations::{Call, Changes, FileCall, WriteData, byte_range, explain_stale_name};
use crate::replies::{Reply, XattrReply};
use crate::workers::worker_of;

/// The most requests that the kernel sends in the background, such as readahead and releases. Those
/// of a throttled job wait long, and must leave room for the other jobs.
const BACKGROUND_REQUESTS_MAX: u16 = 1_024;

/// The file system.
pub struct Bbfs(pub Arc<Mount>);

/// What a request concerns.
enum Subject {
    Node(INodeNo),
    Name(Name),
}

fn name(parent: INodeNo, name: &OsStr) -> Name {
    (parent.0, name.as_bytes().into())
}

impl Bbfs {
    /// Runs an operation on a node or a name, with the caller's credentials.
    fn run<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        request: (&Request, Mode),
        subject: &Subject,
        reply: impl Reply<T>,
        operation: impl FnOnce(Call) -> F + Send + 'static,
    ) {
        self.run_unless_cached(request, subject, reply, |_, _| None, operation);
    }

    /// Like [`Self::run`], but replies at once if `cached` has the result.
    fn run_unless_cached<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        (request, umask): (&Request, Mode),
        subject: &Subject,
        reply: impl Reply<T>,
        cached: impl FnOnce(&Caller, &Target) -> Option<Result<T, Errno>>,
        operation: impl FnOnce(Call) -> F + Send + 'static,
    ) {
        let mount = self.0.clone();
        let umask = u32::from(umask.bits());
        let found = mount.callers.of(&mount.caches.threads, request, umask).and_then(|caller| {
            let mut nodes = lock(&mount.nodes);
            let (Subject::Node(INodeNo(used)) | Subject::Name((used, _))) = subject;
            nodes.note_use(*used, caller.pid);
            let target = match subject {
                Subject::Node(id) => nodes.target(id.0),
                Subject::Name(name) => nodes.child(name),
            };
            Ok((caller, target?, nodes.clock()))
        });
        let (caller, (target, index), clock) = match found {
            Ok(found) => found,
            Err(error) => return reply.send(Err(error)),
        };
        if let Some(result) = cached(&caller, &target) {
            return reply.send(result);
        }
        let ids = (request.request_id().0, request.pid());
        let name = if let Subject::Name(name) = subject { Some(name.clone()) } else { None };
        self.0.workers.send(index, async move |worker| {
            let client = worker.client_for(&caller);
            let call = Call {
                mount: mount.clone(),
                worker: worker.clone(),
                caller,
                client,
                target,
                clock,
            };
            let in_directory = name.map(|name| (name, call.caller.clone()));
            let operation = async {
                match (operation(call).await, in_directory) {
                    (Err(Errno::ESTALE), Some((name, caller))) => {
                        Err(boxed(|| explain_stale_name(&mount, &worker, &caller, name)).await)
                    }
                    (result, _) => result,
                }
            };
            reply.send(worker.serve(ids, Interruptible::Normally, &mount.callers, operation).await);
        });
    }

    fn on_node<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        request: &Request,
        id: INodeNo,
        reply: impl Reply<T>,
        operation: impl FnOnce(Call) -> F + Send + 'static,
    ) {
        self.run((request, Mode::empty()), &Subject::Node(id), reply, operation);
    }

    /// Like [`Self::run`], for an open or a change of names. Its path must not have been resolved
    /// with entries that were fetched ahead.
    fn run_on_fresh_path<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        request: (&Request, Mode),
        subject: &Subject,
        reply: impl Reply<T>,
        operation: impl FnOnce(Call) -> F + Send + 'static,
    ) {
        if self.0.caches.forget_reader(request.0.pid()) {
            return reply.send(Err(Errno::ESTALE));
        }
        self.run(request, subject, reply, operation);
    }

    fn change_name<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        request: (&Request, Mode),
        name: Name,
        reply: impl Reply<T>,
        operation: impl FnOnce(Call, Name) -> F + Send + 'static,
    ) {
        self.run_on_fresh_path(request, &Subject::Name(name.clone()), reply, |call| {
            operation(call, name)
        });
    }

    /// Runs an operation on an open file.
    fn on_file<T, F: Future<Output = Result<T, Errno>> + 'static>(
        &self,
        (request, how): (&Request, Interruptible),
        handle: FileHandle,
        reply: impl Reply<T>,
        operation: impl FnOnce(FileCall) -> F + Send + 'static,
    ) {
        let (mount, ids) = (self.0.clone(), (request.request_id().0, request.pid()));
        self.0.workers.send(worker_of(handle), async move |worker| {
            let operation = async {
                let open = worker.file(handle)?;
                // A close waits in a task of its own, which a signal does not end.
                if !matches!(how, Interruptible::AsClose) {
                    worker.turns.wait(open.node).await;
                }
                operation(FileCall { mount: mount.clone(), worker: worker.clone(), open }).await
            };
            reply.send(worker.serve(ids, how, &mount.callers, operation).await);
        });
    }
}

const fn normally(request: &Request) -> (&Request, Interruptible) {
    (request, Interruptible::Normally)
}

const fn as_lock(request: &Request, kind: LockType, waits: bool) -> (&Request, Interruptible) {
    (
        request,
        if waits && !matches!(kind, LockType::Unlock) {
            Interruptible::Immediately
        } else {
            Interruptible::Normally
        },
    )
}

/// `lfs setstripe` creates a file with `O_ASYNC`, and then sends an ioctl whose argument FUSE cannot
/// carry. It would fail and leave the empty file. Other programs may pass that flag and carry on.
fn is_lfs_setstripe(request: &Request, flags: i32) -> bool {
    flags & libc::O_ASYNC != 0
        && std::fs::read(format!("/proc/{}/comm", request.pid())).is_ok_and(|name| name == b"lfs\n")
}

impl Filesystem for Bbfs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let wanted = InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        // With this, the kernel asks for an expired size before it reads cached pages. A short read
        // does not reliably lower the size after another host's truncate.
        let granted = (wanted | InitFlags::FUSE_AUTO_INVAL_DATA) & config.capabilities();
        let refused = |flags| std::io::Error::other(format!("FUSE lacks {flags:?}"));
        config.add_capabilities(granted).map_err(refused)?;
        self.0
            .can_map_direct_files
            .store(granted.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP), Ordering::Relaxed);
        // The defaults stay if the kernel refuses a value.
        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
        Ok(())
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<(), Errno> {
        self.0.workers.interrupt(id.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEntry) {
        let name = name(parent, entry);
        let (subject, owned) = (Subject::Name(name.clone()), name.clone());
        let cached = |caller: &Caller, target: &_| {
            if caller.is_rsync() { None } else { self.0.cached_lookup(caller, target, &name) }
        };
        self.run_unless_cached((request, Mode::empty()), &subject, reply, cached, |call| {
            call.lookup(owned)
        });
    }

    fn forget(&self, _: &Request, id: INodeNo, lookups: u64) {
        lock(&self.0.nodes).forget(id.0, lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        id: INodeNo,
        handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let recent = match handle {
            Some(_) => self.0.recent_size(id.0),
            None => self.0.recent_attributes(id.0, request.pid()),
        };
        if let Some(recent) = recent {
            return reply.send(Ok(recent));
        }
        match handle {
            // Only reads and seeks pass a handle, and they need only the size.
            Some(handle) => {
                let pid = request.pid();
                self.on_file(normally(request), handle, reply, move |call| call.refresh_size(pid));
            }
            None => self.run_unless_cached(
                (request, Mode::empty()),
                &Subject::Node(id),
                reply,
                |caller, target| self.0.leased_attributes(caller, target, id.0).map(Ok),
                move |call| call.get_attributes(id.0),
            ),
        }
    }

    fn setattr(
        &self,
        request: &Request,
        id: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        // The servers clear these bits at a truncate or chown anyway.
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let attributes = AttributeChanges {
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            atime: changes.atime.map(to_client),
            mtime: changes.mtime.map(to_client),
        };
        self.on_node(request, id, reply, move |call| {
            call.set_attributes(id.0, Changes { attributes, size: changes.size, handle })
        });
    }

    fn readlink(&self, request: &Request, id: INodeNo, reply: ReplyData) {
        self.on_node(request, id, reply, Call::readlink);
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        entry: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if kind == FileType::Socket {
            // The kernel does not repeat a bind(2) after `ESTALE`.
            self.0.caches.forget_reader(request.pid());
        }
        self.change_name((request, umask), name(parent, entry), reply, move |call, name| {
            call.mknod(name, type_bits(kind) | u32::from(mode.bits()), rdev)
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.change_name((request, umask), name(parent, entry), reply, move |call, name| {
            call.mkdir(name, mode.bits().into())
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        self.change_name((request, Mode::empty()), name(parent, entry), reply, Call::unlink);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        self.change_name((request, Mode::empty()), name(parent, entry), reply, Call::rmdir);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        entry: &OsStr,
        text: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let text = text.as_os_str().as_bytes().to_vec();
        self.change_name((request, Mode::empty()), name(parent, entry), reply, |call, name| {
            call.symlink(name, text)
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        entry: &OsStr,
        new_parent: INodeNo,
        new_entry: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let to = name(new_parent, new_entry);
        self.change_name(
            (request, Mode::empty()),
            name(parent, entry),
            reply,
            move |call, from| call.rename(from, to, flags.bits()),
        );
    }

    fn link(
        &self,
        request: &Request,
        id: INodeNo,
        parent: INodeNo,
        entry: &OsStr,
        reply: ReplyEntry,
    ) {
        let name = name(parent, entry);
        self.run_on_fresh_path((request, Mode::empty()), &Subject::Node(id), reply, move |call| {
            call.link(id.0, name)
        });
    }

    fn open(
        &self,
        request: &Request,
        id: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        self.run_on_fresh_path((request, Mode::empty()), &Subject::Node(id), reply, move |call| {
            call.open(id.0, flags.0)
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        if is_lfs_setstripe(request, flags.0) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.change_name((request, umask), name(parent, entry), reply, move |call, name| {
            call.create(name, flags.0, mode.bits().into())
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.run_on_fresh_path((request, umask), &Subject::Node(parent), reply, move |call| {
            call.create_temporary(parent.0, flags.0, mode.bits().into())
        });
    }

    fn read(
        &self,
        request: &Request,
        id: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        owner: Option<fuser::LockOwner>,
        reply: ReplyData,
    ) {
        // Only a read that bypasses the page cache has an owner.
        let how =
            if owner.is_some() { Interruptible::AsDirect } else { Interruptible::AsCachedRead };
        // A request of the page cache may come from a page fault, or from a thread of the kernel.
        let payer = owner.and_then(|_| self.0.callers.payer_of(&self.0.caches.threads, request));
        let pid = request.pid();
        if owner.is_none()
            && let Some(node) = lock(&self.0.nodes).get(id.0)
        {
            node.has_read_pages = true;
        }
        self.on_file((request, how), handle, (reply, self.0.clone()), async move |call| {
            call.refuse_read_of_self_copy(pid).await?;
            let mut data = if owner.is_some() {
                call.before_direct_transfer(offset, size as usize).await;
                call.read(offset, size as usize, payer).await?
            } else {
                call.read_pages(offset, size as usize, pid).await?
            };
            if offset == 0 {
                call.report_self_copy(pid, &data.slices()).await?;
            }
            Ok(data)
        });
    }

    fn write(
        &self,
        request: &Request,
        id: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _: Option<fuser::LockOwner>,
        reply: ReplyWrite,
    ) {
        let len = data.len();
        let buffer = WriteData::copy(&self.0, handle.0, data, offset);
        let flags = (!write_flags.contains(WriteFlags::FUSE_WRITE_CACHE)).then_some(flags.0);
        let payer = flags.and_then(|_| self.0.callers.payer_of(&self.0.caches.threads, request));
        {
            // The lock keeps a new open from caching pages before the write is in the queue.
            let (mut nodes, range) = (lock(&self.0.nodes), offset..offset + len as u64);
            let has_no_pages = nodes.get(id.0).is_some_and(|node| {
                node.kernel.note_write(range.end);
                node.cached_opens == 0 && !node.has_read_pages
            });
            if has_no_pages
                && flags.is_some_and(|flags| flags & (libc::O_APPEND | libc::O_DSYNC) == 0)
                && let Some(admission) =
                    { lock(&self.0.early_writes).begin(id.0, handle.0, &range) }
            {
                if let Some(node) = nodes.get(id.0) {
                    node.kernel.note_extension(range.end);
                }
                let mount = self.0.clone();
                let sent = self.0.workers.try_send(worker_of(handle), async move |worker| {
                    let open = worker.file(handle).expect("a release follows the writes");
                    FileCall { mount, worker, open }.write_early(buffer, len, offset, payer).await;
                    drop(admission);
                });
                drop(nodes);
                return reply.send(sent.and_then(|()| u32::try_from(len).map_err(|_| Errno::EIO)));
            }
        }
        // A program repeats a write after `EINTR`, and an interrupted append may have succeeded.
        let how = match flags {
            Some(flags) if flags & libc::O_APPEND != 0 => Interruptible::OnlyFatally,
            Some(flags) if flags & libc::O_DIRECT != 0 => Interruptible::AsDirect,
            _ => Interruptible::Normally,
        };
        self.on_file((request, how), handle, reply, async move |call| {
            if flags.is_some() {
                call.before_direct_transfer(offset, len).await;
            }
            call.write(buffer, len, offset, flags, payer).await
        });
    }

    fn flush(
        &self,
        request: &Request,
        id: INodeNo,
        handle: FileHandle,
        owner: fuser::LockOwner,
        reply: ReplyEmpty,
    ) {
        if self.0.is_flush_needless(id.0) {
            return reply.ok();
        }
        self.on_file((request, Interruptible::AsClose), handle, reply, move |call| {
            call.flush(owner.0)
        });
    }

    fn release(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        owner: Option<fuser::LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        // The reply does not wait, because releases would fill the kernel's background queue while
        // a server is down, and block the readahead of all other files.
        reply.ok();
        self.on_file((request, Interruptible::Never), handle, (), move |call| {
            call.release(handle, owner.map(|owner| owner.0))
        });
    }

    fn fsync(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.on_file(normally(request), handle, reply, FileCall::fsync);
    }

    fn fallocate(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let uid = request.uid().and_then(|uid| self.0.callers.users.to_host(uid));
        self.on_file(normally(request), handle, reply, move |call| {
            call.allocate(uid, mode.bits(), offset, len)
        });
    }

    fn lseek(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        self.on_file(normally(request), handle, reply, move |call| call.seek(offset, whence));
    }

    fn ioctl(
        &self,
        request: &Request,
        id: INodeNo,
        handle: FileHandle,
        flags: IoctlFlags,
        number: u32,
        argument: &[u8],
        _reply_bytes: u32,
        reply: ReplyIoctl,
    ) {
        if number != mount_control::IOCTL {
            return reply.error(Errno::ENOTTY);
        }
        let command = match mount_control::unpack(argument) {
            Some(mount_control::Request { command: Some(command) }) => command,
            Some(_) => return reply.error(Errno::EOPNOTSUPP),
            None => return reply.error(Errno::EINVAL),
        };
        if flags.contains(IoctlFlags::FUSE_IOCTL_DIR) {
            self.on_node(request, id, reply, async move |call| Ok(call.control(command).await));
        } else {
            self.on_file(normally(request), handle, reply, async move |call| {
                Ok(call.control(command).await)
            });
        }
    }

    fn getlk(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: fuser::LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        self.on_file(normally(request), handle, reply, move |call| {
            call.test_lock(owner.0, byte_range(first, last), kind)
        });
    }

    fn setlk(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: fuser::LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let (owner, range) = (LockOwner::Fcntl(owner.0), byte_range(first, last));
        self.on_file(as_lock(request, kind, waits), handle, reply, move |call| {
            call.set_lock(owner, range, kind, pid, waits)
        });
    }

    fn flock(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: fuser::LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let owner = LockOwner::Flock(owner.0);
        self.on_file(as_lock(request, kind, waits), handle, reply, move |call| {
            call.set_lock(owner, 0..u64::MAX, kind, pid, waits)
        });
    }

    fn opendir(&self, request: &Request, id: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.on_node(request, id, reply, async move |call| {
            Ok((call.open_directory(id.0).await?, fuser::FopenFlags::empty()))
        });
    }

    fn readdir(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        position: u64,
        reply: ReplyDirectory,
    ) {
        let (mount, ids) = (self.0.clone(), (request.request_id().0, request.pid()));
        self.0.workers.send(worker_of(handle), async move |worker| {
            let directory = worker.directories.borrow().get(&handle.0).cloned();
            let read = async { directory.ok_or(Errno::EBADF)?.read(&mount, position, ids.1).await };
            reply.send(worker.serve(ids, Interruptible::Normally, &mount.callers, read).await);
        });
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.0.workers.send(worker_of(handle), async move |worker| {
            drop(worker.directories.borrow_mut().remove(&handle.0));
        });
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        id: INodeNo,
        _: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.on_node(request, id, reply, Call::sync_directory);
    }

    fn statfs(&self, request: &Request, id: INodeNo, reply: ReplyStatfs) {
        self.on_node(request, id, reply, Call::statfs);
    }

    fn getxattr(&self, request: &Request, id: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if name == mount_control::CLUSTER_XATTR {
            let mount = self.0.clone();
            return self.0.workers.send(0, async move |worker| {
                XattrReply(reply, size).send(Ok(mount.describe_cluster(&worker.client)));
            });
        }
        if name == bb_client::Handle::XATTR {
            return XattrReply(reply, size).send(self.0.directory_handle(id.0));
        }
        if self.0.lacks_xattr(id.0, name.as_bytes()) {
            return reply.error(Errno::ENODATA);
        }
        let name = name.as_bytes().to_vec();
        self.on_node(request, id, XattrReply(reply, size), move |call| call.get_xattr(id.0, name));
    }

    fn listxattr(&self, request: &Request, id: INodeNo, size: u32, reply: ReplyXattr) {
        self.on_node(request, id, XattrReply(reply, size), move |call| call.list_xattr(id.0));
    }

    fn setxattr(
        &self,
        request: &Request,
        id: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        // The backing file system clears this bit, because the servers act as the caller.
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let value = (value.to_vec(), flags.bits().cast_unsigned());
        self.on_node(request, id, reply, move |call| call.change_xattr(id.0, name, Some(value)));
    }

    fn removexattr(&self, request: &Request, id: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.on_node(request, id, reply, move |call| call.change_xattr(id.0, name, None));
    }
}
