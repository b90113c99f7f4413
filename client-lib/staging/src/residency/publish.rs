//! The part of a sync that publishes the names of write-back trees.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use bb_client::{Place, PublishState};
use bb_proto::write_back::SCRATCH_DETAIL;
use futures_util::stream::{self, StreamExt};

use super::visit::{Interruption, Work};
use crate::error::Error;
use crate::events::{self, Total};
use crate::session::Session;
use crate::store::tree::{Kind, NAMESPACE_REQUESTS_MAX, kind_of_mode};
use crate::text::{client_error, counted};

/// The errors of a lookup that a walk of the same path gets too.
const LASTING_ERRORS: [i32; 5] =
    [libc::ENOENT, libc::ENOTDIR, libc::EACCES, libc::ELOOP, libc::EXDEV];

/// The result of publishing.
#[derive(Default)]
pub struct Published {
    /// The names that were created, replaced or removed on the backing file system.
    pub names: u64,
    /// The bytes that were synced for them.
    pub bytes: u64,
    /// The paths whose failure has been reported.
    pub failed: BTreeSet<Vec<u8>>,
    /// True if the servers refuse every sync, because they are a scratch instance.
    pub(super) is_refused: bool,
}

/// How a command publishes.
#[derive(Clone, Copy)]
pub struct Manner {
    /// Whether directories are published, or left to the command's own refusal.
    pub recursive: bool,
    /// Whether the command waits for the end.
    pub waits: bool,
    /// Whether a terminal gets a progress bar.
    pub has_bar: bool,
}

/// The messages for the names that were not published.
pub fn failures(session: &Session, state: &PublishState) -> Vec<Error> {
    let listed = state.failures.iter().map(|failed| {
        let error = bb_client::Error::from(failed.failure.clone());
        let reason = match error.errno() {
            libc::EAGAIN => crate::error::explain(error),
            errno => Error::new(errno, client_error(&error)),
        };
        reason.cannot("sync", &session.shown(&failed.path))
    });
    let more = state.failed.saturating_sub(state.failures.len() as u64);
    let rest = || Error::new(libc::EIO, format!("cannot sync {}", counted(more, "more name")));
    listed.chain((more > 0).then(rest)).collect()
}

/// True if the cluster has a write-back tree. After an error, the command's next request fails too.
async fn has_trees(session: &Session) -> bool {
    !session.client.write_back_trees().await.is_ok_and(|trees| trees.is_empty())
}

/// The number of unpublished names at and below the `roots`. Failures are reported.
pub async fn count(session: &Session, roots: &[Vec<u8>]) -> u64 {
    if !has_trees(session).await {
        return 0;
    }
    let count = async |root: &Vec<u8>| {
        let report =
            |error| session.report_path_error("count the unpublished names of", root, &error);
        session.client.unpublished(Place::NoFollow(root)).await.map_err(report).unwrap_or(0)
    };
    let counts = stream::iter(roots).map(count).buffer_unordered(NAMESPACE_REQUESTS_MAX);
    counts.fold(0, async |sum, names| sum + names).await
}

impl Published {
    /// Publishes the names at and below the `roots`, and passes the failures to `work`.
    pub(super) async fn add(
        &mut self,
        session: &Session,
        roots: &[Vec<u8>],
        manner: Manner,
        work: &impl Work,
    ) {
        let client = &session.client;
        if roots.is_empty() || work.is_cancelled() {
            return;
        }
        match client.write_back_trees().await {
            Ok(trees) if trees.is_empty() => return,
            Ok(_) => {}
            Err(error) => return work.fail(Error::from(error).context("cannot list the trees")),
        }
        if let Err(error) = client.follow_moved_trees().await {
            return work.fail(Error::from(error).context("cannot find the trees"));
        }
        let meter = events::listener().meter("publish");
        if manner.has_bar && manner.waits && events::listener().shows_progress() {
            let mut total = 0;
            for root in roots {
                total += client.unpublished(Place::NoFollow(root)).await.unwrap_or(0);
            }
            meter.start(Total::Files(total));
        }
        let all = RefCell::new(self);
        let publish = async |root: &Vec<u8>, place: Place<'_>| {
            let seen = Cell::new(0);
            let progress = |now: &PublishState| {
                meter.advance(now.names.saturating_sub(seen.replace(now.names)));
            };
            let state = match work.unless_interrupted(client.publish(place, progress)).await {
                Ok(state) => state,
                Err(Interruption::Detach) => client.start_publishing(place).await,
                Err(Interruption::Cancel) => return,
            };
            let state = match state {
                Ok(state) => state,
                Err(error) => {
                    all.borrow_mut().is_refused |= matches!(
                        &error,
                        bb_client::Error::Errno { detail, .. } if detail == SCRATCH_DETAIL
                    );
                    return work.fail(Error::from(error).cannot("sync", &session.shown(root)));
                }
            };
            failures(session, &state).into_iter().for_each(|error| work.fail(error));
            let mut all = all.borrow_mut();
            all.names += state.names;
            all.bytes += state.bytes;
            all.failed.extend(state.failures.into_iter().map(|failed| failed.path));
        };
        // The sync of a regular file publishes it, and the walk reports a missing root.
        let is_wanted = |root: &[u8], found: &bb_client::Result<bb_client::Entry>| match found {
            Ok(entry) => match kind_of_mode(entry.attributes.mode) {
                Kind::File => false,
                Kind::Directory => manner.recursive,
                _ => true,
            },
            Err(error) => {
                if !LASTING_ERRORS.contains(&error.errno()) {
                    work.fail(Error::from(error).cannot("sync", &session.shown(root)));
                }
                false
            }
        };
        let visit = async |root: &Vec<u8>| {
            let name = client.lookup(Place::NoFollow(root)).await;
            if is_wanted(root, &name) {
                publish(root, Place::NoFollow(root)).await;
            }
            if name.is_ok_and(|entry| kind_of_mode(entry.attributes.mode) == Kind::Link) {
                let target = client.lookup(Place::Path(root)).await;
                if is_wanted(root, &target)
                    && let Ok(entry) = target
                {
                    publish(root, Place::Handle(&entry.handle)).await;
                }
            }
        };
        stream::iter(roots).for_each_concurrent(NAMESPACE_REQUESTS_MAX, visit).await;
    }
}
