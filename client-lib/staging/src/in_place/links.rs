//! Creates the symbolic and hard links of `bbctl cp -r`, and removes those that are in its way.

use bb_client::Place;
use bb_proto::meta::Attributes;
use bb_proto::write_back::may_be_in_tree;

use super::Copy;
use crate::error::Error;
use crate::session::Session;
use crate::store::location::Location;
use crate::store::tree::{Kind, SourceAttributes};
use crate::store::{
    CANNOT_LINK, create_hard, create_symbolic, finish_symbolic, read_link, stat, sync_directory,
    unlink,
};

/// Copies a symbolic link, replacing any file other than a directory. Returns false if the server
/// does not support symbolic links.
pub(super) async fn copy_symbolic(
    run: &Copy<'_>,
    from: &Location,
    to: &Location,
    facts: &SourceAttributes,
) -> Result<bool, Error> {
    let session = run.session;
    let failed = |why| to.error("cannot create symbolic link", why);
    let text = match read_link(session, from).await {
        Err(why) if why.errno() == Some(libc::EOPNOTSUPP) => return Ok(false),
        text => text.map_err(|why| from.error("cannot read symbolic link", why))?,
    };
    match create_symbolic(session, &text, to).await {
        Err(why) if why.errno() == Some(libc::EOPNOTSUPP) => return Ok(false),
        Err(why) if why.errno() == Some(libc::EEXIST) => {
            let (kind, existing) = stat(session, to, false).await.map_err(failed)?;
            // The link would replace the only copy of the data that it points to.
            let target = stat(session, from, true).await;
            if kind == Kind::File
                && let Ok((_, target)) = target
                && may_be_same_file(session, (from, &target), (to, &existing)).await?
            {
                return Err(from.same_file_error(to));
            }
            if kind != Kind::Link || read_link(session, to).await.map_err(failed)? != text {
                unlink(session, to).await.map_err(failed)?;
                create_symbolic(session, &text, to).await.map_err(failed)?;
            }
        }
        created => created.map_err(failed)?,
    }
    if run.options.preserve {
        let finished = finish_symbolic(session, to, facts).await;
        finished.map_err(|why| to.error("cannot preserve attributes of", why))?;
    }
    sync_name(run, to).await.map(|()| true)
}

/// Gives the finished copy `first` the further name `to`, replacing any file other than a
/// directory. `source` is the file that both copy. Returns false if the caller must copy the file
/// instead.
pub(super) async fn add_name(
    run: &Copy<'_>,
    first: &Location,
    to: &Location,
    source: (&Location, &SourceAttributes),
) -> Result<bool, Error> {
    let session = run.session;
    let failed = |why| to.error("cannot create hard link", why);
    let mut linked = create_hard(session, first, to).await;
    if linked.as_ref().is_err_and(|why| why.errno() == Some(libc::EEXIST)) {
        let (_, existing) = stat(session, to, false).await.map_err(failed)?;
        if may_be_same_file(session, source, (to, &existing)).await? {
            return Ok(false);
        }
        unlink(session, to).await.map_err(failed)?;
        linked = create_hard(session, first, to).await;
    }
    match linked {
        Err(why) if why.errno().is_some_and(|errno| CANNOT_LINK.contains(&errno)) => Ok(false),
        Err(why) => Err(failed(why)),
        Ok(()) => sync_name(run, to).await.map(|()| true),
    }
}

/// The attributes of the backing file of `file`, if that is in a write-back tree.
pub(super) async fn backing_in_tree(
    session: &Session,
    file: &Location,
    inode: u64,
) -> Result<Option<Attributes>, Error> {
    match file {
        Location::Buffer(path) if may_be_in_tree(inode) => {
            Ok(session.client.backing_in_tree(Place::Path(path)).await?)
        }
        _ => Ok(None),
    }
}

/// Like [`SourceAttributes::may_be_same_file`], also for a file in a tree and its backing file.
async fn may_be_same_file(
    session: &Session,
    one: (&Location, &SourceAttributes),
    other: (&Location, &SourceAttributes),
) -> Result<bool, Error> {
    let (buffered, local) = if one.1.device.is_some() { (other, one.1) } else { (one, other.1) };
    if one.1.may_be_same_file(other.1) || local.device.is_none() {
        return Ok(one.1.may_be_same_file(other.1));
    }
    let backing = backing_in_tree(session, buffered.0, buffered.1.inode).await?;
    Ok(backing.is_some_and(|backing| backing.inode == local.inode))
}

/// Removes the name `to` if a write to it would change the file at another name: if it is a
/// symbolic link, or one of several hard links. The source itself stays.
pub(super) async fn remove_if_link(
    session: &Session,
    source: (&Location, &SourceAttributes),
    to: &Location,
) -> Result<(), Error> {
    let is_link = match stat(session, to, false).await {
        Ok((Kind::File, existing)) => {
            existing.links > 1 && !may_be_same_file(session, source, (to, &existing)).await?
        }
        Ok((kind, _)) => kind == Kind::Link,
        Err(why) if why.errno() == Some(libc::ENOENT) => false,
        Err(why) => return Err(to.error("cannot create", why)),
    };
    if is_link {
        unlink(session, to).await.map_err(|why| to.error("cannot replace", why))?;
    }
    Ok(())
}

/// With `--fsync`, makes a new link durable.
async fn sync_name(run: &Copy<'_>, name: &Location) -> Result<(), Error> {
    if !run.options.fsync {
        return Ok(());
    }
    let synced = sync_directory(run.session, name.ancestor(1)).await;
    synced.map_err(|why| name.error("error syncing", why))
}
