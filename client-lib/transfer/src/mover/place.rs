//! A name in any tier, and the calls that all tiers have.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::SystemTime;

use bb_client::walk::Walk;
use bb_staging::error::{Error, Result};
use bb_staging::session::Session;
use bb_staging::store::local_tree::LocalTree;
use bb_staging::store::location::Location;
use bb_staging::store::tree::{self, Kind, SourceAttributes};
use bb_staging::store::{self};
use futures_util::stream::{LocalBoxStream, StreamExt};

use super::attempt::Attempt;
use super::extended::Extended;
use super::object::Object;
use crate::clusters::Cluster;
use crate::plan::{Endpoint, PerPart, Store, TEMPORARY_PREFIX, Text};

/// A step of a walk.
#[derive(Clone, Debug)]
pub struct Item {
    /// The path below the root, which is empty for the root.
    pub relative: Vec<u8>,
    pub kind: Kind,
    pub facts: SourceAttributes,
    /// True for the second visit of a directory, which follows its contents.
    pub is_leaving: bool,
    /// The version of an object.
    pub etag: String,
}

/// The steps of a walk, with an error for each path that it skips. The first is the root.
pub type Items<'a> = LocalBoxStream<'a, Result<Item>>;

/// A name in a cluster or on this host.
#[derive(Clone)]
pub struct FileName {
    pub cluster: Rc<Cluster>,
    pub at: Location,
}

#[derive(Clone)]
pub enum Place {
    File(FileName),
    Object(Object),
}

/// Whether a path has a component that a transfer has created for its own use.
pub fn is_temporary(relative: &[u8]) -> bool {
    let mut ids = relative
        .split(|it| *it == b'/')
        .filter_map(|it| it.strip_prefix(TEMPORARY_PREFIX.as_bytes()));
    ids.any(|id| id.get(..12).is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit)))
}

pub fn is_missing(why: &Error) -> bool {
    why.errno() == Some(libc::ENOENT)
}

/// The attributes of a file that has none of its own.
pub fn new_attributes(attempt: &Attempt<'_>, kind: Kind) -> SourceAttributes {
    let now_ns = attempt.rt.wall().0;
    SourceAttributes {
        mode: if kind == Kind::Directory { 0o777 } else { 0o666 } & !attempt.umask,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        links: 1,
        atime_ns: now_ns,
        mtime_ns: now_ns,
        ..SourceAttributes::default()
    }
}

impl Place {
    pub async fn open(attempt: &Attempt<'_>, endpoint: &Endpoint) -> Result<Self> {
        let path = &endpoint.path;
        let root = match &endpoint.store {
            Store::Directory => Self::File(FileName::local(attempt, path.as_path().to_owned())),
            Store::Cluster(name) => {
                let cluster = attempt.until_stopped(attempt.clusters.get(name)).await?;
                Self::File(FileName { cluster, at: Location::Buffer(path.0.clone()) })
            }
            Store::Bucket { bucket, endpoint, region, profile } => {
                let (region, profile) = (region.clone(), profile.clone());
                let (bucket, endpoint) = (bucket.clone(), Some(endpoint.clone()));
                Self::Object(Object::open(
                    &bb_s3::Location { bucket, endpoint, region, profile },
                    &path.0,
                )?)
            }
        };
        Ok(match endpoint.per_part.zip(attempt.share.as_ref()) {
            None => root,
            Some((PerPart::Host, share)) => root.join(share.host.as_bytes()),
            Some((PerPart::Index, share)) => root.join(share.index.to_string().as_bytes()),
        })
    }

    pub fn join(&self, relative: &[u8]) -> Self {
        match self {
            Self::File(file) => Self::File(file.with(file.at.join(relative))),
            Self::Object(object) => Self::Object(object.join(relative)),
        }
    }

    pub fn display(&self) -> String {
        match self {
            Self::File(file) => file.display(),
            Self::Object(object) => object.display(),
        }
    }

    /// The absolute path in its store.
    pub fn path(&self) -> Vec<u8> {
        match self {
            Self::File(file) => file.at.as_bytes().to_vec(),
            Self::Object(object) => object.path(),
        }
    }

    /// Rewrites an error in the form "cannot open 'x': ...".
    pub fn cannot<'a>(&'a self, doing: &'a str) -> impl Fn(Error) -> Error + 'a {
        move |why| why.context(format_args!("cannot {doing} '{}'", self.display()))
    }

    /// Whether inode numbers can be compared.
    pub fn is_in_store_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(one), Self::File(other)) => match (&one.at, &other.at) {
                (Location::Local(_), Location::Local(_)) => true,
                (Location::Buffer(_), Location::Buffer(_)) => {
                    one.cluster.name == other.cluster.name
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Walks the tree, with the temporary files of transfers. Only the root may be a followed link.
    pub fn walk_all<'a>(&'a self, attempt: &'a Attempt<'_>) -> Items<'a> {
        self.steps(attempt, false)
    }

    /// See [`LocalTree::refuses_backing`].
    fn steps<'a>(&'a self, attempt: &'a Attempt<'_>, refuses_backing: bool) -> Items<'a> {
        let file = match self {
            Self::Object(object) => return object.walk(attempt),
            Self::File(file) => file,
        };
        let (session, root) = (file.session(), file.at.as_bytes());
        let entries = match file.at {
            Location::Buffer(_) => tree::walk_buffer(session, root, true),
            Location::Local(_) => {
                let threads = &session.threads;
                tree::local(Walk::new(
                    LocalTree { threads, dereference: false, is_sorted: false, refuses_backing },
                    root,
                ))
            }
        };
        let item = move |tree::Entry { node, is_leaving }| {
            let below = &node.path[root.len().min(node.path.len())..];
            let relative = below.strip_prefix(b"/").unwrap_or(below).to_vec();
            let facts = node.attributes.unwrap_or_default();
            Item { relative, kind: node.kind, facts, is_leaving, etag: String::new() }
        };
        entries.map(move |entry| entry.map(item)).boxed_local()
    }

    /// Walks the user's files until the attempt stops. A backing directory in a local tree is an error.
    pub fn walk<'a>(&'a self, attempt: &'a Attempt<'_>) -> Items<'a> {
        let is_wanted = |item: &Result<Item>| match item {
            Ok(item) => !is_temporary(&item.relative),
            // The name can disappear between the listing and its stat.
            Err(why) => {
                !(is_missing(why)
                    && why
                        .path()
                        .and_then(|it| it.rsplit(|b| *b == b'/').next())
                        .is_some_and(is_temporary))
            }
        };
        let items =
            self.steps(attempt, true).take_while(|_| std::future::ready(!attempt.is_stopped()));
        items.filter(move |item| std::future::ready(is_wanted(item))).boxed_local()
    }

    /// Fails if a local tree contains a backing directory, whose unsynced data a program would miss.
    pub async fn check_direct_read(&self, attempt: &Attempt<'_>) -> Result<()> {
        if let Self::File(FileName { at: Location::Local(_), .. }) = self {
            let mut items = self.walk(attempt);
            while let Some(item) = items.next().await {
                if item.as_ref().is_err_and(|why| why.errno() == Some(libc::EXDEV)) {
                    return item.map(drop);
                }
            }
        }
        Ok(())
    }

    /// The extended attributes. An object has none.
    pub async fn extended(&self) -> Result<Extended> {
        match self {
            Self::Object(_) => Ok(Extended::default()),
            Self::File(file) => Box::pin(Extended::read(file)).await.map_err(self.cannot("read")),
        }
    }

    /// The time at which the file was created, if its tier knows that.
    pub async fn birth_ns(&self, attempt: &Attempt<'_>) -> Result<Option<i64>> {
        match self {
            Self::Object(object) => Ok(object.head(attempt).await?.map(|it| it.facts.ctime_ns)),
            Self::File(file) => file.birth_ns().await,
        }
    }

    /// Removes a name. Of a bucket's directory, only its marker exists.
    pub async fn remove(&self, attempt: &Attempt<'_>, kind: Kind) -> Result<()> {
        match self {
            Self::Object(object) => object.remove(attempt, kind).await,
            Self::File(file) if kind == Kind::Directory => file.remove_directory().await,
            Self::File(file) => store::unlink(file.session(), &file.at).await,
        }
    }
}

impl FileName {
    pub fn local(attempt: &Attempt<'_>, path: PathBuf) -> Self {
        Self { cluster: attempt.local.clone(), at: Location::Local(path) }
    }

    pub fn session(&self) -> &Session {
        &self.cluster.session
    }

    pub fn with(&self, at: Location) -> Self {
        Self { cluster: self.cluster.clone(), at }
    }

    pub fn parent(&self) -> Self {
        self.with(self.at.ancestor(1))
    }

    /// The name as a user can give it to `bbctl transfer`.
    pub fn display(&self) -> String {
        match (&self.at, &self.cluster.name) {
            (Location::Buffer(path), crate::plan::ClusterName::Instance(directory)) => {
                let name = directory.rsplit('/').next().unwrap_or_default();
                format!("adhoc.{name}:{}", bb_staging::text::path(path))
            }
            (at, _) => at.display(),
        }
    }

    /// The type and attributes, or `None` if the name does not exist.
    pub async fn find(&self, follow: bool) -> Result<Option<(Kind, SourceAttributes)>> {
        match store::stat(self.session(), &self.at, follow).await {
            Err(why) if is_missing(&why) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Runs a call on a local name, and the other on one in a cluster.
    pub async fn either<T: Send + 'static>(
        &self,
        local: impl FnOnce(PathBuf) -> std::io::Result<T> + Send + 'static,
        buffer: impl AsyncFnOnce(&bb_client::Client, &[u8]) -> bb_client::Result<T>,
    ) -> Result<T> {
        match &self.at {
            Location::Buffer(path) => Ok(Box::pin(buffer(&self.session().client, path)).await?),
            Location::Local(path) => {
                let path = path.clone();
                Ok(self.session().local(move || local(path)).await?)
            }
        }
    }

    pub async fn birth_ns(&self) -> Result<Option<i64>> {
        let local = |path: PathBuf| {
            let born = path.symlink_metadata()?.created().ok();
            let since = born.and_then(|it| it.duration_since(SystemTime::UNIX_EPOCH).ok());
            Ok(since.and_then(|it| i64::try_from(it.as_nanos()).ok()))
        };
        self.either(local, async |client, path| client.birth_time_ns(path).await).await
    }

    pub async fn create_directory(&self, mode: u32) -> Result<()> {
        let local = move |path| std::fs::DirBuilder::new().mode(mode).create(path);
        self.either(local, async |client, path| client.mkdir(path, mode).await).await
    }

    /// Creates the missing directories above this name, durably.
    pub async fn create_parents(&self, mode: u32) -> Result<()> {
        let (mut missing, mut directory) = (Vec::new(), self.parent());
        while directory.at.name().is_some() && directory.find(true).await?.is_none() {
            missing.push(directory.clone());
            directory = directory.parent();
        }
        for directory in missing.iter().rev() {
            match directory.create_directory(mode).await {
                Err(why) if why.errno() != Some(libc::EEXIST) => return Err(why),
                _ => directory.parent().sync_directory().await?,
            }
        }
        Ok(())
    }

    async fn remove_directory(&self) -> Result<()> {
        self.either(std::fs::remove_dir, async |client, path| client.rmdir(path).await).await
    }

    /// A directory without read permission cannot be synced, although it accepts files.
    pub async fn sync_directory(&self) -> Result<()> {
        match store::sync_directory(self.session(), self.at.clone()).await {
            Err(why) if matches!(why.errno(), Some(libc::EACCES | libc::EINVAL)) => Ok(()),
            synced => synced,
        }
    }

    pub async fn rename(&self, to: &Self) -> Result<()> {
        let target = Text(to.at.as_bytes().to_vec());
        let local = move |path| std::fs::rename(path, OsStr::from_bytes(&target.0));
        self.either(local, async |client, path| client.rename(path, to.at.as_bytes(), 0).await)
            .await
    }

    /// Sets the owner, the mode and the times.
    pub async fn set_attributes(&self, facts: SourceAttributes) -> Result<()> {
        match self.at.clone() {
            Location::Buffer(path) => {
                Box::pin(store::finish_in_buffer(self.session(), &path, &facts, None)).await
            }
            Location::Local(path) => {
                let finish = move || store::finish_locally(&path, &facts);
                self.session().threads.run(finish).await.map_err(std::io::Error::other)?
            }
        }
    }
}
