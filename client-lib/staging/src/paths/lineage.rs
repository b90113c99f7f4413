//! The directories on a path without links. They show whether one tree contains another.

use std::fs::Metadata;
use std::io;
use std::path::Path;

use futures_util::future::join_all;

use super::canonical::Canonicalizer;
use super::{Effect, Resolver};
use crate::error::Error;
use crate::session::Session;
use crate::store::location::ancestors;

/// The inode numbers of a file in the buffer and of its ancestors.
pub async fn in_buffer(session: &Session, path: &[u8]) -> Result<Vec<u64>, Error> {
    let resolver = Resolver::new(session, Effect::Harmless);
    let target = Canonicalizer::new(session, &resolver).resolve(path, true).await?;
    let found = join_all(ancestors(&target.path).map(|at| session.client.stat(at))).await;
    found.into_iter().map(|of| Ok(of?.inode)).collect()
}

/// A local file and its ancestors, the root last.
pub fn local(path: &Path) -> io::Result<Vec<Metadata>> {
    path.canonicalize()?.ancestors().map(Path::metadata).collect()
}
