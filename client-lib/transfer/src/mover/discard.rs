//! Removes a job's temporary files, and a transfer's spool.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bb_staging::error::Result;
use bb_staging::store::tree::{Kind, NAMESPACE_REQUESTS_MAX};
use futures_util::future::join_all;
use futures_util::stream::StreamExt;

use super::attempt::Attempt;
use super::draft::{self, Draft};
use super::place::{Place, is_missing};
use crate::plan::{Endpoint, Text};

/// Whether a file is known to have been created since the job's start. Its tier's clock is ahead of
/// this host's by `lead_ns`.
pub async fn is_new(attempt: &Attempt<'_>, place: &Place, lead_ns: i64) -> Result<bool> {
    let start_ns = attempt.request.job_start_ns.saturating_add(lead_ns);
    Ok(place.birth_ns(attempt).await?.is_some_and(|birth_ns| birth_ns >= start_ns))
}

/// How far the clock of a tier is ahead, by the birth time of a new file in `directory`. With such
/// a clock, a file from just before the job would seem to be the job's.
async fn clock_lead_ns(attempt: &Attempt<'_>, directory: &Place) -> Result<i64> {
    let probe = directory.join(attempt.temporary_prefix().as_bytes());
    let birth_ns = match &probe {
        Place::File(name) => {
            let temporary = draft::temporary_name(attempt, name).await;
            let draft = Draft::create(attempt, name).await?;
            let birth_ns = temporary.birth_ns().await;
            draft.abandon().await;
            birth_ns?
        }
        Place::Object(object) => {
            object.put_link(attempt, b".".to_vec(), &Default::default()).await?;
            let birth_ns = probe.birth_ns(attempt).await;
            probe.remove(attempt, Kind::File).await?;
            birth_ns?
        }
    };
    Ok(birth_ns.map_or(0, |birth_ns| (birth_ns - attempt.rt.wall().0).max(0)))
}

/// Removes the names of a tree for which `is_due` is true. A directory stays unless it becomes empty.
async fn remove(
    attempt: &Attempt<'_>,
    root: &Place,
    is_due: impl AsyncFn(&Place, Kind) -> Result<bool>,
) {
    let one = async |(place, kind): (Place, Kind)| {
        let removed = async {
            if is_due(&place, kind).await? { place.remove(attempt, kind).await } else { Ok(()) }
        };
        match Box::pin(removed).await {
            Err(why)
                if !matches!(why.errno(), Some(libc::ENOENT | libc::ENOTEMPTY | libc::EBUSY)) =>
            {
                attempt.fail(&place.cannot("remove")(why));
            }
            _ => {}
        }
    };
    if let Place::File(name) = root
        && let Ok(Some((Kind::Link, _))) = name.find(false).await
    {
        return one((root.clone(), Kind::Link)).await;
    }
    let (mut items, mut batch) = (root.walk_all(attempt), Vec::new());
    while let Some(item) = items.next().await.filter(|_| !attempt.is_stopped()) {
        let item = match item {
            Ok(item) => item,
            Err(why) if is_missing(&why) => continue,
            Err(why) => {
                attempt.fail(&why);
                continue;
            }
        };
        let place = root.join(&item.relative);
        if item.kind != Kind::Directory {
            batch.push((place.clone(), item.kind));
        } else if let (Place::File(name), false) =
            (&place, item.is_leaving || item.facts.mode & 0o700 == 0o700)
            && is_due(&place, item.kind).await == Ok(true)
        {
            // A copy of a read-only directory is read-only too.
            let _ = name
                .set_attributes(bb_staging::store::tree::SourceAttributes {
                    mode: item.facts.mode | 0o700,
                    ..item.facts
                })
                .await;
        }
        if item.is_leaving || batch.len() == NAMESPACE_REQUESTS_MAX {
            join_all(batch.drain(..).map(&one)).await;
        }
        if item.is_leaving {
            one((place, Kind::Directory)).await;
        }
    }
    join_all(batch.into_iter().map(&one)).await;
}

/// Removes the files that were created since the job's start.
pub async fn new_files(attempt: &Attempt<'_>, root: &Endpoint) -> Result<()> {
    let root = match Place::open(attempt, root).await {
        Err(why) if is_missing(&why) => return Ok(()),
        root => root?,
    };
    let directory = match &root {
        Place::File(name) => match name.find(false).await.map_err(root.cannot("stat"))? {
            None => return Ok(()),
            Some((Kind::Directory, _)) => root.clone(),
            Some(_) => Place::File(name.parent()),
        },
        Place::Object(object) => Place::Object(object.parent()),
    };
    let lead_ns = clock_lead_ns(attempt, &directory).await.unwrap_or(0);
    let spared: BTreeSet<&Path> = attempt.request.spared.iter().map(Text::as_path).collect();
    remove(attempt, &root, async |place, kind| {
        if Path::new(OsStr::from_bytes(&place.path())).ancestors().any(|it| spared.contains(it)) {
            return Ok(false);
        }
        let is_new = is_new(attempt, place, lead_ns).await?;
        if !is_new && kind != Kind::Directory {
            attempt.note(format!("kept '{}', which may be older than the job", place.display()));
        }
        Ok(is_new)
    })
    .await;
    Ok(())
}

/// Removes a whole tree.
pub async fn everything(attempt: &Attempt<'_>, root: &Endpoint) -> Result<()> {
    remove(attempt, &Place::open(attempt, root).await?, async |_, _| Ok(true)).await;
    Ok(())
}
