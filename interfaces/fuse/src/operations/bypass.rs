//! Serves the calls that bypass the caller's preload library. That library is another client, and may
//! still buffer the caller's earlier writes. A coherent open recalls them. See invariant 27 (claims).

use fuser::Errno;

use super::{Call, errno};
use crate::attributes::is_regular;

impl Call {
    pub(super) async fn has_library(&self) -> bool {
        self.mount.consistency.has_library(&self.caller.thread).await
    }

    /// Waits for the writes of the caller's library to the node `id`, which is the target and is about
    /// to get a new name.
    pub(super) async fn await_library(&self, id: u64) -> Result<(), Errno> {
        let is_file = crate::mount::lock(&self.mount.nodes)
            .get(id)
            .is_some_and(|node| is_regular(&node.attributes));
        if !is_file || !self.has_library().await {
            return Ok(());
        }
        let file = match self.open_target(self.target.clone(), libc::O_RDONLY, 0).await {
            Ok((reader, _)) => reader,
            Err(_) => match self.open_target(self.target.clone(), libc::O_WRONLY, 0).await {
                Ok((writer, _)) => writer,
                // The rename or link reports its own error.
                Err(_) => return Ok(()),
            },
        };
        file.await_all_writes().await.map_err(errno)
    }
}
