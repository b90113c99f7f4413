//! The buffer as a file system: the calls on names.

use std::ffi::{CStr, CString, OsStr};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bb_client::blocking::{self, Client};
use bb_client::{AttributeChanges, DirectoryReader, Entry, Place, SetTime};
use bb_hosted::paths::{self, MountPoints};
use bb_hosted::status::as_statvfs;
use bb_hosted::{credentials, learned_mount, log};
use bb_intercept::{
    Changes, DirectoryEntry, Ending, Errno, File, FileId, FileSystem, Listing, NewTime, Opened,
    Result, Target,
};
use bb_proto::meta::{Attributes, Residency};
use libc::c_int;

use crate::connection::{self, connection, current, errno};
use crate::file::{BufferFile, Open};
use crate::mount::Mount;
use crate::position::{Base, Position, kind_of, lookup, or_root, stat_of};
use crate::{listed, mapped, self_copy, token};

pub struct Buffer {
    mount: &'static Mount,
    mounts: MountPoints,
}

impl Buffer {
    pub fn new(mount: &'static Mount) -> Self {
        let settings = mount.config.valid_settings();
        let mounts = MountPoints::new(&settings.mount_point, &settings.fuse_mount_point);
        Self { mount, mounts }
    }

    /// The client, with the calling thread's credentials.
    fn client(&self) -> Result<Client> {
        Ok(connection(self.mount)?.client.acting_as(credentials::current()))
    }

    /// Like [`client`], with the umask.
    fn creating_client(&self) -> Result<Client> {
        Ok(connection(self.mount)?.client.acting_as(credentials::for_create().map_err(errno)?))
    }

    /// Runs a call that changes nothing.
    fn examine<T>(
        &self,
        target: &Target,
        call: impl FnOnce(&Client, Place<'_>) -> bb_client::Result<T>,
    ) -> Result<T> {
        let client = self.client()?;
        let position = Position::resolved(&client, target)?;
        call(&client, position.place()).map_err(|error| position.or_removed(&client, errno(error)))
    }

    /// Writes back the file of `target`, if its I/O goes through the mount.
    fn write_back_mapping(&self, target: &Target) -> Result<()> {
        if mapped::is_empty() {
            return Ok(());
        }
        let file = mapped::find(lookup(&self.client()?, target)?.attributes.inode);
        file.map_or(Ok(()), |file| file.write_back())
    }

    /// Makes this process's writes visible under the new name that `target` is about to get.
    fn write_back_for_new_name(&self, target: &Target, at: &Position<'_>) -> Result<()> {
        self.write_back_mapping(target)?;
        let client = self.client()?;
        client.write_back_at(at.place()).map_err(|error| at.or_removed(&client, errno(error)))
    }

    /// Notes that the session may be all that keeps an open file from being deleted.
    fn note_unlink(&self) -> Result<()> {
        let connection = connection(self.mount)?;
        connection
            .is_irreplaceable
            .fetch_or(connection.files.load(Ordering::Acquire) > 0, Ordering::AcqRel);
        Ok(())
    }

    /// Fails if the kernel would run an older version of a program that the user may not read. Its sync
    /// would need a writable open, which could break the claims of a stopped writer.
    fn check_unreadable(&self, client: &Client, target: &Target) -> Result<()> {
        // The kernel reports an error of the path itself.
        let Ok(Entry { attributes, .. }) = lookup(client, target) else { return Ok(()) };
        let path = [self.root(), &self.current_path(target)?].concat();
        let is_current = std::fs::metadata(OsStr::from_bytes(&path)).is_ok_and(|backing| {
            let mtime_ns = backing.mtime().saturating_mul(1_000_000_000) + backing.mtime_nsec();
            (backing.len(), mtime_ns) == (attributes.size, attributes.mtime_ns)
        });
        if is_current || attributes.mode & 0o111 == 0 {
            return Ok(());
        }
        log::error(&format!(
            "cannot run '{}': it has unsynced data and is not readable; use bbctl sync first",
            path.escape_ascii()
        ));
        Err(Errno(libc::EACCES))
    }

    /// Opens a directory, or any file with `O_PATH`.
    fn open_without_data(&self, target: &Target, flags: c_int) -> Result<Opened> {
        let client = self.client()?;
        let entry = lookup(&client, target)?;
        let (kind, attributes) = (kind_of(&entry), &entry.attributes);
        if flags & libc::O_DIRECTORY != 0 && kind != libc::S_IFDIR {
            return Err(Errno(libc::ENOTDIR));
        }
        if flags & libc::O_PATH == 0 {
            if flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY {
                return Err(Errno(libc::EISDIR));
            }
            // The listing would fail too, but programs expect the error here.
            if attributes.uid != credentials::current().uid || attributes.mode & libc::S_IRUSR == 0
            {
                client
                    .access_at(Place::Handle(&entry.handle), libc::R_OK.cast_unsigned())
                    .map_err(errno)?;
            }
        }
        Ok(Opened {
            kind,
            inode: attributes.inode,
            token: token::encode(&self.mount.instance, &entry.handle, None),
            file: None,
        })
    }
}

pub fn report_loss(path: &[u8], errno: i32) {
    let error = std::io::Error::from_raw_os_error(errno);
    log::error(&format!("cannot write back '{}': {error}", path.escape_ascii()));
}

/// Runs a call that changes a file or a name.
fn modify<T>(
    client: &Client,
    position: &Position<'_>,
    call: impl FnOnce(&Client, Place<'_>) -> bb_client::Result<T>,
) -> Result<()> {
    let result = call(client, position.place());
    listed::note_change();
    result.map(drop).map_err(|error| position.or_removed(client, errno(error)))
}

/// Opens the target of the symbolic link at `position`, which has an anchor.
fn open_through_link(
    client: &Client,
    position: &Position<'_>,
    flags: c_int,
) -> Result<(blocking::File, Entry)> {
    let entry = match position.lookup(client) {
        // The caller then resolves the link itself, and creates the file under its own name.
        Err(Errno(libc::ENOENT)) if flags & libc::O_CREAT != 0 => return Err(Errno(libc::EXDEV)),
        entry => entry?,
    };
    client.open_at(Place::Handle(&entry.handle), flags & !libc::O_CREAT, 0).map_err(errno)
}

impl FileSystem for Buffer {
    fn root(&self) -> &[u8] {
        &self.mount.root
    }

    fn hides_files(&self) -> bool {
        self.mount.covers_backing
    }

    fn expose(&self, target: &Target) -> Result<()> {
        let client = self.client()?;
        let opened = Position::resolved(&client, target).and_then(|position| {
            client.open_at(position.place(), libc::O_RDONLY, 0).map_err(errno)
        });
        let (file, _) = match opened {
            // The kernel reports these itself.
            Err(Errno(libc::ENOENT | libc::ENOTDIR | libc::EISDIR)) => return Ok(()),
            Err(Errno(libc::EACCES)) => return self.check_unreadable(&client, target),
            opened => opened?,
        };
        let held = file.fragment_statistics().map_err(errno)?.bytes.unwrap_or_default();
        if held.dirty + held.pending > 0 {
            let synced = file.start(Residency::Sync, 0, 0, 0).and_then(|sync| sync.wait(|_| ()));
            synced
                .inspect_err(|error| {
                    log::error(&format!(
                        "cannot sync '{}' in order to run it: {error}",
                        target.path.escape_ascii()
                    ));
                })
                .map_err(errno)?;
        }
        file.close().map_err(errno)
    }

    fn is_mounted(&self) -> bool {
        let Ok(root) = CString::new(self.root()) else { return false };
        let (root, name) = (root.as_ptr(), c"burstbay.statistics".as_ptr());
        // SAFETY: both are C strings, and a buffer of length 0 is not written.
        unsafe { libc::syscall(libc::SYS_getxattr, root, name, 0_usize, 0_usize) >= 0 }
    }

    fn is_alias(&self, path: &[u8]) -> bool {
        paths::has_prefix(path)
    }

    fn expand_alias(&self, path: &CStr) -> Result<Vec<u8>> {
        let connect =
            || self.client().map_err(|Errno(errno)| bb_hosted::ffi_boundary::Errno(errno));
        let path = paths::parents::resolve(&self.mounts, path, connect).map_err(errno)?;
        let mounts = learned_mount::mounts_for(&self.mounts, &path, connect).map_err(errno)?;
        mounts.resolve(&path).map_err(errno)?.ok_or(Errno(libc::ENOENT))
    }

    fn current_path(&self, target: &Target) -> Result<Vec<u8>> {
        let Some(base) = Base::of(target)? else { return Ok(target.path.clone()) };
        let path = [&base.current_path(&self.client()?)?, &target.path[base.path.len()..]].concat();
        Ok(or_root(&path).to_vec())
    }

    fn token_on_mount(&self, kernel_path: &CStr, path: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(base) = Base::on_mount(kernel_path, path) else { return Ok(None) };
        // The mount may belong to another user. The servers would then check its handle in each call.
        let client = self.client()?;
        let own = client.lookup(Place::Handle(&base.handle));
        let own = own.map_err(|error| base.or_removed(&client, errno(error)))?;
        Ok(Some(token::encode(&self.mount.instance, &own.handle, None)))
    }

    fn has_issued(&self, token: &[u8], _: &[u8]) -> bool {
        token::instance(token) == Some(&self.mount.instance)
    }

    fn open(&self, target: &Target, flags: c_int, mode: u32) -> Result<Opened> {
        let is_temporary = flags & (libc::O_TMPFILE | libc::O_PATH) == libc::O_TMPFILE;
        if flags & (libc::O_DIRECTORY | libc::O_PATH) != 0 && !is_temporary {
            return self.open_without_data(target, flags);
        }
        let creates = flags & libc::O_CREAT != 0 || is_temporary;
        let client = if creates { self.creating_client() } else { self.client() }?;
        if creates || flags & libc::O_ACCMODE != libc::O_RDONLY {
            self_copy::check(self.mount, &client, target)?;
        }
        let locate = if is_temporary { Position::resolved } else { Position::checked };
        let position = locate(&client, target)?;
        if flags & libc::O_CREAT != 0 && position.needs_directory() {
            return Err(Errno(libc::EISDIR));
        }
        let client_flags = flags & !libc::O_APPEND;
        let opened = match client.open_at(position.place(), client_flags, mode) {
            Err(error) if error.errno() == libc::ELOOP && position.stops_at_link() => {
                open_through_link(&client, &position, client_flags)
            }
            opened => opened.map_err(errno),
        };
        if flags & (libc::O_CREAT | libc::O_TRUNC) != 0 {
            listed::note_change();
        }
        let (file, entry) = match opened {
            Err(Errno(libc::EISDIR)) if !creates => {
                return self.open_without_data(target, flags | libc::O_DIRECTORY);
            }
            Err(error @ Errno(libc::EINVAL | libc::ENXIO)) if !is_temporary => {
                let is_special =
                    position.lookup(&client).is_ok_and(|entry| kind_of(&entry) != libc::S_IFREG);
                return Err(if is_special { Errno(libc::EOPNOTSUPP) } else { error });
            }
            opened => opened.map_err(|error| position.or_removed(&client, error))?,
        };
        let token = token::encode(
            &self.mount.instance,
            &entry.handle,
            Some(&file.identity().map_err(errno)?.or_path(&target.path)),
        );
        let open = Some(Open::new(file, connection(self.mount)?));
        let (path, inode) = ([self.root(), &target.path].concat(), entry.attributes.inode);
        let file = BufferFile::new(self.mount, token.clone(), flags, path, inode, open);
        file.count_if_strict();
        if is_temporary {
            self.note_unlink()?;
        }
        if flags & libc::O_TRUNC != 0 {
            mapped::follow_truncate(&entry, 0)?;
        } else if let Some(mapped) = mapped::find(inode) {
            mapped.refresh()?;
        }
        Ok(Opened { kind: libc::S_IFREG, inode, token, file: Some(Box::new(file)) })
    }

    fn is_stored_in(&self, target: &Target, file: &libc::stat) -> Result<bool> {
        let client = self.client()?;
        if stat_of(self.mount, &client, &Attributes::default())?.st_dev != file.st_dev
            || !self.examine(target, Client::is_in_tree)?
        {
            return Ok(false);
        }
        let backing = self.examine(target, Client::backing_in_tree)?;
        let is_same = backing.is_some_and(|backing| backing.inode == file.st_ino);
        if is_same {
            self_copy::log_refusal(target);
        }
        Ok(is_same)
    }

    fn restore(&self, path: &[u8], inode: u64, token: &[u8], flags: c_int) -> Box<dyn File> {
        Box::new(BufferFile::new(
            self.mount.of_inherited(token::instance(token)),
            token.to_vec(),
            flags,
            [self.root(), path].concat(),
            inode,
            None,
        ))
    }

    fn list(&self, target: &Target) -> Result<Listing> {
        let handle = token::handle(&target.anchor.as_ref().ok_or(Errno(libc::EBADF))?.token)?;
        let (path, mut reader) = (target.path.clone(), DirectoryReader::default());
        let mount = self.mount;
        Ok(Box::new(move |position| {
            let mut is_first = reader.seek(position);
            while let Some(mut cursor) = reader.wanted_page() {
                let connection = connection(mount)?;
                let client = connection.client.acting_as(credentials::current());
                let page = client.read_directory(Place::Handle(&handle), &mut cursor);
                let entries = match page.map_err(errno) {
                    // The directory was removed.
                    Err(Errno(libc::ESTALE)) => return Ok(Vec::new()),
                    entries => entries?,
                };
                if !connection.tree_cache.covers(Place::Handle(&handle)) {
                    let names = entries.iter().map(|entry| entry.name.clone()).collect();
                    connection.listed.add(&path, &handle, names, std::mem::take(&mut is_first));
                }
                reader.add_page(entries, cursor).map_err(errno)?;
            }
            let convert = |(entry, next): (&bb_proto::meta::DirEntry, u64)| DirectoryEntry {
                name: entry.name.clone(),
                inode: entry.inode,
                kind: u8::try_from(entry.kind).unwrap_or(libc::DT_UNKNOWN),
                next,
            };
            Ok(reader.entries().map(convert).collect())
        }))
    }

    fn sync_directory(&self, target: &Target) -> Result<()> {
        self.examine(target, Client::sync_directory)
    }

    fn stat(&self, target: &Target) -> Result<libc::stat> {
        if self_copy::may_copy() {
            self_copy::check_lookup(self.mount, &self.client()?, target)?;
        }
        let cached =
            current(self.mount).and_then(|it| it.listed.entry(target, || self.client().ok()));
        let entry = cached.map_or_else(|| lookup(&self.client()?, target), Ok)?;
        stat_of(self.mount, &connection(self.mount)?.client, &entry.attributes)
    }

    fn statvfs(&self, target: &Target) -> Result<libc::statvfs> {
        Ok(as_statvfs(&self.examine(target, Client::statvfs_at)?))
    }

    fn access(&self, target: &Target, mode: u32) -> Result<()> {
        self.examine(target, |client, place| client.access_at(place, mode))
    }

    fn change(&self, target: &Target, changes: Changes) -> Result<()> {
        let time = |time| match time {
            NewTime::Now => SetTime::Now,
            NewTime::At(ns) => SetTime::At(ns),
        };
        let none = AttributeChanges::default();
        if let Changes::Times(..) = changes {
            self.write_back_mapping(target)?;
        }
        let client = self.client()?;
        modify(&client, &Position::resolved(&client, target)?, |client, place| {
            let changes = match changes {
                Changes::Size(size) => return client.truncate_at(place, size),
                Changes::Mode(mode) => AttributeChanges { mode: Some(mode), ..none },
                Changes::Owner(uid, gid) => {
                    AttributeChanges { uid: Some(uid), gid: Some(gid), ..none }
                }
                Changes::Times(atime, mtime) => {
                    AttributeChanges { atime: atime.map(time), mtime: mtime.map(time), ..none }
                }
            };
            client.set_attributes(place, changes).map(drop)
        })?;
        match changes {
            Changes::Size(size) if mapped::was_ever_used() => {
                mapped::follow_truncate(&lookup(&self.client()?, target)?, size)
            }
            _ => Ok(()),
        }
    }

    fn mkdir(&self, target: &Target, mode: u32) -> Result<()> {
        let client = self.creating_client()?;
        modify(&client, &Position::of(&client, target)?, |client, place| {
            client.mkdir_at(place, mode)
        })
    }

    fn mknod(&self, target: &Target, mode: u32, device: u64) -> Result<()> {
        let client = self.creating_client()?;
        let position = Position::of_new_file(&client, target)?;
        modify(&client, &position, |client, place| client.mknod(place, mode, device))
    }

    fn symlink(&self, text: &[u8], target: &Target) -> Result<()> {
        let client = self.client()?;
        let position = Position::of_new_file(&client, target)?;
        modify(&client, &position, |client, place| client.symlink(text, place))
    }

    fn readlink(&self, target: &Target) -> Result<Vec<u8>> {
        self.examine(target, Client::readlink)
    }

    fn link(&self, from: &Target, to: &Target) -> Result<()> {
        let client = self.client()?;
        let source = Position::resolved(&client, from)?;
        self.write_back_for_new_name(from, &source)?;
        let to = Position::of_new_file(&client, to)?;
        modify(&client, &source, |client, from| client.link(from, to.place()))
            .map_err(|error| to.or_removed(&client, error))
    }

    fn unlink(&self, target: &Target) -> Result<()> {
        let client = self.client()?;
        self_copy::check(self.mount, &client, target)?;
        self.note_unlink()?;
        modify(&client, &Position::of_entry(&client, target)?, Client::unlink_at)
    }

    fn rmdir(&self, target: &Target) -> Result<()> {
        let client = self.client()?;
        self_copy::check(self.mount, &client, target)?;
        modify(&client, &Position::of_entry(&client, target)?, Client::rmdir_at)
    }

    fn rename(&self, from: &Target, to: &Target, flags: u32) -> Result<()> {
        let client = self.client()?;
        for target in [from, to] {
            self_copy::check(self.mount, &client, target)?;
        }
        let old = Position::of_entry(&client, from)?;
        let new = Position::of_entry(&client, to)?;
        let is_exchange = flags & libc::RENAME_EXCHANGE != 0;
        let is_file = |entry: Entry| kind_of(&entry) != libc::S_IFDIR;
        if new.needs_directory() && !is_exchange && client.lookup(old.place()).is_ok_and(is_file) {
            return Err(Errno(libc::ENOTDIR));
        }
        self.write_back_for_new_name(from, &old)?;
        if is_exchange {
            self.write_back_for_new_name(to, &new)?;
        }
        self.note_unlink()?;
        modify(&client, &old, |client, from| client.rename_at(from, new.place(), flags))
            .map_err(|error| new.or_removed(&client, error))
    }

    fn get_xattr(&self, target: &Target, name: &[u8]) -> Result<Vec<u8>> {
        let names = current(self.mount).and_then(|it| it.listed.xattr_names(target));
        if names.is_some_and(|names| !names.split(|byte| *byte == 0).any(|other| other == name)) {
            return Err(Errno(libc::ENODATA));
        }
        self.examine(target, |client, place| client.get_xattr(place, name))
    }

    fn set_xattr(&self, target: &Target, name: &[u8], value: &[u8], flags: u32) -> Result<()> {
        let client = self.client()?;
        let position = Position::resolved(&client, target)?;
        modify(&client, &position, |client, place| client.set_xattr(place, name, value, flags))
    }

    fn list_xattr(&self, target: &Target) -> Result<Vec<u8>> {
        let names = current(self.mount).and_then(|it| it.listed.xattr_names(target));
        names.map_or_else(|| self.examine(target, Client::list_xattr), Ok)
    }

    fn remove_xattr(&self, target: &Target, name: &[u8]) -> Result<()> {
        let client = self.client()?;
        let position = Position::resolved(&client, target)?;
        modify(&client, &position, |client, place| client.remove_xattr(place, name))
    }

    fn owns_descriptor(&self, fd: c_int) -> bool {
        // A forked child has its parent's mapped files before it connects.
        (connection::is_in_use() || !mapped::is_empty()) && bb_client::private_fd::is_private(fd)
    }

    fn drop_caches(&self) {
        listed::note_change();
    }

    fn reset_after_fork(&self) {
        connection::reset_after_fork();
        mapped::reset_after_fork();
    }

    fn identify(&self, target: &Target) -> Result<FileId> {
        let fid = match &target.anchor {
            Some(anchor) if anchor.rest.is_empty() => token::handle(&anchor.token)?.fid(),
            _ => lookup(&self.client()?, target)?.handle.fid(),
        };
        Ok(fid.0)
    }

    fn note_unmap(&self, addresses: Range<usize>) {
        mapped::note_unmap(&addresses);
    }

    fn write_back_mappings(&self) -> bool {
        mapped::write_back_all()
    }

    fn written_files(&self) -> Vec<Vec<u8>> {
        let mut paths = [connection::written_files(), mapped::paths()].concat();
        paths.sort();
        paths.dedup();
        paths
    }

    fn save(&self, patience: Duration, note_progress: fn()) -> bool {
        connection::save(patience, note_progress) & mapped::write_back_all()
    }

    fn end(&self, ending: Ending) {
        connection::end(ending);
    }

    fn report_loss(&self, path: &[u8], errno: i32) {
        report_loss(path, errno);
    }
}
