//! `ime-frag-stat`, `ime-stat`, `ime-file-to-fid` and `ime-lsfiles`.

use std::os::unix::ffi::OsStrExt;

use bb_client::{Error, Place};
use bb_proto::meta::{ByteCounts, FileState};
use bb_staging::paths::{self, Effect, Resolver};
use bb_staging::session::Session;
use bb_staging::store::location::join;
use bb_staging::store::tree::{self, Entry, Files, Kind, NAMESPACE_REQUESTS_MAX, kind_of_mode};
use futures_util::stream::{Stream, StreamExt};

use super::arguments::{FileToFid, FragStat, Lsfiles, Stat};
use super::connect::with_session;
use super::walk::{self, Reach, Tree};
use super::{Tool, forms};
use crate::error::CommandError;
use crate::{console, list, output, statistics};

async fn byte_counts(session: &Session, path: &[u8]) -> Result<ByteCounts, Error> {
    Ok(statistics::state(session, path).await?.bytes.unwrap_or_default())
}

/// The states of many files, in their order.
fn each_state<'a>(
    session: &'a Session,
    files: Files<'a>,
) -> impl Stream<Item = (Result<FileState, Error>, Vec<u8>)> {
    let files = tree::reporting(files, |error| session.report_error(error));
    let states = files.map(async |path| (statistics::state(session, &path).await, path));
    states.buffered(NAMESPACE_REQUESTS_MAX)
}

impl Tool for FragStat {
    const NAME: &'static str = "ime-frag-stat";

    fn run(&self) -> u64 {
        with_session(Self::NAME, &self.common, async |session| {
            let roots = paths::existing(session, &self.common.paths, Effect::Harmless).await;
            let files = walk::regular_files(session, &roots, Reach::new(self.recursive));
            let print = async |(state, path): (Result<FileState, Error>, Vec<u8>)| match state {
                Ok(state) => {
                    console::print(forms::frag_stat(
                        &session.mounts.full_path(&path),
                        &state,
                        false,
                    ));
                }
                Err(error) => session.report_path_error("stat", &path, &error),
            };
            each_state(session, files).for_each(print).await;
        })
    }
}

impl Tool for Stat {
    const NAME: &'static str = "ime-stat";

    fn run(&self) -> u64 {
        with_session(Self::NAME, &self.common, async |session| {
            let effect = if self.follow { Effect::Harmless } else { Effect::OnLinks };
            let resolver = Resolver::new(session, effect);
            for root in paths::existing(session, &self.common.paths, effect).await {
                let top = if self.recursive { resolver.follow(&root).await.ok() } else { None };
                let Some((top, _)) = top.filter(|(_, of)| kind_of_mode(of.mode) == Kind::Directory)
                else {
                    stat_one(session, &root, self.follow).await;
                    continue;
                };
                let mut entries =
                    tree::reporting(session.walk(&top, true), |error| session.report_error(error));
                while let Some(Entry { node, is_leaving }) = entries.next().await {
                    let is_refused = !self.follow && node.kind != Kind::Directory;
                    if let Some(link) = node.link.filter(|_| is_refused) {
                        let path = session.shown(&link);
                        let why = "it is a symbolic link; use -f to show its target";
                        session.report_error(
                            CommandError::new(libc::ELOOP, why).cannot("stat", &path),
                        );
                    } else if !is_leaving {
                        stat_one(session, &node.path, self.follow).await;
                    }
                }
            }
        })
    }
}

async fn stat_one(session: &Session, path: &[u8], follow: bool) {
    let client = &session.client;
    let attributes = match if follow { client.stat(path).await } else { client.lstat(path).await } {
        Ok(attributes) => attributes,
        Err(error) => return session.report_path_error("stat", path, &error),
    };
    list::print_attributes(&session.mounts.full_path(path), &attributes);
    if kind_of_mode(attributes.mode) != Kind::File {
        return;
    }
    match byte_counts(session, path).await {
        Ok(bytes) => {
            let [dirty, clean, syncing] = forms::sizes(&bytes, false);
            console::print(format_args!(" Dirty: {dirty}  Clean: {clean}  Syncing: {syncing}"));
        }
        // The counts need read permission, which the attributes do not.
        Err(error) if error.errno() == libc::EACCES => {}
        Err(error) => session.report_path_error("stat", path, &error),
    }
}

impl Tool for FileToFid {
    const NAME: &'static str = "ime-file-to-fid";

    fn run(&self) -> u64 {
        with_session(Self::NAME, &self.common, async |session| {
            let resolver = Resolver::new(session, Effect::Harmless);
            let look_up = async |text: &[u8]| {
                let path = resolver.literal(text).await?;
                let failed = |error: Error| CommandError::from(error).cannot("stat", text);
                let path = resolver.through_mounts(&path, true).await.map_err(failed)?;
                session.client.lookup(Place::Path(&path)).await.map_err(failed)
            };
            let is_named = self.common.paths.len() > 1;
            for text in self.common.paths.iter().map(|text| text.as_bytes()) {
                match look_up(text).await {
                    Ok(of) => console::print(forms::fid(of.handle.fid(), is_named.then_some(text))),
                    Err(error) => session.report_error(error),
                }
            }
        })
    }
}

impl Tool for Lsfiles {
    const NAME: &'static str = "ime-lsfiles";

    fn run(&self) -> u64 {
        with_session(Self::NAME, &self.common, async |session| {
            for root in paths::existing(session, &self.common.paths, Effect::Harmless).await {
                match buffered_files(session, &root).await {
                    Ok(mut files) => {
                        files.sort_unstable();
                        for path in files {
                            console::print(output::path(&session.mounts.full_path(&path)));
                        }
                    }
                    Err(error) => session.report_path_error("list", &root, &error),
                }
            }
        })
    }
}

/// The files at or under `root` that have data in the buffer.
async fn buffered_files(session: &Session, root: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    match kind_of_mode(session.client.stat(root).await?.mode) {
        Kind::Directory => session.client.access(root, libc::R_OK.cast_unsigned()).await?,
        Kind::File if forms::is_buffered(&byte_counts(session, root).await?) => {
            return Ok(vec![root.to_vec()]);
        }
        _ => return Ok(Vec::new()),
    }
    if let Some(listed) = session.client.buffered_files(root).await? {
        return Ok(listed.iter().map(|relative| join(root, relative)).collect());
    }
    tracing::info!("the servers do not know the names of all buffered files; walking the tree");
    let files = tree::regular_files(session, root, true);
    let select = async |(state, path): (Result<FileState, Error>, Vec<u8>)| match state {
        Ok(state) => state.bytes.as_ref().is_some_and(forms::is_buffered).then_some(path),
        Err(error) => {
            if !matches!(error.errno(), libc::EACCES | libc::ENOENT) {
                session.report_path_error("stat", &path, &error);
            }
            None
        }
    };
    Ok(each_state(session, files).filter_map(select).collect().await)
}
