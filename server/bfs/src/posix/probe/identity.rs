//! Observes how a file system identifies files, and chooses a method of file identity.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::os::fd::AsFd;

use rustix::fs::{AtFlags, Mode, linkat, mkdirat, renameat, unlinkat};

use super::Refusal;
use super::scratch::Scratch;
use crate::BfsError;
use crate::posix::identity::method::{Method, assign_tag, read_tag};
use crate::posix::identity::search;
use crate::posix::mount::Mount;
use crate::posix::single_user::is_single_user;
use crate::posix::{lustre, sys};

/// How often one name is deleted and created again.
const RECREATIONS: usize = 16;

/// Inode numbers count as random if any two differ by at least this much. For 16 random 64-bit
/// numbers, that fails with a probability of 2^-24. Allocators that pack numbers never meet it.
const RANDOM_DISTANCE_MIN: u64 = 1 << 32;

/// Everything that could identify a file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sample {
    inode: u64,
    birth_ns: Option<i64>,
    /// The kernel's handle and its type, if the handle is usable.
    handle: Option<(i32, Vec<u8>)>,
}

/// The behaviour of a file system.
#[derive(Clone, Debug)]
pub(super) struct Observations {
    /// The file system has handles, but this process may not open them.
    pub lacks_privilege: bool,
    /// False if handles can only be compared.
    opens_handles: bool,
    /// One file before and after a move to another directory.
    moved: [Sample; 2],
    /// The inode numbers of that file in a listing and under a second name.
    other_inodes: Vec<u64>,
    /// Successive files with one name.
    recreated: Vec<Sample>,
    /// A tag can be set, and survives the move.
    keeps_tags: bool,
}

pub(super) fn observe(scratch: &Scratch<'_>, mount: &Mount) -> Result<Observations, BfsError> {
    let directory = scratch.fd();
    let (mut lacks_privilege, opens_handles) = (false, !is_single_user());
    let mut sample = |name: &CStr| -> Result<Sample, BfsError> {
        let fd = scratch.open(name, libc::O_PATH)?;
        let status = sys::status(fd.as_fd(), c"")?;
        let handle = sys::handle_of(fd.as_fd(), c"").and_then(|(kind, handle)| {
            if opens_handles {
                sys::open_handle(directory, kind, &handle, libc::O_PATH)?;
            }
            Ok((kind, handle))
        });
        let handle = match handle {
            _ if mount.is_fuse() => None,
            Ok(handle) => Some(handle),
            Err(BfsError::Errno(libc::EPERM)) => {
                lacks_privilege = opens_handles;
                None
            }
            Err(BfsError::Errno(
                libc::EOPNOTSUPP | libc::ENOSYS | libc::EOVERFLOW | libc::ESTALE,
            )) => None,
            Err(error) => return Err(error),
        };
        Ok(Sample { inode: status.attributes.inode, birth_ns: status.birth_ns, handle })
    };

    let tag = assign_tag(scratch.create_file(c"file")?.as_fd()).ok().flatten();
    let before = sample(c"file")?;
    mkdirat(directory, c"other", Mode::RWXU)?;
    renameat(directory, c"file", directory, c"other/file")?;
    let after = sample(c"other/file")?;
    let kept_tag = read_tag(scratch.open(c"other/file", libc::O_PATH)?.as_fd());

    let mut other_inodes = Vec::new();
    let other = scratch.open(c"other", libc::O_RDONLY | libc::O_DIRECTORY)?;
    search::list(&other, |_, inode, _| other_inodes.push(inode))?;
    if linkat(&other, c"file", &other, c"link", AtFlags::empty()).is_ok() {
        other_inodes.push(sample(c"other/link")?.inode);
    }

    let mut recreated = Vec::new();
    for _ in 0..RECREATIONS {
        drop(scratch.create_file(c"file")?);
        recreated.push(sample(c"file")?);
        unlinkat(directory, c"file", AtFlags::empty())?;
    }
    Ok(Observations {
        lacks_privilege,
        opens_handles,
        moved: [before, after],
        other_inodes,
        recreated,
        keeps_tags: tag.is_some() && kept_tag == Ok(tag),
    })
}

impl Observations {
    /// Returns the cheapest method that is stable and tells a new file from a deleted one.
    pub fn choose(&self) -> Result<Method, Refusal> {
        let [before, after] = &self.moved;
        let has_birth = before.birth_ns.is_some() && before.birth_ns == after.birth_ns;
        let has_handle = before.handle.is_some() && before.handle == after.handle;
        let has_generation = has_handle
            && self.are_distinct(|sample| sample.handle.clone())
            && self.recreated.iter().any(Sample::handle_exceeds_inode);
        if has_handle && self.opens_handles {
            if has_generation {
                return Ok(Method::KernelHandle);
            }
            if has_birth && self.are_distinct(|sample| (sample.handle.clone(), sample.birth_ns)) {
                return Ok(Method::KernelHandleAndBirth);
            }
        }
        if after.inode != before.inode || self.other_inodes.iter().any(|n| *n != before.inode) {
            return Err(Refusal::UnstableInodes);
        }
        if has_generation {
            Ok(Method::InodeAndHandle)
        } else if self.has_random_inodes() {
            Ok(Method::UniqueInode)
        } else if has_birth && self.are_distinct(|sample| (sample.inode, sample.birth_ns)) {
            Ok(Method::InodeAndBirth)
        } else if self.keeps_tags {
            Ok(Method::InodeAndTag)
        } else {
            Err(Refusal::ReusedInodes)
        }
    }

    fn are_distinct<K: Ord>(&self, key: impl Fn(&Sample) -> K) -> bool {
        self.recreated.iter().map(key).collect::<BTreeSet<_>>().len() == self.recreated.len()
    }

    /// Numbers that merely were not reused during the probe prove nothing: a counter may restart
    /// at the next mount, and an allocator may delay reuse.
    fn has_random_inodes(&self) -> bool {
        let mut inodes: Vec<u64> = self.recreated.iter().map(|sample| sample.inode).collect();
        inodes.sort_unstable();
        inodes.windows(2).all(|pair| pair[1] - pair[0] >= RANDOM_DISTANCE_MIN)
    }
}

impl Sample {
    /// True if the handle contains more than the inode number, in any byte order. A handle that is
    /// only that number would be reused with it, even if the probe saw no reuse. Lustre derives
    /// the inode number from the bytes of a FID, which it never reuses.
    fn handle_exceeds_inode(&self) -> bool {
        let used = |bytes: &[u8]| bytes.iter().filter(|byte| **byte != 0).count();
        let inode = self.inode.to_le_bytes();
        self.handle.as_ref().is_some_and(|(kind, handle)| {
            *kind == lustre::HANDLE_TYPE || used(handle) > used(&inode)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Models a file system. `file` describes its nth file when it is in the directory `parent`.
    fn observed(keeps_tags: bool, file: impl Fn(u64, u64) -> Sample) -> Observations {
        Observations {
            lacks_privilege: false,
            opens_handles: true,
            moved: [file(1, 1), file(1, 2)],
            other_inodes: vec![file(1, 2).inode],
            recreated: (2..18).map(|n| file(n, 1)).collect(),
            keeps_tags,
        }
    }

    fn sample(inode: u64, birth_ns: Option<u64>, handle: &[u64]) -> Sample {
        let bytes: Vec<u8> = handle.iter().flat_map(|word| word.to_le_bytes()).collect();
        let handle = (!bytes.is_empty()).then_some((0x77, bytes));
        Sample { inode, birth_ns: birth_ns.map(u64::cast_signed), handle }
    }

    fn hash(n: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes())
    }

    #[test]
    fn stable_handles_of_any_type_are_used() {
        let nfs = observed(false, |n, _| sample(12, None, &[12, hash(n)]));
        assert_eq!(nfs.choose(), Ok(Method::KernelHandle));
        let unprivileged = Observations { opens_handles: false, ..nfs };
        assert_eq!(unprivileged.choose(), Ok(Method::InodeAndHandle));
        let no_generation = observed(false, |n, _| sample(n, Some(n), &[n, 0]));
        assert_eq!(no_generation.choose(), Ok(Method::KernelHandleAndBirth));
        let constant_generation = observed(false, |n, _| sample(12, Some(n), &[12, 1]));
        assert_eq!(constant_generation.choose(), Ok(Method::KernelHandleAndBirth));
    }

    #[test]
    fn lustre_needs_neither_a_birth_time_nor_a_tag() {
        const SEQUENCE: u64 = 0x2_0000_0401;
        for birth_ns in [Some(1), None] {
            let lustre = observed(true, |n, _| {
                let mut file = sample((SEQUENCE << 24) + n, birth_ns, &[SEQUENCE, n, 0, 0]);
                file.handle.as_mut().unwrap().0 = 0x97;
                file
            });
            assert_eq!(lustre.choose(), Ok(Method::KernelHandle));
            let unprivileged = Observations { opens_handles: false, ..lustre };
            assert_eq!(unprivileged.choose(), Ok(Method::InodeAndHandle));
        }
    }

    #[test]
    fn handles_that_contain_the_parent_are_not_used() {
        let beegfs = observed(false, |n, parent| sample(hash(n), None, &[parent, n]));
        assert_eq!(beegfs.choose(), Ok(Method::UniqueInode));
        let subtree_check = observed(false, |n, parent| sample(12, None, &[12, n, parent]));
        assert_eq!(subtree_check.choose(), Err(Refusal::ReusedInodes));
    }

    #[test]
    fn inode_numbers_that_can_be_reused_need_a_birth_time_or_a_tag() {
        let fine_birth = |n, _| sample(12, Some(n), &[]);
        assert_eq!(observed(true, fine_birth).choose(), Ok(Method::InodeAndBirth));
        let coarse_birth = |n: u64, _| sample(12, Some(n / 4), &[]);
        assert_eq!(observed(true, coarse_birth).choose(), Ok(Method::InodeAndTag));
        assert_eq!(observed(false, coarse_birth).choose(), Err(Refusal::ReusedInodes));
        let counter = |n: u64, _| sample((1 << 40) + n, None, &[]);
        assert_eq!(observed(false, counter).choose(), Err(Refusal::ReusedInodes));
    }

    #[test]
    fn inode_numbers_that_depend_on_the_name_are_refused() {
        let path_hash = observed(true, |n, parent| sample(hash(n + 100 * parent), None, &[]));
        assert_eq!(path_hash.choose(), Err(Refusal::UnstableInodes));
        let mut node_ids = observed(true, |n, _| sample(n, None, &[]));
        node_ids.other_inodes.push(0xffff_ffff);
        assert_eq!(node_ids.choose(), Err(Refusal::UnstableInodes));
    }
}
