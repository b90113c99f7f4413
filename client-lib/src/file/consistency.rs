//! Strict opens (invariant 24). A strict write is committed before it returns, and a strict read
//! looks up its own range.

use std::str::FromStr;

use bb_mutants::Mutant;

use super::File;
use crate::client::Client;
use crate::error::Result;

/// A flag that gives one open of a [coherent](Client::set_coherent) client close-to-open consistency.
/// Linux has no flag with this value.
pub const O_CLOSE_TO_OPEN: i32 = 1 << 30;

/// The values of the setting `consistency`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// All opens of a file behave as on a local file system.
    #[default]
    Auto,
    /// Like `Auto`, and each write is also durable when it returns.
    Strict,
    /// Writes are visible after the writer's close and the reader's open.
    CloseToOpen,
}

impl Consistency {
    /// The setting's text for this value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Strict => "strict",
            Self::CloseToOpen => "close-to-open",
        }
    }
}

impl FromStr for Consistency {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let name = text.trim().replace('_', "-");
        [Self::Auto, Self::Strict, Self::CloseToOpen]
            .into_iter()
            .find(|value| value.name().eq_ignore_ascii_case(&name))
            .ok_or_else(|| "is not auto, strict or close-to-open".to_owned())
    }
}

impl Client {
    /// Chooses whether all later opens of this client and its clones are strict.
    pub fn set_strict(&self, is_strict: bool) {
        self.inner.is_strict.set(is_strict);
    }
}

impl File {
    /// Makes this open strict for the rest of its life, and commits the client's earlier writes to
    /// the file. Each write is then durable and visible when it returns. Each read sees all strict
    /// writes that returned before it began, on any client.
    ///
    /// # Errors
    /// [`Error`](crate::Error), including errors of earlier writes.
    pub async fn make_strict(&self) -> Result<()> {
        let file = self.on_server().await?;
        file.is_strict.set(true);
        if file.inode.is_dirty() { file.write_back().await } else { Ok(()) }
    }

    /// True if this open is [strict](Self::make_strict).
    pub fn is_strict(&self) -> bool {
        self.current().is_strict.get()
    }

    /// Commits a buffered write that ends at `end`, and then raises the size to that offset. The
    /// end of a concurrent write would show zeros until its data arrives.
    pub(crate) async fn commit_write(&self, end: u64) -> Result<()> {
        if Mutant::BufferStrictWrite.is_active() {
            return Ok(());
        }
        let inner = &self.client.inner;
        let inode = &self.inode;
        self.flush().await?;
        let raise = end.min(inode.unacked_end.get());
        let extends = raise > inode.size_acknowledged.get() && !Mutant::SkipStrictSize.is_active();
        // ROMIO omits the fsync after non-blocking writes, so the name must be durable already.
        let needs_name = !inode.name_is_durable.get();
        if extends || needs_name {
            inner.files.update_size(inode, raise, needs_name).await?;
            inode.name_is_durable.set(true);
        }
        Ok(())
    }

    /// True if a read must not take the end of the file from a cached size.
    pub(crate) fn needs_fresh_size(&self) -> bool {
        self.is_strict.get() && !Mutant::CacheStrictSize.is_active()
    }

    /// True if a read must not use a cached fragment map.
    pub(crate) fn needs_fresh_map(&self) -> bool {
        self.is_strict.get() && !Mutant::CacheStrictMap.is_active()
    }
}
