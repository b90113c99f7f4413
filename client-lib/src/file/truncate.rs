//! Truncates an open file. See invariant 7 (truncate).

use std::pin::pin;
use std::time::Duration;

use bb_proto::accounting::Call;
use bb_proto::meta::{self, FileState, FileTruncate};
use bb_proto::{Kind, Rights};

use super::{File, checked};
use crate::connection::rpc::Request;
use crate::connection::session::SequenceGuard;
use crate::error::Result;

/// If the earlier writes are not committed after this time, they may be waiting for the space that
/// the truncate frees.
const AHEAD_INTERVAL: Duration = Duration::from_secs(2);

impl File {
    /// Truncates or extends to `size` bytes.
    ///
    /// # Errors
    /// [`Error`](crate::Error), with `EFBIG` beyond the maximum file size.
    pub async fn truncate(&self, size: u64) -> Result<()> {
        self.truncate_after(size, std::future::ready(())).await
    }

    /// Like [`Self::truncate`], for a caller with a queue of writes that precede the truncate.
    /// `queued_writes` ends when the client has them all.
    ///
    /// # Errors
    /// As for [`Self::truncate`].
    #[doc(hidden)]
    pub async fn truncate_after(
        &self,
        size: u64,
        queued_writes: impl Future<Output = ()>,
    ) -> Result<()> {
        self.client.meter.count(Call::Truncate);
        self.check_access(Rights::WRITE)?;
        checked(size, 0)?;
        let file = self.on_server().await?;
        file.opened.check()?;
        if file.opened.is_deferred() && size > 0 {
            file.inode.writable_len(size - 1, 1)?;
        }
        if file.inner().throttle.has_rules() {
            Box::pin(file.admit(&file.client.meter, 0)).await?;
        }
        file.begin_write().await?;
        Box::pin(file.truncate_unchecked(size, queued_writes)).await
    }

    pub(super) async fn truncate_unchecked(
        &self,
        size: u64,
        queued_writes: impl Future<Output = ()>,
    ) -> Result<()> {
        let inner = self.inner();
        let number = inner.session.next_sequence();
        let mut earlier_writes = pin!(async {
            queued_writes.await;
            // The primary would recall the other writers too, but could not tell that they are
            // suspended with this one.
            self.check_writers(meta::WHOLE_FILE).await?;
            self.flush().await
        });
        loop {
            if let Ok(committed) = inner.rt().timeout(AHEAD_INTERVAL, &mut earlier_writes).await {
                committed?;
                return self.send_truncate(Kind::FileTruncate, size, &number).await;
            }
            if let Err(error) = self.send_truncate(Kind::FileTruncateAhead, size, &number).await {
                tracing::debug!(fid = %self.fid(), %error, "cannot truncate ahead of earlier writes");
            }
        }
    }

    async fn send_truncate(&self, kind: Kind, size: u64, number: &SequenceGuard) -> Result<()> {
        let inner = self.inner();
        let _in_flight = inner.files.begin_truncate();
        loop {
            let capability = self.inode.write_capability.get();
            let body = meta::encode(&FileTruncate {
                capability: (&capability).into(),
                size,
                session: number.id.0,
                sequence: number.sequence,
            });
            let request = Request::new(kind, body);
            let sent_at = inner.rt().now();
            match inner.rpc.call(inner.rpc.record_partition(self.inode.fid), &request).await {
                Ok(reply) => {
                    // This may not be the latest state: the reply to a later truncate may have
                    // arrived first.
                    let state: FileState = meta::decode(&reply.body)?;
                    self.inode.apply_state(&state, sent_at, inner.rt().now());
                    self.inode.maps.borrow_mut().invalidate();
                    return Ok(());
                }
                Err(error)
                    if inner
                        .files
                        .renew_capability(&error, &self.inode, capability.session)
                        .await => {}
                Err(error) => return Err(error),
            }
        }
    }
}
