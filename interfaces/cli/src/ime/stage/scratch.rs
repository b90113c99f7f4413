//! The keyword SCRATCH: a stage-in starts a job's scratch directory, and the stage-out removes it.

use bb_client::Place;
use bb_proto::scratch::Scratch;
use bb_staging::error::{Result, explain};
use bb_staging::session::Session;

use super::policy::Keyword;
use super::sources::{Item, Resolvers};
use crate::error::CommandError;
use crate::{console, output};

/// Starts the directory. All items name the same one, so the last size applies.
pub async fn start(session: &Session, items: &[Item], verbose: bool) {
    let Some(item @ Item { keyword: Keyword::Scratch(size_bytes), .. }) = items.last() else {
        return;
    };
    let started = async {
        let path = path_of(session, item).await?;
        if is_foreign(session, &path).await? {
            return Err(CommandError::new(
                libc::EEXIST,
                "it exists, and is not a directory of yours",
            ));
        }
        let settings = Scratch { size_bytes: *size_bytes, ..Scratch::default() };
        crate::scratch::start(session, &path, settings).await.map(drop)
    };
    report(session, item, "start a scratch directory at", started.await, verbose);
}

/// Discards and removes the directory. A missing one is no failure, so that this can be repeated.
pub async fn remove(session: &Session, items: &[Item], verbose: bool) {
    let Some(item) = items.last() else { return };
    let client = &session.client;
    let removed = async {
        let path = path_of(session, item).await?;
        if is_foreign(session, &path).await? {
            return Ok(());
        }
        match client.scratch_at(&path).await {
            Ok(tree) => drop(client.discard_scratch(tree).await.map_err(explain)?),
            Err(error) if matches!(error.errno(), libc::EINVAL | libc::ENOENT) => {}
            Err(error) => return Err(explain(error)),
        }
        match client.rmdir(&path).await {
            // Files that were written past the buffer are not scratch data, and stay.
            Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTEMPTY) => Ok(()),
            result => result.map_err(explain),
        }
    };
    report(session, item, "discard", removed.await, verbose);
}

async fn path_of(session: &Session, item: &Item) -> Result<Vec<u8>> {
    Ok(Resolvers::new(session).of(Keyword::Discard).single(&item.text, true).await?.path())
}

/// Any user can create the name first, for example as a link to another scratch directory.
async fn is_foreign(session: &Session, path: &[u8]) -> Result<bool> {
    match session.client.lookup(Place::NoFollow(path)).await {
        Ok(entry) => {
            let is_directory = entry.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
            Ok(!is_directory || entry.attributes.uid != nix::unistd::geteuid().as_raw())
        }
        Err(error) if error.errno() == libc::ENOENT => Ok(false),
        Err(error) => Err(explain(error)),
    }
}

fn report(session: &Session, item: &Item, verb: &str, result: Result<()>, verbose: bool) {
    match result {
        Ok(()) if verbose => console::print(format!("{verb} '{}': done", output::path(&item.text))),
        Ok(()) => {}
        Err(error) => {
            session.report_error(format!("{}{}", item.name.origin, error.cannot(verb, &item.text)));
        }
    }
}
