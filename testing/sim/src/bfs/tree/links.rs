//! Links, special files and extended attributes.

use bb_proto::meta::{BfsHandle, Credentials};
use bb_server::bfs::{BfsError, FoundFile, NewEntry, Times, XattrCall};

use super::{FsResult, Kind, READ, ROOT, SEARCH, Tree, WRITE, err};

impl Tree {
    pub(in crate::bfs) fn make(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        entry: NewEntry,
    ) -> FsResult<FoundFile> {
        let resolved = self.walk_to_change(caller, path, libc::EEXIST)?;
        if resolved.inode.is_some() {
            return err(libc::EEXIST);
        }
        let inode = match entry {
            NewEntry::Symlink { target } => {
                self.create_inode(caller, &resolved, libc::S_IFLNK | 0o777, Kind::Link(target))?
            }
            NewEntry::Special { mode, .. } => {
                let kind = match mode & libc::S_IFMT {
                    libc::S_IFREG => {
                        Kind::File { data: Vec::new(), durable: None, name_durable: false }
                    }
                    libc::S_IFIFO | libc::S_IFSOCK => Kind::Special,
                    _ => return err(libc::EPERM),
                };
                self.create_inode(caller, &resolved, mode & !caller.umask, kind)?
            }
            NewEntry::HardLink { file } => {
                let inode = self.inode_of(&file)?;
                self.check_access(caller, resolved.dir, WRITE | SEARCH)?;
                if matches!(self.inode(inode).kind, Kind::Dir(_)) {
                    return err(libc::EPERM);
                }
                self.set_entry(resolved.dir, &resolved.name, Some(inode));
                self.set_links(inode, self.inode(inode).links + 1);
                inode
            }
        };
        Ok(self.found(inode, true))
    }

    pub(in crate::bfs) fn readlink(&self, caller: &Credentials, path: &[u8]) -> FsResult<Vec<u8>> {
        match &self.inode(self.existing(caller, path, false)?).kind {
            Kind::Link(target) => Ok(target.clone()),
            _ => err(libc::EINVAL),
        }
    }

    pub(in crate::bfs) fn xattr(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        follow: bool,
        call: XattrCall,
    ) -> FsResult<Vec<u8>> {
        const MISSING: BfsError = BfsError::Errno(libc::ENODATA);
        let inode = self.existing(caller, path, follow)?;
        let wanted = match call {
            XattrCall::List => 0,
            XattrCall::Get { .. } => READ,
            XattrCall::Set { .. } | XattrCall::Remove { .. } => WRITE,
        };
        self.check_access(caller, inode, wanted)?;
        let xattrs = &mut self.inode_mut(inode).xattrs;
        match call {
            XattrCall::Get { name } => return xattrs.get(&name).cloned().ok_or(MISSING),
            XattrCall::List => {
                return Ok(xattrs.keys().flat_map(|name| [name, &b"\0"[..]].concat()).collect());
            }
            XattrCall::Set { name, value, flags } => match (flags.cast_signed(), xattrs.get(&name))
            {
                (libc::XATTR_CREATE, Some(_)) => return err(libc::EEXIST),
                (libc::XATTR_REPLACE, None) => return Err(MISSING),
                _ => drop(xattrs.insert(name, value)),
            },
            XattrCall::Remove { name } => drop(xattrs.remove(&name).ok_or(MISSING)?),
        }
        self.touch(inode);
        Ok(Vec::new())
    }

    pub(in crate::bfs) fn set_times_to_now(
        &mut self,
        caller: &Credentials,
        path: &[u8],
    ) -> FsResult<()> {
        let inode = self.existing(caller, path, true)?;
        if caller.uid != self.inode(inode).uid {
            self.check_access(caller, inode, WRITE)?;
        }
        self.apply_times(inode, Times { atime_ns: Some(self.now_ns), mtime_ns: Some(self.now_ns) });
        Ok(())
    }

    /// One of the paths of a file.
    pub(in crate::bfs) fn path_of(&self, file: &BfsHandle) -> FsResult<Option<Vec<u8>>> {
        let (wanted, mut left) = (self.inode_of(file)?, vec![(Vec::new(), ROOT)]);
        while let Some((path, inode)) = left.pop() {
            if inode == wanted {
                return Ok(Some(path));
            }
            let entries = self.entries(inode).into_iter().flatten();
            left.extend(entries.map(|(name, child)| ([&path, &b"/"[..], name].concat(), *child)));
        }
        Ok(None)
    }
}
