//! The buffer's namespace as the source of a walk.

use bb_proto::meta::{Attributes, DirEntry};
use futures_util::stream::{self, StreamExt};

use super::source::{Node, Page, Source};
use crate::{Client, DirectoryCursor, Error, Place};

/// The number of concurrent requests for the attributes that a page lacks.
const STATS_IN_FLIGHT: usize = 64;

/// A path that a walk has to skip.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The path.
    pub path: Vec<u8>,
    /// True if a listing failed, and false if a stat did.
    pub is_listing: bool,
    /// The cause.
    pub error: Error,
}

/// Reads directories through a client.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct BufferTree<'a> {
    client: &'a Client,
    with_attributes: bool,
    is_wanted: &'a dyn Fn(&[u8]) -> bool,
}

impl<'a> BufferTree<'a> {
    /// With `with_attributes`, every node has attributes. They arrive with the listing.
    pub fn new(client: &'a Client, with_attributes: bool) -> Self {
        Self { client, with_attributes, is_wanted: &|_| true }
    }

    /// Omits the entries whose path `is_wanted` rejects, and the trees below them.
    #[must_use]
    pub fn only(self, is_wanted: &'a dyn Fn(&[u8]) -> bool) -> Self {
        Self { is_wanted, ..self }
    }

    /// The server may omit the attributes of some entries.
    async fn entries(
        &self,
        directory: Place<'_>,
        cursor: &mut DirectoryCursor,
    ) -> Result<Vec<(DirEntry, Option<Attributes>)>, Error> {
        if self.with_attributes {
            let page = self.client.read_directory_plus(directory, cursor).await?.into_iter();
            return Ok(page
                .map(|(entry, found)| (entry, found.map(|found| found.attributes)))
                .collect());
        }
        let page = self.client.read_directory(directory, cursor).await?;
        Ok(page.into_iter().map(|entry| (entry, None)).collect())
    }
}

fn examined(path: Vec<u8>, found: Result<Attributes, Error>) -> Result<Node<Attributes>, Failure> {
    match found {
        Ok(of) => Ok(Node::new(path, of.mode, of.inode, Some(of))),
        Err(error) => Err(Failure { path, is_listing: false, error }),
    }
}

impl Source for BufferTree<'_> {
    type Attributes = Attributes;
    type Error = Failure;
    type Cursor = (Vec<u8>, DirectoryCursor);

    const DIRECTORIES_IN_FLIGHT: usize = 32;

    async fn root(&self, path: &[u8]) -> Result<Node<Attributes>, Failure> {
        // Only a lookup counts the buffer's data in the blocks, which a copy uses to detect holes.
        if self.with_attributes {
            let found = self.client.lookup(Place::Path(path)).await;
            return examined(path.to_vec(), found.map(|entry| entry.attributes));
        }
        examined(path.to_vec(), self.client.stat(path).await)
    }

    fn open(&self, directory: &Node<Attributes>, _: Option<&Self::Cursor>) -> Self::Cursor {
        (directory.path.clone(), DirectoryCursor::default())
    }

    async fn read(
        &self,
        (path, cursor): &mut Self::Cursor,
    ) -> Option<Result<Page<Attributes, Failure>, Failure>> {
        if cursor.is_done() {
            return None;
        }
        let entries = match self.entries(Place::Path(path), cursor).await {
            Ok(entries) => entries,
            Err(error) => {
                return Some(Err(Failure { path: path.clone(), is_listing: true, error }));
            }
        };
        let parent = path.strip_suffix(b"/").unwrap_or(path);
        let wanted = entries
            .into_iter()
            .filter(|(entry, _)| entry.name != b"." && entry.name != b"..")
            .map(|(entry, attributes)| ([parent, b"/", &entry.name].concat(), entry, attributes))
            .filter(|(path, ..)| (self.is_wanted)(path));
        let nodes = stream::iter(wanted).map(async |(path, entry, attributes)| {
            let found = match attributes {
                Some(attributes) => Ok(attributes),
                None if !self.with_attributes && entry.kind != u32::from(libc::DT_UNKNOWN) => {
                    return Ok(Node::new(path, entry.kind << 12, entry.inode, None));
                }
                None => Box::pin(self.client.lstat(&path)).await,
            };
            examined(path, found)
        });
        Some(Ok(nodes.buffered(STATS_IN_FLIGHT).collect().await))
    }
}
