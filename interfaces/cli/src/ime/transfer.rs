//! `ime-sync`, `ime-prestage`, `ime-release` and `ime-pin`.

use bb_proto::meta::Residency;
use bb_staging::paths::{self, Effect};
use bb_staging::residency::{Step, Task};

use super::Tool;
use super::arguments::{Common, Pin, Prestage, Release, Sync, Transfer};
use super::connect::with_session;
use super::walk::{self, Reach};
use crate::residency::print_step;

/// The options that these commands share.
struct Request {
    residency: Residency,
    keep: bool,
    block: bool,
    recursive: bool,
    verbose: bool,
}

impl Transfer {
    const fn request(&self, residency: Residency, keep: bool) -> Request {
        Request {
            residency,
            keep,
            block: self.block,
            recursive: self.recursive,
            verbose: self.verbose,
        }
    }
}

const fn silent(residency: Residency, block: bool, recursive: bool) -> Request {
    Request { residency, keep: false, block, recursive, verbose: false }
}

fn run(name: &'static str, common: &Common, request: &Request) -> u64 {
    let Request { residency, keep, block, recursive, verbose } = *request;
    with_session(name, common, async |session| {
        // A path has only one reading in these commands, so even a purge cannot misread it.
        let roots = paths::existing(session, &common.paths, Effect::Harmless).await;
        let walker = |root: &[u8]| walk::entries(session, root, Reach::of(residency, recursive));
        let watcher =
            |residency, path: &[u8], step: Step<'_>| print_step(session, residency, path, &step);
        let task = Task {
            keep,
            recursive,
            no_wait: !block,
            walker: Some(&walker),
            watcher: verbose.then_some(&watcher),
            ..Task::new(residency)
        };
        task.run(session, &roots).await;
    })
}

impl Tool for Sync {
    const NAME: &'static str = "ime-sync";

    fn run(&self) -> u64 {
        run(Self::NAME, &self.common, &self.transfer.request(Residency::Sync, false))
    }
}

impl Tool for Prestage {
    const NAME: &'static str = "ime-prestage";

    fn run(&self) -> u64 {
        run(Self::NAME, &self.common, &self.transfer.request(Residency::Prestage, self.keep))
    }
}

impl Tool for Release {
    const NAME: &'static str = "ime-release";

    fn is_destructive(&self) -> bool {
        !self.keep_dirty
    }

    fn run(&self) -> u64 {
        let residency = if self.keep_dirty { Residency::Purge } else { Residency::PurgeDirty };
        run(Self::NAME, &self.common, &silent(residency, self.block, self.recursive))
    }
}

impl Tool for Pin {
    const NAME: &'static str = "ime-pin";

    fn run(&self) -> u64 {
        let residency = if self.unpin { Residency::Unpin } else { Residency::Pin };
        run(Self::NAME, &self.common, &silent(residency, true, self.recursive))
    }
}
