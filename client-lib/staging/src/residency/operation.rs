//! One residency operation on one file.

use super::Winner;
use super::visit::Interruption;
use bb_client::{Client, File, Result};
use bb_proto::meta::{OperationState, Residency};
use futures_util::future::{Either, select};

/// An operation, and its range.
#[derive(Clone, Copy)]
pub struct Request {
    /// The kind of operation.
    pub residency: Residency,
    /// The version to keep after a conflict.
    pub force: Option<Winner>,
    /// Whether a prestage keeps the clean data that is already buffered.
    pub keep: bool,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes, or 0 for the rest of the file.
    pub len: u64,
}

impl Request {
    /// An operation on a whole file.
    pub const fn new(residency: Residency) -> Self {
        Self { residency, force: None, keep: false, offset: 0, len: 0 }
    }

    /// Starts the operation, and waits for it until the `interruption`. Returns the bytes that it
    /// has processed.
    pub async fn run(
        self,
        file: &File,
        interruption: impl Future<Output = Interruption>,
        progress: impl FnMut(&OperationState),
    ) -> Result<u64> {
        let force = match self.force {
            None => 0,
            Some(Winner::Buffer) => 1,
            Some(Winner::Backing) => 2,
        };
        let operation = match self.residency {
            Residency::Prestage if self.keep => {
                Box::pin(file.start_prestage_keeping(self.offset, self.len, force)).await?
            }
            residency => Box::pin(file.start(residency, self.offset, self.len, force)).await?,
        };
        let interruption =
            match select(Box::pin(interruption), Box::pin(operation.wait(progress))).await {
                Either::Left((interruption, _)) => interruption,
                Either::Right((state, _)) => return Ok(state?.bytes_done),
            };
        match interruption {
            Interruption::Cancel => Ok(operation.cancel().await?.bytes_done),
            Interruption::Detach => Ok(0),
        }
    }
}

/// Opens a file for operations, calls `call` and closes the file. `changes` asks for write access.
pub async fn with_file<T>(
    client: &Client,
    path: &[u8],
    changes: bool,
    call: impl AsyncFn(&File) -> crate::error::Result<T>,
) -> crate::error::Result<T> {
    let attempt = async |flags| -> crate::error::Result<T> {
        let file = Box::pin(client.open(path, flags, 0)).await?;
        let done = Box::pin(call(&file)).await;
        let closed = Box::pin(file.close()).await;
        let value = done?;
        closed?;
        Ok(value)
    };
    let denied = Some(libc::EACCES);
    match attempt(if changes { libc::O_WRONLY } else { libc::O_RDONLY }).await {
        // Write access permits every operation. If that is denied too, the first error says more.
        Err(first) if !changes && first.errno() == denied => attempt(libc::O_WRONLY)
            .await
            .map_err(|second| if second.errno() == denied { first } else { second }),
        result => result,
    }
}
