//! The changes of names on the BFS. Each starts at a directory's handle and follows no link.

use bb_bfs::anchor::{anchored, split};
use bb_proto::meta::{BfsHandle, Credentials};
use bb_proto::write_back::NAME_BYTES_MAX;
use bb_proto::{Code, Failure};
use libc::{EEXIST, ENOENT, ENOTEMPTY};

use crate::write_back::errno;
use crate::write_back::view::View;

/// The most numbers that are tried for the name of a conflict.
const CONFLICTS_MAX: u32 = 1_000;

pub fn is_gone(failure: &Failure) -> bool {
    failure.errno == ENOENT || failure.kind() == Code::StaleFile
}

/// Appends to a name, which is shortened as far as necessary.
pub fn with_suffix(name: &[u8], suffix: &str) -> Vec<u8> {
    [&name[..name.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat()
}

impl View {
    /// Removes a name. A missing one is no failure.
    pub(super) async fn remove(&self, path: &[u8], is_directory: bool) -> Result<(), Failure> {
        let bfs = &*self.trees.ctx.bfs;
        let server = &Credentials::default();
        let remove = async || match is_directory {
            true => bfs.rmdir(server, path).await,
            false => bfs.unlink(server, path).await.map(drop),
        };
        match self.despite_modes([path], || self.on_bfs(remove)).await {
            Err(failure) if is_gone(&failure) => Ok(()),
            Err(failure) if failure.errno == EEXIST => Err(errno(ENOTEMPTY)),
            result => result,
        }
    }

    /// Runs a change of names. A server without privileges first needs the right to write their
    /// directories, whose modes the pass sets again afterwards.
    async fn despite_modes<const N: usize, F: Future<Output = Result<(), Failure>>>(
        &self,
        paths: [&[u8]; N],
        call: impl Fn() -> F,
    ) -> Result<(), Failure> {
        let bfs = &*self.trees.ctx.bfs;
        let server = &Credentials::default();
        match call().await {
            Err(failure) if failure.errno == libc::EACCES && bfs.is_single_user() => {}
            result => return result,
        }
        let parents = paths.iter().filter_map(|path| Some(anchored(&split(path).ok()??.0, b"")));
        for path in parents.chain(paths.iter().map(|path| path.to_vec())) {
            let mode = self.find(&path).await?.map_or(0, |found| found.attributes.mode);
            if mode & libc::S_IFMT == libc::S_IFDIR && mode & libc::S_IRWXU != libc::S_IRWXU {
                self.on_bfs(|| bfs.chmod(server, &path, mode & 0o7777 | libc::S_IRWXU)).await?;
            }
        }
        call().await
    }

    /// Renames. Without `replaces`, this fails with `EEXIST` if the target exists.
    pub(super) async fn rename(
        &self,
        from: &[u8],
        to: &[u8],
        replaces: bool,
    ) -> Result<(), Failure> {
        if !replaces {
            match self.rename_with(from, to, libc::RENAME_NOREPLACE).await {
                // The BFS may not know the flag.
                Err(failure) if failure.errno == libc::EINVAL => {}
                result => return result,
            }
            if self.find(to).await?.is_some() {
                return Err(errno(EEXIST));
            }
        }
        self.rename_with(from, to, 0).await
    }

    async fn rename_with(&self, from: &[u8], to: &[u8], flags: u32) -> Result<(), Failure> {
        let server = &Credentials::default();
        let rename = async || self.trees.ctx.bfs.rename(server, from, to, flags).await.map(drop);
        self.despite_modes([from, to], || self.on_bfs(rename)).await
    }

    /// Moves a staged file that is no directory to a free name. If the BFS lacks `RENAME_NOREPLACE`,
    /// a link spares a file that a user creates at the same moment. Unlike a rename between
    /// directories, it also takes no lock on the whole file system.
    pub(super) async fn unstage(&self, from: &[u8], to: &[u8]) -> Result<(), Failure> {
        if !self.trees.lacks_rename_flags.get() {
            match self.rename_with(from, to, libc::RENAME_NOREPLACE).await {
                Err(failure) if failure.errno == libc::EINVAL => {
                    self.trees.lacks_rename_flags.set(true);
                }
                result => return result,
            }
        }
        let link = || self.on_bfs(|| self.trees.ctx.bfs.move_by_link(from, to));
        match self.despite_modes([from, to], link).await {
            Err(failure) if failure.errno == libc::EOPNOTSUPP => self.rename(from, to, false).await,
            result => result,
        }
    }

    /// Moves a file to a free name `NAME.conflict-N` in `directory`, and returns that name.
    pub(super) async fn set_aside(
        &self,
        from: &[u8],
        directory: &BfsHandle,
        name: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        for number in 1..=CONFLICTS_MAX {
            let new = with_suffix(name, &format!(".conflict-{number}"));
            match self.rename(from, &anchored(directory, &new), false).await {
                Err(failure) if failure.errno == EEXIST => {}
                result => return result.map(|()| new),
            }
        }
        Err(Failure::errno(EEXIST, "the name has too many conflicts on the backing file system"))
    }
}
