//! Tries the features that Burstbay can do without, and says what the lack of each costs.

use std::os::fd::AsFd;

use rustix::fs::{
    AtFlags, Mode, RenameFlags, XattrFlags, fsetxattr, linkat, mkdirat, renameat_with,
};

use super::scratch::Scratch;
use crate::BfsError;
use crate::acl::NFS4_ACL;
use crate::posix::{Method, xattrs};

/// The kind of a file system's access control lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclKind {
    /// It shows none in extended attributes.
    None,
    /// Those of setfacl(1).
    Posix,
    /// Those of NFS 4, perhaps beside POSIX ACLs.
    Nfs4,
}

impl AclKind {
    /// The name that `bbd check` prints.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Posix => "posix",
            Self::Nfs4 => "nfs4",
        }
    }
}

/// The optional features of one mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the features are independent")]
pub struct Features {
    /// An attribute `user.*` can be set and read back.
    pub user_xattrs: bool,
    /// `RENAME_NOREPLACE` works.
    pub rename_noreplace: bool,
    /// `RENAME_EXCHANGE` works.
    pub rename_exchange: bool,
    /// A file can be linked into another directory.
    pub hard_links: bool,
    /// The kind of access control lists.
    pub acls: AclKind,
}

impl Features {
    pub(super) fn observe(scratch: &Scratch<'_>) -> Result<Self, BfsError> {
        let directory = scratch.fd();
        let file = scratch.create_file(c"first")?;
        let name = c"user.burstbay.probe";
        let user_xattrs = fsetxattr(&file, name, b"1", XattrFlags::empty()).is_ok()
            && xattrs::has(file.as_fd(), name) == Ok(true);
        drop(file);
        drop(scratch.create_file(c"second")?);
        mkdirat(directory, c"links", Mode::RWXU)?;
        let rename = |to, flags| renameat_with(directory, c"first", directory, to, flags).is_ok();
        let rename_exchange = rename(c"second", RenameFlags::EXCHANGE);
        let rename_noreplace = rename(c"third", RenameFlags::NOREPLACE);
        let hard_links =
            linkat(directory, c"second", directory, c"links/second", AtFlags::empty()).is_ok();
        let acls = if xattrs::has(directory, NFS4_ACL) == Ok(true) {
            AclKind::Nfs4
        } else if xattrs::is_supported(directory, "system.posix_acl_access") {
            AclKind::Posix
        } else {
            AclKind::None
        };
        Ok(Self { user_xattrs, rename_noreplace, rename_exchange, hard_links, acls })
    }

    /// Describes the cost of each missing feature.
    pub fn costs(self, method: Method) -> Vec<&'static str> {
        let mut costs = Vec::new();
        if !method.uses_kernel_handles() {
            costs.push(
                "files cannot be opened by handle: each open stores a hint in .burstbay, and the \
                 sync of a file that was moved directly waits for a search",
            );
        }
        if !self.user_xattrs {
            costs.push(
                "no user.* extended attributes: setting one fails with EOPNOTSUPP, also in a \
                 write-back tree (Lustre: mount option user_xattr; BeeGFS: sysXAttrsEnabled)",
            );
        }
        if !self.rename_noreplace {
            costs.push(
                "no RENAME_NOREPLACE: that flag fails with EINVAL outside write-back trees, and a \
                 tree needs further calls to publish a name",
            );
        }
        if !self.rename_exchange {
            costs.push("no RENAME_EXCHANGE: that flag fails with EINVAL outside write-back trees");
        }
        if !self.hard_links {
            costs.push(
                "no hard links between directories: a write-back tree cannot publish hard links, \
                 and an unlinked open file keeps a hidden name in its directory",
            );
        }
        match self.acls {
            AclKind::Posix => {}
            AclKind::Nfs4 => costs.push(
                "NFSv4 ACLs: a directory whose ACL says more than its mode cannot become a \
                 write-back tree, and lookups in a cached tree are slower on the mount",
            ),
            AclKind::None => costs.push(
                "no ACLs in extended attributes: setfacl fails on the mount, and a write-back tree \
                 cannot detect an ACL of another kind on its root",
            ),
        }
        costs
    }
}
