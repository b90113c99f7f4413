//! Changes a file while operations on it are queued. See invariant 19 (pins and queued operations).
//!
//! The model cannot describe a purge of dirty data, so each round uses a file of its own.

use bb_client::{Error, File};
use bb_proto::meta::Residency;

use super::driver::Worker;
use super::external::external_bytes;

/// The kinds of operations, with their value of `force`.
const OPERATIONS: [(Residency, u32); 6] = [
    (Residency::Sync, 0),
    (Residency::Sync, 2),
    (Residency::Prestage, 0),
    (Residency::Purge, 0),
    (Residency::PurgeDirty, 0),
    (Residency::PurgeDirty, 0),
];

impl Worker {
    pub(super) async fn write_behind_queued_operations(&self) {
        let (ctx, client) = (&self.ctx, &self.process.client);
        let mut path = format!("/queued{}", ctx.new_file());
        let result = async {
            let file = client.open(path.as_bytes(), libc::O_RDWR | libc::O_CREAT, 0o644).await?;
            let checked = self.check_later_write(&file, &mut path).await;
            let closed = file.close().await;
            checked.and(closed).and(client.unlink(path.as_bytes()).await)
        };
        match result.await {
            Ok(()) => ctx.count("write behind the queue", "ok"),
            // The sync was repeated after a failover, so only the purge reports its first failure.
            Err(error) if error.to_string().contains("the preceding sync failed") => {}
            Err(error) => self.failed("purge", &error, false),
        }
    }

    async fn check_later_write(&self, file: &File, path: &mut String) -> Result<(), Error> {
        let (ctx, client, actor) = (&self.ctx, &self.process.client, self.process.actor);
        let index = |bound: usize| usize::try_from(self.draw(bound as u64)).unwrap_or(0);
        // Half of the files have their data around a region boundary.
        let base = self.draw(2) * ((1 << 20) - 10_000);
        file.pwrite(&external_bytes(0, 0, 1 + index(30_000)), base).await?;
        let mut operations = Vec::new();
        for _ in 0..=self.draw(3) {
            let (kind, force) = OPERATIONS[index(OPERATIONS.len())];
            ctx.log_event(|| format!("c{} starts {kind:?} of {path}, force {force}", actor.0));
            let offset = if kind == Residency::Prestage { base } else { 0 };
            operations.push(file.start(kind, offset, 0, force).await);
        }
        match self.draw(4) {
            0 => file.truncate(base + self.draw(20_000)).await?,
            1 => {
                let renamed = format!("{path}.renamed");
                client.rename(path.as_bytes(), renamed.as_bytes(), 0).await?;
                *path = renamed;
            }
            _ => {}
        }
        let (offset, data) = (base + self.draw(20_000), external_bytes(1, 1, 1 + index(20_000)));
        ctx.log_event(|| format!("c{} write {path} {offset}+{}", actor.0, data.len()));
        file.pwrite(&data, offset).await?;
        file.fsync().await?;
        for operation in operations {
            operation?.wait(|_| {}).await?;
        }
        file.discard_cached_state();
        let (size, mut found) = (file.size().await?, vec![0; data.len()]);
        file.pread(&mut found, offset).await?;
        if found != data {
            ctx.violation(format!(
                "{path} (size {size}) lost a write at {offset} to an operation that preceded it"
            ));
        }
        Ok(())
    }
}
