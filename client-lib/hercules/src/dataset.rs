//! A dataset is a file with its blocks in order.
//!
//! Its shape is the text of the symbolic link `.imss.NAME` beside it. Unlike an extended attribute,
//! such a link exists on every shared file system, and one call creates it with its contents.

use bb_client::blocking::{Client, File};
use bb_client::{Place, Result};
use bb_hosted::hercules::placement;

use crate::connection::Connection;
use crate::{error, invalid};

const LINK_PREFIX: &str = ".imss.";

/// The arguments with which a dataset was created.
pub struct Shape {
    text: String,
    placement: &'static str,
    blocks: i32,
    block_bytes: u64,
    copies: u32,
}

pub struct Dataset {
    pub shape: Shape,
    pub file: File,
}

fn link_of(path: &str) -> String {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    format!("{directory}/{LINK_PREFIX}{name}")
}

/// True if `path`, which begins with a slash, can name a dataset.
pub fn is_valid(path: &str) -> bool {
    path.split('/')
        .skip(1)
        .all(|name| !["", ".", ".."].contains(&name) && !name.starts_with(LINK_PREFIX))
}

impl Shape {
    pub fn new(policy: &str, [blocks, block_kib, copies]: [i32; 3]) -> Result<Self> {
        if blocks < 1
            || block_kib < 1
            || (i64::from(blocks) * i64::from(block_kib)).checked_mul(1024).is_none()
        {
            return Err(invalid(format!(
                "a dataset cannot have {blocks} blocks of {block_kib} KiB"
            )));
        }
        if !(1..=3).contains(&copies) {
            return Err(invalid("the replication is none of NONE, DRM and TRM"));
        }
        Ok(Self {
            text: format!("{policy},{blocks},{block_kib},{copies}"),
            placement: placement(policy).map_err(invalid)?,
            blocks,
            block_bytes: u64::from(block_kib.unsigned_abs()) << 10,
            copies: copies.unsigned_abs(),
        })
    }

    /// Returns `None` if `path` is no dataset.
    pub fn of(client: &Client, path: &str) -> Result<Option<Self>> {
        // The link outlives a file that was removed.
        match client.lstat(path.as_bytes()) {
            Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR) => return Ok(None),
            found => found?,
        };
        let text = match client.readlink(Place::NoFollow(link_of(path).as_bytes())) {
            Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR) => return Ok(None),
            text => String::from_utf8(text?).unwrap_or_default(),
        };
        let (policy, numbers) = text.split_once(',').unwrap_or_default();
        let mut numbers = numbers.split(',').map(|number| number.parse().unwrap_or(0));
        Self::new(policy, [(); 3].map(|()| numbers.next().unwrap_or(0))).map(Some)
    }

    /// Creates the link, or replaces that of a removed dataset.
    fn store(&self, client: &Client, path: &str) -> Result<()> {
        let link = link_of(path);
        let is_stored = || {
            client
                .readlink(Place::NoFollow(link.as_bytes()))
                .map(|text| text == self.text.as_bytes())
        };
        if matches!(is_stored(), Ok(false)) && client.lstat(path.as_bytes()).is_err() {
            let _ = client.unlink(link.as_bytes());
        }
        match client.symlink(self.text.as_bytes(), Place::Path(link.as_bytes())) {
            Err(error) if error.errno() == libc::EEXIST && is_stored()? => Ok(()),
            created => created.map(drop),
        }
    }

    /// The position in the file and the length of a part of a block. A size of 0 means the rest.
    pub fn range(&self, block: i32, size: usize, offset: i64) -> Result<(u64, usize)> {
        if !(0..self.blocks).contains(&block) {
            return Err(invalid(format!(
                "block {block} is not among the dataset's {}",
                self.blocks
            )));
        }
        let rest = u64::try_from(offset).ok().and_then(|it| self.block_bytes.checked_sub(it));
        match rest.and_then(|rest| usize::try_from(rest).ok()).filter(|rest| size <= *rest) {
            Some(rest) => {
                let start = u64::from(block.unsigned_abs()) * self.block_bytes;
                Ok((start + offset.unsigned_abs(), if size == 0 { rest } else { size }))
            }
            None => Err(invalid(format!("{size} bytes at {offset} are not within a block"))),
        }
    }
}

impl Dataset {
    pub fn create(connection: &mut Connection, path: &str, shape: Shape) -> Result<Self> {
        connection.replicate_metadata(shape.copies)?;
        let client = &connection.client;
        for (end, _) in path.match_indices('/').skip(1) {
            match client.mkdir(&path.as_bytes()[..end], 0o755) {
                Err(error) if error.errno() == libc::EEXIST => {}
                made => made?,
            }
        }
        if client.lstat(path.as_bytes()).is_ok() {
            return Err(error(libc::EEXIST, path.escape_debug().to_string()));
        }
        shape.store(client, path)?;
        Self::with_shape(connection, path, shape, libc::O_CREAT | libc::O_EXCL)
    }

    pub fn open(connection: &mut Connection, path: &str) -> Result<Self> {
        let missing = || error(libc::ENOENT, format!("{} is no dataset", path.escape_debug()));
        let shape = Shape::of(&connection.client, path)?.ok_or_else(missing)?;
        Self::with_shape(connection, path, shape, 0)
    }

    fn with_shape(
        connection: &mut Connection,
        path: &str,
        shape: Shape,
        flags: i32,
    ) -> Result<Self> {
        let client = connection.writer(shape.placement, shape.copies)?;
        Ok(Self { file: client.open(path.as_bytes(), libc::O_RDWR | flags, 0o644)?, shape })
    }

    pub fn read(&self, out: &mut [u8], position: u64) -> Result<()> {
        self.file.discard_cached_state()?;
        let len = self.file.pread(out, position)?;
        out[len..].fill(0);
        Ok(())
    }

    pub fn write(&self, data: &[u8], position: u64) -> Result<()> {
        if self.file.pwrite(data, position)? < data.len() {
            return Err(error(libc::EFBIG, "the block lies beyond the largest size of a file"));
        }
        self.file.write_back()
    }
}
