//! How an operation names a file: by path, by handle, or by a directory's handle and a name.

use std::sync::Arc;

use bb_proto::Fid;
use bb_proto::meta::{self, Attributes, FoundEntry, NamespaceOp, OpAt, SignedHandle};

use super::validate_path;
use crate::error::{Error, Result};

/// The longest name that is sent to a server. The backing file system has its own limit.
const NAME_BYTES_MAX: usize = 4095;
/// Starts the result of [`Handle::to_name`]. Servers reserve such names, so no file has one.
const HANDLE_NAME_PREFIX: &str = ".burstbay-hidden.handle.";

/// Names a file of any type, whatever its path. It works in any client of the same user, and fails
/// with `ESTALE` once the file is deleted. Like an open directory, it is not subject to the
/// permissions of the file's ancestors. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle(Arc<SignedHandle>);

impl Handle {
    /// The extended attribute of a directory on a mount that holds its [encoded](Self::to_bytes)
    /// handle. The kernel checks no permission in this namespace.
    #[doc(hidden)]
    pub const XATTR: &str = "system.burstbay.handle";

    /// The file's id.
    pub fn fid(&self) -> Fid {
        self.0.fid.into()
    }

    /// The id of the write-back tree that the file is in. A root is in none.
    pub(crate) fn tree(&self) -> Option<u64> {
        bb_proto::write_back::synthetic(&self.0.bfs_handle).map(|(tree, _)| tree)
    }

    /// A copy through which [`Client::link`](crate::Client::link) can name a temporary file.
    pub(crate) fn linkable(&self) -> Self {
        Self(Arc::new(SignedHandle { is_linkable: true, ..(*self.0).clone() }))
    }

    /// Encodes the handle, to pass it to another process.
    pub fn to_bytes(&self) -> Vec<u8> {
        meta::encode(&*self.0)
    }

    /// Decodes the result of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        meta::decode(bytes).ok().map(|handle| Self(Arc::new(handle)))
    }

    /// The name under which the root directory of a mount has this regular file, even after a rename
    /// or unlink.
    pub fn to_name(&self) -> Vec<u8> {
        // The location is only a hint, and can be too long for a name.
        let bytes = meta::encode(&SignedHandle { location: Vec::new(), ..(*self.0).clone() });
        let digits = bytes.iter().flat_map(|byte| format!("{byte:02x}").into_bytes());
        HANDLE_NAME_PREFIX.bytes().chain(digits).collect()
    }

    /// Decodes the result of [`Self::to_name`].
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        let digits = name.strip_prefix(HANDLE_NAME_PREFIX.as_bytes())?;
        Self::from_bytes(&digits.chunks(2).map(byte).collect::<Option<Vec<_>>>()?)
    }
}

/// A file that was looked up or created.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Entry {
    /// The attributes. Size, times and blocks include the data in the buffer and in this client.
    pub attributes: Attributes,
    /// The handle.
    pub handle: Handle,
    /// The names of the extended attributes, each followed by a NUL, if they are known. See
    /// [`Client::with_xattr_names`](crate::Client::with_xattr_names).
    pub xattr_names: Option<Vec<u8>>,
}

impl Entry {
    pub(crate) fn new(found: FoundEntry) -> Self {
        let FoundEntry { attributes, handle, xattr_names, .. } = found;
        Self { attributes, handle: Handle(Arc::new(handle)), xattr_names }
    }

    /// The entry in the reply to a request that has asked for one.
    pub(crate) fn required(found: Option<Box<FoundEntry>>) -> Result<Self> {
        found.map(|found| Self::new(*found)).ok_or_else(|| super::missing("entry"))
    }
}

/// The file that an operation concerns. Paths are absolute within the backing file system, and have
/// no ".." component.
#[derive(Clone, Copy, Debug)]
pub enum Place<'a> {
    /// A path. A symbolic link at its end is followed, unless the operation creates, removes or
    /// renames that name.
    Path(&'a [u8]),
    /// A path whose last component is never followed.
    NoFollow(&'a [u8]),
    /// One name in a directory. A symbolic link is not followed.
    Name(&'a Handle, &'a [u8]),
    /// The file itself.
    Handle(&'a Handle),
}

impl Place<'_> {
    /// The path in a request.
    pub(crate) fn path(&self) -> Result<Vec<u8>> {
        let (errno, detail) = match *self {
            Self::Path(path) | Self::NoFollow(path) => return validate_path(path),
            Self::Handle(_) => return Ok(Vec::new()),
            Self::Name(_, b"") => (libc::ENOENT, "empty name"),
            Self::Name(_, name) if name.len() > NAME_BYTES_MAX => (libc::ENAMETOOLONG, ""),
            Self::Name(_, name) => return Ok(name.to_vec()),
        };
        Err(Error::errno_of(errno, detail))
    }

    pub(crate) const fn no_follow(&self) -> bool {
        !matches!(self, Self::Path(_))
    }

    /// The handle at which the path starts, and the unchecked path.
    pub(crate) fn parts(&self) -> (Option<&SignedHandle>, &[u8]) {
        match *self {
            Self::Path(path) | Self::NoFollow(path) => (None, path),
            Self::Name(base, name) => (Some(&base.0), name),
            Self::Handle(base) => (Some(&base.0), b""),
        }
    }

    fn base(&self) -> Option<SignedHandle> {
        self.parts().0.cloned()
    }

    /// Makes the path in `op` start here, and the target of a rename or link start at `to`.
    pub(crate) fn wrap(&self, to: Option<Place<'_>>, op: NamespaceOp) -> NamespaceOp {
        match (self.base(), to.and_then(|to| to.base())) {
            (None, None) => op,
            (base, to_base) => NamespaceOp::At(Box::new(OpAt { base, to_base, op: Some(op) })),
        }
    }
}
