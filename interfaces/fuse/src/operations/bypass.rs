//! Serves the renames and links that bypass the caller's preload library. That library is another
//! client, and may still buffer the caller's earlier writes. If the process were then killed, a file
//! that it has replaced atomically would be incomplete.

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
        // A writable open could break the claims of a stopped writer, so an unreadable file is not
        // awaited. The rename or link reports any other error itself.
        let Ok((file, _)) = self.open_target(self.target.clone(), libc::O_RDONLY, 0).await else {
            return Ok(());
        };
        file.await_all_writes().await.map_err(errno)
    }
}
