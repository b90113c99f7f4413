//! Files that are written once and stay dirty. The random workload keeps overwriting and syncing
//! its data, so few of its groups live through several rebuilds.

use bb_client::{Client, Error, File};
use bb_proto::Fid;

use crate::world::World;

/// A file whose only written range has known contents.
pub struct FixedFile {
    /// The path.
    pub path: String,
    /// The file's id.
    pub fid: Fid,
    /// The start of the written range.
    pub offset: u64,
    /// The contents of the range.
    pub bytes: Vec<u8>,
}

impl FixedFile {
    /// Writes `len` random bytes at `offset`, and closes the file.
    ///
    /// # Errors
    /// A call failed.
    pub async fn write(
        world: &World,
        client: &Client,
        path: String,
        offset: u64,
        len: usize,
    ) -> Result<Self, Error> {
        let mut bytes = vec![0; len];
        fastrand::Rng::with_seed(world.rt.random_u64()).fill(&mut bytes);
        let file = client.open(path.as_bytes(), libc::O_RDWR | libc::O_CREAT, 0o644).await?;
        let fid = file.fid();
        file.pwrite(&bytes, offset).await?;
        file.close().await?;
        Ok(Self { path, fid, offset, bytes })
    }

    /// Writes `count` files with groups of various block sizes. Every second file crosses a region
    /// boundary, so that a participant has a stub of its group.
    ///
    /// # Errors
    /// A call failed.
    pub async fn write_many(
        world: &World,
        client: &Client,
        count: usize,
    ) -> Result<Vec<Self>, String> {
        const SIZES: [usize; 5] = [40_000, 24_000, 100_000, 60_000, 300_000];
        let mut files = Vec::new();
        for (number, len) in SIZES.into_iter().cycle().take(count).enumerate() {
            let boundary = (number as u64 % 2) << world.setup.region_log2;
            let (path, offset) =
                (format!("/fixed{number}"), boundary.saturating_sub(len as u64 / 2));
            let written = Self::write(world, client, path, offset, len).await;
            files.push(written.map_err(|error| format!("cannot write a file: {error}"))?);
        }
        Ok(files)
    }

    /// Reads the range through an open file, and returns whether it has the written contents.
    ///
    /// # Errors
    /// The read failed.
    pub async fn matches(&self, file: &File) -> Result<bool, Error> {
        let mut found = vec![0; self.bytes.len() + 1];
        let len = file.pread(&mut found, self.offset).await?;
        Ok(found[..len] == self.bytes)
    }

    /// Opens, reads and closes the file.
    ///
    /// # Errors
    /// A call failed, or the contents are wrong.
    pub async fn verify(&self, client: &Client) -> Result<(), String> {
        let failed = |error| format!("cannot read {}: {error}", self.path);
        let file = client.open(self.path.as_bytes(), libc::O_RDONLY, 0).await.map_err(failed)?;
        if !self.matches(&file).await.map_err(failed)? {
            return Err(format!("{} has wrong contents", self.path));
        }
        file.close().await.map_err(failed)
    }
}
