//! Starts, lists and ends the keeps of directories.

use std::time::Duration;

use bb_proto::keep::{KeepAction, KeepInfo, KeepReply, KeepRequest, KeepStart, KeepWalk};
use bb_proto::{Kind, meta};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::validate_path;

/// The first pause between two polls of a load.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

impl Client {
    /// Makes the servers load a directory, and keep it in the buffer for at least `seconds`. They
    /// measure it first, so only [`Self::wait_for_keep`] tells whether it fits.
    ///
    /// # Errors
    /// `EACCES` unless the caller may list the directory. `EINVAL` in a write-back tree, or beyond a
    /// limit of the registry.
    pub async fn keep(&self, path: &[u8], seconds: u64) -> Result<KeepInfo> {
        let start = KeepStart { path: validate_path(path)?, seconds };
        only(self.keep_request(KeepAction::Start(start)).await?)
    }

    /// Waits for the load that [`Self::keep`] has started, and returns its result, which may have a
    /// failure. The servers continue if the future is dropped.
    ///
    /// # Errors
    /// `ECANCELED` if the keep was ended meanwhile.
    pub async fn wait_for_keep(
        &self,
        keep: &KeepInfo,
        mut progress: impl FnMut(&KeepWalk),
    ) -> Result<KeepWalk> {
        let mut pause = POLL_INTERVAL_MIN;
        loop {
            let figures = only(self.keep_request(KeepAction::Progress(keep.id)).await?)?.figures;
            if let Some(loaded) = figures.loaded.filter(|loaded| loaded.revision >= keep.revision) {
                return Ok(loaded);
            }
            figures.latest.iter().for_each(&mut progress);
            self.inner.rt().sleep(pause).await;
            pause = (pause * 5 / 4).min(POLL_INTERVAL_MAX);
        }
    }

    /// The keeps whose paths the caller may see, sorted by path.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn keeps(&self) -> Result<Vec<KeepInfo>> {
        self.keep_request(KeepAction::List(())).await
    }

    /// Ends the caller's keep of a directory, or for an administrator those of all users, and returns
    /// them. The data stays until it is purged.
    ///
    /// # Errors
    /// `EINVAL` if there is none.
    pub async fn end_keep(&self, path: &[u8]) -> Result<Vec<KeepInfo>> {
        self.keep_request(KeepAction::End(validate_path(path)?)).await
    }

    async fn keep_request(&self, action: KeepAction) -> Result<Vec<KeepInfo>> {
        let credentials = self.inner.session.identity.credentials(&self.credentials);
        let body = meta::encode(&KeepRequest { credentials, action: Some(action) });
        let reply = self.inner.rpc.call_any(Kind::Keep, || body.clone()).await?;
        let reply: KeepReply = meta::decode(&reply.body)?;
        reply.refusal.map_or(Ok(reply.keeps), |refusal| Err(refusal.into()))
    }
}

fn only(mut keeps: Vec<KeepInfo>) -> Result<KeepInfo> {
    keeps.pop().ok_or_else(|| Error::Protocol("missing keep".to_owned()))
}
