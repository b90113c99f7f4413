//! Creates files without a name, for `O_TMPFILE`. See decision 73.

use bb_proto::accounting::Call;
use bb_proto::meta::{NamespaceOp, OpOpen};

use super::place::{Entry, Place};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;

impl Client {
    pub(super) async fn open_temporary(
        &self,
        place: Place<'_>,
        flags: i32,
        mode: u32,
    ) -> Result<(File, Entry)> {
        let access = flags & libc::O_ACCMODE;
        if !matches!(access, libc::O_WRONLY | libc::O_RDWR) || flags & libc::O_CREAT != 0 {
            let why = "O_TMPFILE needs O_WRONLY or O_RDWR, and excludes O_CREAT";
            return Err(Error::errno_of(libc::EINVAL, why));
        }
        self.meter.count(Call::Create);
        let directory = match place {
            Place::Handle(handle) => handle.clone(),
            _ => self.uncounted_lookup(place).await?.handle,
        };
        let op = OpOpen { flags: access | libc::O_TMPFILE, mode, ..OpOpen::default() };
        let send = || self.op_at(Place::Handle(&directory), NamespaceOp::Open(op.clone()));
        let mut found = None;
        let request = async {
            let mut reply = match send().await {
                // A failover has deleted the file before its open, so the call had no effect.
                Err(error) if error.errno() == libc::ESTALE => send().await?,
                reply => reply?,
            };
            found = reply.entry.take();
            Ok(reply)
        };
        let own_flags = flags & !(libc::O_TMPFILE | libc::O_EXCL | libc::O_TRUNC);
        let file = self.open_uncounted(b"", own_flags, || request).await?;
        let mut entry = Entry::required(found)?;
        if flags & libc::O_EXCL == 0 {
            entry.handle = entry.handle.linkable();
        }
        Ok((file, entry))
    }
}
