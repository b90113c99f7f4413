//! The layer `proxy`: a file system that consists of the selected files of several directories, and
//! of the buffer. Its root is that of the kernel, so its paths are absolute.

use std::ffi::CStr;
use std::ops::Range;
use std::time::Duration;

use bb_icf::{Proxy, Run, Section};
use bb_intercept::{
    Anchor, Changes, Ending, Errno, File, FileId, FileSystem, Listing, Opened, Result, Target,
    below,
};
use libc::c_int;

use crate::buffer::Buffer;
use crate::mount::{BUFFER, Mount};

struct Route {
    proxy: &'static Proxy,
    /// Its directory, and the path that the directory's symbolic links lead to on this host.
    roots: Vec<Vec<u8>>,
    buffer: Buffer,
}

pub struct Routed {
    section: &'static Section,
    routes: Vec<Route>,
    /// Also serves the calls that concern the whole process.
    buffer: Buffer,
    serves_buffer: bool,
}

impl Routed {
    /// `None` if the section has no proxy.
    pub fn new(run: &Run, section: &'static Section, serves_buffer: bool) -> Option<Self> {
        let mut routes = Vec::<Route>::new();
        for proxy in section.rules.iter().filter_map(|rule| rule.proxy.as_ref()) {
            if routes.iter().all(|route| route.proxy.instance() != proxy.instance()) {
                let instance = run.instances.join(proxy.instance());
                let mount = Mount::proxy(&instance.to_string_lossy(), &proxy.directory);
                let roots =
                    [mount.root.clone()].into_iter().chain(run.resolved(&mount.root)).collect();
                routes.push(Route {
                    proxy,
                    roots,
                    buffer: Buffer::new(Box::leak(Box::new(mount))),
                });
            }
        }
        (!routes.is_empty()).then(|| Self {
            section,
            routes,
            buffer: Buffer::new(&BUFFER),
            serves_buffer,
        })
    }

    fn find<'a>(&self, path: &'a [u8]) -> Option<(&Buffer, &'a [u8])> {
        let of_proxy = || {
            let proxy =
                self.section.rule(path.strip_suffix(b"/").unwrap_or(path))?.proxy.as_ref()?;
            let is_same = |it: &&Route| {
                (&it.proxy.host, &it.proxy.directory) == (&proxy.host, &proxy.directory)
            };
            let route = self.routes.iter().find(is_same)?;
            Some((&route.buffer, route.roots.iter().find_map(|root| below(path, root))?))
        };
        let of_buffer = self.buffer.claim(path).filter(|_| self.serves_buffer);
        of_buffer.map(|rest| (&self.buffer, rest)).or_else(of_proxy)
    }

    fn route(&self, target: &Target) -> Result<(&Buffer, Target)> {
        let (buffer, rest) = self.find(&target.path).ok_or(Errno(libc::EXDEV))?;
        let path = if rest.is_empty() { b"/" } else { rest };
        // A relative path can lead from one cluster into another.
        let is_own =
            |anchor: &Anchor| anchor.rest.is_empty() || buffer.has_issued(&anchor.token, path);
        let anchor = target.anchor.clone().filter(is_own);
        Ok((buffer, Target { path: path.to_vec(), follow: target.follow, anchor }))
    }

    fn route_both(&self, from: &Target, to: &Target) -> Result<(&Buffer, Target, Target)> {
        let ((buffer, from), (other, to)) = (self.route(from)?, self.route(to)?);
        if std::ptr::eq(buffer, other) { Ok((buffer, from, to)) } else { Err(Errno(libc::EXDEV)) }
    }
}

/// Defines methods that pass the call to the cluster of their target.
macro_rules! routed {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, target: &Target, $($argument: $type),*) -> Result<$result> {
            let (buffer, target) = self.route(target)?;
            buffer.$name(&target, $($argument),*)
        }
    )*};
}

/// Defines methods that concern all clusters of the process.
macro_rules! shared {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> $result {
            self.buffer.$name($($argument),*)
        }
    )*};
}

impl FileSystem for Routed {
    fn root(&self) -> &[u8] {
        b""
    }

    fn claim<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        self.find(path).map(|_| path)
    }

    fn leads_to_root(&self, path: &[u8]) -> bool {
        let mut roots = self.routes.iter().flat_map(|route| &route.roots);
        self.serves_buffer && self.buffer.leads_to_root(path)
            || roots.any(|it| below(it, path).is_some())
    }

    fn hides_files(&self) -> bool {
        true
    }

    /// The kernel's files in a proxy's directory lack its unsynced data.
    fn is_mounted(&self) -> bool {
        false
    }

    fn is_alias(&self, path: &[u8]) -> bool {
        self.serves_buffer && self.buffer.is_alias(path)
    }

    fn expand_alias(&self, path: &CStr) -> Result<Vec<u8>> {
        Ok([self.buffer.root(), b"/", &self.buffer.expand_alias(path)?].concat())
    }

    fn current_path(&self, target: &Target) -> Result<Vec<u8>> {
        let (_, rest) = self.find(&target.path).ok_or(Errno(libc::EXDEV))?;
        let root = &target.path[..target.path.len() - rest.len()];
        let (buffer, routed) = self.route(target)?;
        Ok([root, &buffer.current_path(&routed)?].concat())
    }

    fn token_on_mount(&self, kernel_path: &CStr, path: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.buffer.claim(path).filter(|_| self.serves_buffer) {
            Some(rest) => self.buffer.token_on_mount(kernel_path, rest),
            None => Ok(None),
        }
    }

    fn has_issued(&self, token: &[u8], path: &[u8]) -> bool {
        self.find(path).is_some_and(|(buffer, rest)| buffer.has_issued(token, rest))
    }

    fn restore(&self, path: &[u8], inode: u64, token: &[u8], flags: c_int) -> Box<dyn File> {
        // A program of another section may have inherited the file.
        let by_root =
            || self.routes.iter().find_map(|it| Some((&it.buffer, below(path, &it.roots[0])?)));
        let (buffer, rest) = self.find(path).or_else(by_root).unwrap_or((&self.buffer, path));
        buffer.restore(rest, inode, token, flags)
    }

    fn symlink(&self, text: &[u8], target: &Target) -> Result<()> {
        self.route(target).and_then(|(buffer, target)| buffer.symlink(text, &target))
    }

    fn link(&self, from: &Target, to: &Target) -> Result<()> {
        self.route_both(from, to).and_then(|(buffer, from, to)| buffer.link(&from, &to))
    }

    fn rename(&self, from: &Target, to: &Target, flags: u32) -> Result<()> {
        self.route_both(from, to).and_then(|(buffer, from, to)| buffer.rename(&from, &to, flags))
    }

    routed! {
        fn is_stored_in(file: &libc::stat) -> bool;
        fn open(flags: c_int, mode: u32) -> Opened;
        fn list() -> Listing;
        fn sync_directory() -> ();
        fn stat() -> libc::stat;
        fn statvfs() -> libc::statvfs;
        fn access(mode: u32) -> ();
        fn change(changes: Changes) -> ();
        fn mkdir(mode: u32) -> ();
        fn mknod(mode: u32, device: u64) -> ();
        fn readlink() -> Vec<u8>;
        fn unlink() -> ();
        fn rmdir() -> ();
        fn get_xattr(name: &[u8]) -> Vec<u8>;
        fn set_xattr(name: &[u8], value: &[u8], flags: u32) -> ();
        fn list_xattr() -> Vec<u8>;
        fn remove_xattr(name: &[u8]) -> ();
        fn identify() -> FileId;
    }

    shared! {
        fn owns_descriptor(fd: c_int) -> bool;
        fn drop_caches() -> ();
        fn reset_after_fork() -> ();
        fn note_unmap(addresses: Range<usize>) -> ();
        fn write_back_mappings() -> bool;
        fn written_files() -> Vec<Vec<u8>>;
        fn save(patience: Duration, note_progress: fn()) -> bool;
        fn end(ending: Ending) -> ();
        fn report_loss(path: &[u8], errno: i32) -> ();
    }
}
