//! Syncs, prestages, purges and pins trees. Every interface uses this driver, so that a blocking
//! sync means the same in all of them (invariant 25).
//!
//! | module | job |
//! |---|---|
//! | `visit` | finds the files, also while a job renames them |
//! | `operation` | one operation on one file |
//! | `fit` | whether a prestage fits in the buffer |
//! | `publish` | the names of write-back trees |
//! | `task` | the work on whole files, which most callers want |

mod fit;
pub mod operation;
pub mod publish;
mod task;
pub mod visit;

use self::visit::Work;
use crate::error::explain;
use crate::session::Session;
use crate::store::tree::NAMESPACE_REQUESTS_MAX;
use bb_client::Place;
use bb_proto::meta::Residency;
use bb_proto::scratch::sync_refusal;
use bb_proto::stranded::StrandedTotals;
use futures_util::stream::{self, StreamExt};
use std::collections::BTreeSet;

pub use self::task::{Step, Summary, Task, Winner};

/// The name of an operation in messages.
pub const fn verb(residency: Residency) -> &'static str {
    match residency {
        Residency::Sync => "sync",
        Residency::Prestage => "prestage",
        Residency::Pin => "pin",
        Residency::Unpin => "unpin",
        _ => "purge",
    }
}

/// How a sync proceeds.
#[derive(Clone, Copy)]
pub struct SyncOptions {
    /// How names are published. If this waits, the whole sync does.
    pub manner: publish::Manner,
    /// Whether the files precede the names. A pass over the names is far cheaper than a sync of each
    /// new file, but it resolves no conflict and keeps no pace.
    pub files_first: bool,
}

/// The results of a sync that concern no single file.
#[derive(Default)]
pub struct Synced {
    /// The names of write-back trees.
    pub published: publish::Published,
    /// The stranded files under the roots. Each is a failure too.
    pub stranded: StrandedTotals,
}

/// Syncs the names and files at and below the `roots`. If it waits and `work` gets no failure, all
/// that was acknowledged there before the call is on the backing file system.
pub async fn sync(
    session: &Session,
    roots: &[Vec<u8>],
    options: SyncOptions,
    work: &impl Work,
) -> Synced {
    let SyncOptions { manner, files_first } = options;
    let mut synced = Synced::default();
    let roots = if manner.recursive { &without_scratch(session, roots, work).await } else { roots };
    if !files_first {
        synced.published.add(session, roots, manner, work).await;
    }
    if synced.published.is_refused {
        // Each file would repeat the error.
        return synced;
    }
    let linked = visit::files(work, roots, &synced.published.failed, manner.waits).await;
    let all_roots = [roots, &linked].concat();
    synced
        .published
        .add(session, if files_first { &all_roots } else { &linked }, manner, work)
        .await;
    if manner.waits
        && let Ok(stranded) = work.unless_interrupted(verify(session, &all_roots, work)).await
    {
        synced.stranded = stranded;
    }
    synced
}

/// Reports the `roots` that are in scratch directories, and returns the others.
async fn without_scratch(session: &Session, roots: &[Vec<u8>], work: &impl Work) -> Vec<Vec<u8>> {
    let check = async |root: &Vec<u8>| {
        // The walk reports a failure of the lookup.
        if !session.client.is_in_scratch(Place::Path(root)).await.unwrap_or(false) {
            return Some(root.clone());
        }
        work.fail(explain(sync_refusal().into()).cannot("sync", &session.shown(root)));
        None
    };
    let checked = stream::iter(roots).map(check).buffered(NAMESPACE_REQUESTS_MAX);
    checked.filter_map(std::future::ready).collect().await
}

/// Runs any other operation on the files at and below the `roots`.
pub async fn apply(roots: &[Vec<u8>], work: &impl Work) {
    visit::files(work, roots, &BTreeSet::new(), false).await;
}

/// Reports the data under the `roots` that no walk finds.
async fn verify(session: &Session, roots: &[Vec<u8>], work: &impl Work) -> StrandedTotals {
    match Box::pin(session.client.unreachable_below(roots)).await {
        Ok(found) => {
            for (path, error) in found.failures {
                work.fail(explain(error).cannot("sync", &session.shown(&path)));
            }
            found.stranded
        }
        Err(error) => {
            work.fail(explain(error).context("cannot check that the sync is complete"));
            StrandedTotals::default()
        }
    }
}
