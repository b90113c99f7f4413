//! Runs the driver of residency operations through a mount.

use std::cell::RefCell;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;

use bb_proto::mount_control::{Command, Reply, Start};
use bb_runtime::ThreadPool;
use bb_staging::error::{Error, Result};
use bb_staging::residency::verb;
use bb_staging::residency::visit::{Listed, Processed, Work};
use bb_staging::store::tree::Entries;

use super::local::{Local, as_path};
use super::{Ctl, ioctl};
use crate::ime::walk::{self, Reach};

pub struct Operations<'a> {
    pub ctl: &'a Ctl,
    pub local: &'a Local,
    pub start: Start,
    pub reach: Reach,
    pub threads: ThreadPool,
    /// A failed write to standard output ends the command.
    pub printed: RefCell<io::Result<()>>,
}

impl Work for Operations<'_> {
    const IS_ORDERED: bool = true;

    fn walk(&self, root: &[u8], _: bool) -> Entries<'_> {
        walk::entries(self.local, root, self.reach)
    }

    async fn process(&self, file: &Listed) -> Result<Processed> {
        let path = file.path.clone();
        let command = Command::Start(self.start);
        let inode = file.inode;
        let call = move || {
            let bytes = ioctl::send(&path, command)?.bytes_done;
            // If another file has the name now, the command may have reached either of them.
            if as_path(&path).metadata()?.ino() != inode {
                return Err(Error::from_errno(libc::ENOENT));
            }
            Ok(Processed { inode, bytes })
        };
        let result =
            self.threads.run(call).await.unwrap_or_else(|error| Err(error.to_string().into()));
        result.map_err(|why| why.cannot(verb(self.start.residency()), &file.path))
    }

    fn finished(&self, file: &Listed, result: Result<Option<u64>>) {
        let Ok(Some(bytes_done)) = result.map_err(|error| self.fail(error)) else { return };
        let reply = Reply { bytes_done, ..Reply::default() };
        if let Some(text) = self.ctl.describe(Command::Start(self.start), &file.path, &reply, false)
            && let Err(error) = writeln!(io::stdout(), "{text}")
        {
            *self.printed.borrow_mut() = Err(error);
        }
    }

    fn fail(&self, error: Error) {
        self.local.fail(error);
    }

    fn is_cancelled(&self) -> bool {
        self.printed.borrow().is_err()
    }
}
