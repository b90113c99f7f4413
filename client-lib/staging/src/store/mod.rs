//! Files that are either local or in a buffer, and the calls that both kinds have.

pub mod local_tree;
pub mod location;
pub mod open_file;
mod shortcut;
pub mod stalls;
pub mod tree;

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::Path;
use std::{fs, io};

use bb_client::{AttributeChanges, Place, SetTime};
use bb_proto::meta::Attributes;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use self::location::Location;
use self::tree::{Kind, SourceAttributes, kind_of_mode};
use crate::error::Error;
use crate::session::Session;

/// Errors with which a file system refuses a hard link, but would accept a copy.
pub const CANNOT_LINK: [i32; 4] = [libc::EOPNOTSUPP, libc::EPERM, libc::EXDEV, libc::EMLINK];

/// The type and attributes of a file. `follow` applies to a symbolic link at the end of the path.
pub async fn stat(
    session: &Session,
    at: &Location,
    follow: bool,
) -> Result<(Kind, SourceAttributes), Error> {
    match at {
        Location::Buffer(path) => {
            let client = &session.client;
            let of = if follow { client.stat(path).await } else { client.lstat(path).await }?;
            Ok((kind_of_mode(of.mode), (&of).into()))
        }
        Location::Local(path) => {
            let path = path.clone();
            let stat = move || if follow { path.metadata() } else { path.symlink_metadata() };
            let of = session.local(stat).await?;
            Ok((kind_of_mode(of.mode()), (&of).into()))
        }
    }
}

/// The text of a symbolic link.
pub async fn read_link(session: &Session, at: &Location) -> Result<Vec<u8>, Error> {
    match at {
        Location::Buffer(path) => Ok(session.client.readlink(Place::NoFollow(path)).await?),
        Location::Local(path) => {
            let path = path.clone();
            Ok(session.local(move || path.read_link()).await?.into_os_string().into_vec())
        }
    }
}

/// Creates a symbolic link.
pub async fn create_symbolic(session: &Session, text: &[u8], at: &Location) -> Result<(), Error> {
    match at {
        Location::Buffer(path) => {
            Ok(session.client.symlink(text, Place::NoFollow(path)).await.map(drop)?)
        }
        Location::Local(path) => {
            let (text, path) = (OsStr::from_bytes(text).to_owned(), path.clone());
            Ok(session.local(move || symlink(text, path)).await?)
        }
    }
}

/// Gives `first` the further name `to`.
pub async fn create_hard(session: &Session, first: &Location, to: &Location) -> Result<(), Error> {
    match (first, to) {
        (Location::Buffer(first), Location::Buffer(to)) => {
            Ok(session.client.link(Place::NoFollow(first), Place::NoFollow(to)).await.map(drop)?)
        }
        (Location::Local(first), Location::Local(to)) => {
            let (first, to) = (first.clone(), to.clone());
            Ok(session.local(move || fs::hard_link(first, to)).await?)
        }
        _ => Err(Error::from_errno(libc::EXDEV)),
    }
}

/// Removes a name that is not a directory.
pub async fn unlink(session: &Session, at: &Location) -> Result<(), Error> {
    match at {
        Location::Buffer(path) => Ok(session.client.unlink(path).await?),
        Location::Local(path) => {
            let path = path.clone();
            Ok(session.local(move || fs::remove_file(path)).await?)
        }
    }
}

/// Sets the owner and timestamps of a symbolic link. As for a file, a refused chown is no error.
pub async fn finish_symbolic(
    session: &Session,
    at: &Location,
    facts: &SourceAttributes,
) -> Result<(), Error> {
    let (uid, gid, give) = (Some(facts.uid), Some(facts.gid), facts.should_preserve_owner());
    match at {
        Location::Buffer(path) => {
            let set = |changes| session.client.set_attributes(Place::NoFollow(path), changes);
            if give {
                let _ = set(AttributeChanges { uid, gid, ..AttributeChanges::default() }).await;
            }
            let [atime, mtime] = [facts.atime_ns, facts.mtime_ns].map(|ns| Some(SetTime::At(ns)));
            set(AttributeChanges { atime, mtime, ..AttributeChanges::default() }).await?;
        }
        Location::Local(path) => {
            if give {
                let _ = lchown(path, uid, gid);
            }
            set_times(path, facts, AtFlags::SYMLINK_NOFOLLOW)?;
        }
    }
    Ok(())
}

/// Makes the names in a directory durable.
pub async fn sync_directory(session: &Session, directory: Location) -> Result<(), Error> {
    match directory {
        Location::Buffer(path) => {
            session.client.sync_directory(Place::Path(&path)).await.map_err(Error::from)
        }
        Location::Local(path) => {
            let sync = move || fs::File::open(path.join("."))?.sync_all();
            session.local(sync).await.map_err(Error::from)
        }
    }
}

/// Sets the owner, permissions and timestamps of a file or directory in the buffer. `now` holds its
/// current attributes, if known.
pub async fn finish_in_buffer(
    session: &Session,
    path: &[u8],
    facts: &SourceAttributes,
    now: Option<Attributes>,
) -> Result<(), Error> {
    let client = &session.client;
    let is_theirs = now.as_ref().is_some_and(|a| (a.uid, a.gid) == (facts.uid, facts.gid));
    let give = !is_theirs && facts.should_preserve_owner();
    let given = give && client.chown(path, Some(facts.uid), Some(facts.gid)).await.is_ok();
    let mode = facts.mode_for(is_theirs || given);
    // chown clears the setuid and setgid bits.
    if given || now.is_none_or(|a| a.mode & 0o7777 != mode) {
        let changed = client.chmod(path, mode).await;
        changed?;
    }
    let timed = client.utimens(path, Some(facts.atime_ns), Some(facts.mtime_ns)).await;
    timed.map_err(Error::from)
}

/// Sets the owner, permissions and timestamps of a local file or directory.
pub fn finish_locally(path: &Path, facts: &SourceAttributes) -> Result<(), Error> {
    let given =
        facts.should_preserve_owner() && chown(path, Some(facts.uid), Some(facts.gid)).is_ok();
    let permissions = std::fs::Permissions::from_mode(facts.mode_for(given));
    std::fs::set_permissions(path, permissions)?;
    Ok(set_times(path, facts, AtFlags::empty())?)
}

/// Sets the atime and mtime of a local file.
pub fn set_times(path: &Path, facts: &SourceAttributes, flags: AtFlags) -> io::Result<()> {
    let time = |ns: i64| Timespec {
        tv_sec: ns.div_euclid(1_000_000_000),
        tv_nsec: ns.rem_euclid(1_000_000_000),
    };
    let times =
        Timestamps { last_access: time(facts.atime_ns), last_modification: time(facts.mtime_ns) };
    Ok(utimensat(CWD, path, &times, flags)?)
}
