//! The calls of the tree's owner.

use super::Run;
use crate::scenario::write_back::{Outcome, act, append, write};
use bb_client::{Error, Place};
use bb_proto::meta::Residency;

/// The errors of calls whose random names do not fit together.
const REFUSALS: [i32; 7] = [
    libc::ENOENT,
    libc::EEXIST,
    libc::EISDIR,
    libc::ENOTDIR,
    libc::ENOTEMPTY,
    libc::EINVAL,
    libc::EPERM,
];

impl Run<'_> {
    /// One of a few names in a directory that is not too deep.
    pub(super) fn any_name(&self) -> String {
        let mut directories = self.model.borrow().paths(|file| file.data.is_none());
        directories.retain(|path| path.matches('/').count() < 3);
        directories.push(String::new());
        format!("{}/{}", self.pick(directories).unwrap_or_default(), self.ctx.world.draw(4))
    }

    pub(super) async fn work(&self) -> Outcome {
        let new = self.any_name();
        let old = self.pick(self.model.borrow().paths(|_| true)).unwrap_or_else(|| new.clone());
        let calls = vec![
            "write", "write", "write", "append", "append", "mkdir", "rename", "rename", "rename",
            "exchange", "link", "remove", "remove", "chmod", "chmod", "purge",
        ];
        let call = self.pick(calls).unwrap_or_default();
        let result = self.call(call, &old, &new).await;
        self.ctx.log_event(|| format!("{call} (old {old}, new {new}): {result:?}"));
        self.ctx.count(call, if result.is_ok() { "ok" } else { "refused" });
        self.model.borrow_mut().note_public();
        let damaged = self.model.borrow().paths(|file| file.is_damaged);
        let subject = if call == "write" { &new } else { &old };
        match result {
            Err(error) if !REFUSALS.contains(&error.errno()) && !damaged.contains(subject) => {
                Err(format!("{call} failed: {error}").into())
            }
            _ => Ok(()),
        }
    }

    async fn call(&self, call: &str, old: &str, new: &str) -> Result<(), Error> {
        let world = &self.ctx.world;
        let client = &self.client;
        let from = self.path(old);
        let to = self.path(new);
        let is_directory =
            self.model.borrow().paths(|file| file.data.is_none()).iter().any(|path| path == old);
        let record = self.model.borrow_mut().new_record(if world.one_in(20) { 3_000 } else { 2 });
        match call {
            "write" => {
                write(client, &to, &record).await?;
                let mut model = self.model.borrow_mut();
                let file = model.file(new, 0o644);
                *file = super::model::File {
                    mode: file.mode,
                    data: Some(record),
                    ..Default::default()
                };
            }
            "append" => {
                append(client, &from, &record).await?;
                self.model.borrow_mut().file(old, 0).data.get_or_insert_default().extend(record);
            }
            "mkdir" => {
                let mode = if world.one_in(2) { 0o700 } else { 0o755 };
                client.mkdir(to.as_bytes(), mode).await?;
                self.model.borrow_mut().file(new, mode);
            }
            "rename" | "exchange" => {
                let flags = if call == "exchange" { libc::RENAME_EXCHANGE } else { 0 };
                client.rename(from.as_bytes(), to.as_bytes(), flags).await?;
                self.model.borrow_mut().rename(old, new, flags != 0);
            }
            "link" => {
                client.link(Place::Path(from.as_bytes()), Place::Path(to.as_bytes())).await?;
                let names = &mut self.model.borrow_mut().names;
                names.insert(new.to_owned(), names[old]);
            }
            "remove" => {
                if is_directory {
                    client.rmdir(from.as_bytes()).await?;
                } else {
                    client.unlink(from.as_bytes()).await?;
                }
                self.model.borrow_mut().names.remove(old);
            }
            "chmod" => {
                let mode = if world.one_in(2) { 0o700 } else { 0o755 };
                client.chmod(from.as_bytes(), mode).await?;
                self.model.borrow_mut().file(old, 0).mode = mode;
                self.guarded.borrow_mut().closed.clear();
            }
            _ => act(client, &from, Residency::Purge).await?,
        }
        Ok(())
    }

    /// Removes the files whose data the direct user may have destroyed.
    pub(super) async fn remove_damaged(&self) -> Outcome {
        let damaged = self.model.borrow().paths(|file| file.is_damaged);
        for path in damaged {
            self.ctx.log_event(|| format!("remove the damaged {path}"));
            self.call("remove", &path, "").await?;
        }
        Ok(())
    }
}
