//! Lists the files that have data in the buffer.

use std::time::Duration;

use bb_proto::buffered::{BufferedList, BufferedListReply};
use bb_proto::{Kind, PartitionId, meta};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::Result;
use crate::namespace::validate_path;

/// Maximum number of partitions that are listed concurrently. Each occupies a BFS thread.
const PARTITIONS_IN_FLIGHT: usize = 16;
/// Extra time for a reply. The server examines a page of files on the backing file system, and may
/// wait a minute for a region.
const SERVER_WAIT: Duration = Duration::from_secs(90);

impl Client {
    /// Lists the files under `directory` that have data in the buffer, and that the caller may find
    /// and read. The paths are relative to `directory` and in no particular order. The cost depends
    /// on the number of files in the buffer, and not on the size of the tree.
    ///
    /// Returns `None` if the servers do not know all names of a buffered file. That is the case for
    /// hard links, and for names that have left a server's cache. The caller must then walk the tree.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    pub async fn buffered_files(&self, directory: &[u8]) -> Result<Option<Vec<Vec<u8>>>> {
        let directory = validate_path(directory)?;
        let partitions = stream::iter(0..self.map().partition_count()).map(PartitionId);
        let listings = partitions.map(|partition| self.list_partition(partition, &directory));
        let (mut listings, mut all) = (listings.buffer_unordered(PARTITIONS_IN_FLIGHT), Vec::new());
        while let Some(listing) = listings.try_next().await? {
            let Some(paths) = listing else { return Ok(None) };
            all.extend(paths);
        }
        Ok(Some(all))
    }

    async fn list_partition(
        &self,
        partition: PartitionId,
        directory: &[u8],
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let credentials = self.inner.session.identity.credentials(&self.credentials);
        let directory = directory.to_vec();
        let (mut list, mut paths) = (BufferedList { credentials, directory, after: None }, vec![]);
        loop {
            let request = Request::new(Kind::BufferedList, meta::encode(&list));
            let request = Request { server_wait: SERVER_WAIT, ..request };
            let page: BufferedListReply =
                meta::decode(&self.inner.rpc.call(partition, &request).await?.body)?;
            if page.is_incomplete {
                return Ok(None);
            }
            paths.extend(page.paths);
            list.after = page.next;
            if list.after.is_none() {
                return Ok(Some(paths));
            }
        }
    }
}
