//! Messages that list the files with data in the buffer.

use prost::Message;

use crate::meta::{Credentials, PFid};

/// Examines a page of a partition's files, and lists those under a directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BufferedList {
    /// The caller.
    #[prost(message, required, tag = "1")]
    pub credentials: Credentials,
    /// The directory's absolute path within the backing file system.
    #[prost(bytes = "vec", tag = "2")]
    pub directory: Vec<u8>,
    /// The page starts after this file.
    #[prost(message, optional, tag = "3")]
    pub after: Option<PFid>,
}

/// The reply to [`BufferedList`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BufferedListReply {
    /// Paths relative to the directory. The caller may read each file, and may list each directory
    /// on the way to it.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub paths: Vec<Vec<u8>>,
    /// The `after` of the next page, unless this page is the last.
    #[prost(message, optional, tag = "2")]
    pub next: Option<PFid>,
    /// True if the server does not know all names of a file in this page. The file may be under the
    /// directory.
    #[prost(bool, tag = "3")]
    pub is_incomplete: bool,
}
