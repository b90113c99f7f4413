//! Resolves path arguments in the buffer's namespace: chooses between the readings of an argument,
//! and expands wildcards.

pub mod canonical;
pub mod lineage;
pub mod mounts;
pub mod spellings;
pub mod syntax;
pub mod wildcard;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bb_hosted::paths::links::{Part, absolute, split};
use bb_proto::meta::Attributes;
use futures_util::stream::{self, StreamExt};

use self::canonical::{Canonicalizer, Target};
use self::syntax::{Alternative, Reading, Readings, Side, Syntax, is_pattern};
use crate::error::Error;
use crate::session::Session;
use crate::store::location::{join, means_directory};
use crate::store::tree::{Kind, NAMESPACE_REQUESTS_MAX, kind_of_mode};
use crate::{events, text};

/// The longest path of Linux, and room for a prefix.
const ARGUMENT_BYTES_MAX: usize = 4_096 + 8;

/// The effect of a command on the files that its arguments name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// No data or name is lost if an argument is misread.
    Harmless,
    /// Like `Harmless`, but an argument with two existing readings names both. A sync must not
    /// succeed on the wrong one.
    Saving,
    /// Like `Harmless`, but the command concerns a symbolic link in the buffer, not its target.
    OnLinks,
    /// The command removes, replaces or evicts something, so it never falls back to an argument's
    /// second reading while the first one could apply. If both exist, it takes the first and warns.
    Destructive,
}

/// A local path under a mount point.
pub struct Mounted {
    /// Its path in the buffer.
    pub path: Vec<u8>,
    /// Whether the mount is that of the backing file system.
    pub is_backing: bool,
}

/// See [`working_directory`].
pub const KEPT_DIRECTORY: &str = "BB_KEPT_DIRECTORY";

type Paths = Result<Vec<Vec<u8>>, Error>;

/// Resolves the arguments of one command.
pub struct Resolver<'a> {
    session: &'a Session,
    syntax: Syntax,
    effect: Effect,
}

/// Resolves arguments that name existing files. An argument that fails is reported and skipped.
pub async fn existing(session: &Session, texts: &[OsString], effect: Effect) -> Vec<Vec<u8>> {
    let resolver = Resolver::new(session, effect);
    let mut paths = Vec::new();
    for result in resolver.each_existing(texts).await {
        match result {
            Ok(found) => paths.extend(found),
            Err(error) => session.report_error(error),
        }
    }
    paths
}

/// The working directory. The kernel does not know one in the buffer, which a command keeps in a
/// variable when it leaves the preload library.
pub fn working_directory() -> std::io::Result<PathBuf> {
    std::env::current_dir().or_else(|error| {
        let kept = std::env::var_os(KEPT_DIRECTORY).map(PathBuf::from);
        kept.ok_or(error)
    })
}

fn is_absent(error: &bb_client::Error) -> bool {
    matches!(error.errno(), libc::ENOENT | libc::ENOTDIR)
}

impl<'a> Resolver<'a> {
    /// Creates a resolver for the current working directory.
    pub fn new(session: &'a Session, effect: Effect) -> Self {
        let syntax = Syntax::new(session.mounts.clone(), working_directory().ok());
        Self { session, syntax, effect }
    }

    /// Parses an argument without sending a request.
    pub fn parse(&self, text: &[u8]) -> Result<Readings, Error> {
        if text.len() > ARGUMENT_BYTES_MAX {
            let why = format!("'{}...': File name too long", text::path(&text[..40]));
            return Err(Error::new(libc::ENAMETOOLONG, why));
        }
        let readings = self.syntax.parse(text, self.effect != Effect::Destructive)?;
        if self.session.mounts.has_posix_paths {
            self.session.spellings.add_argument(&readings.first, text);
        }
        Ok(readings)
    }

    /// The file that a local path names, if it lies under a mount point of this cluster.
    pub fn local(&self, path: &Path) -> Option<Mounted> {
        let found = self.syntax.local(path.as_os_str().as_bytes(), true)?;
        (found.side != Side::Foreign).then(|| Mounted {
            path: found.reading.path(),
            is_backing: found.side == Side::Backing,
        })
    }

    /// The one path of an argument that may not exist yet, without patterns. Of two readings, that
    /// from the root wins if it can exist, unless `prefers_mounted` is set.
    pub async fn single(&self, text: &[u8], prefers_mounted: bool) -> Result<Reading, Error> {
        let Readings { first, alternative } = self.read(text).await?;
        Ok(match alternative {
            Some(second) if prefers_mounted || !self.exists(&second.entrance).await? => {
                second.reading
            }
            _ => first,
        })
    }

    /// Replaces the symbolic links in `path` if one leads into a mount of the
    /// buffer, which the servers cannot follow. The caller's request reports any other problem.
    ///
    /// # Errors
    /// The error of a lookup behind such a link.
    pub async fn through_mounts(
        &self,
        path: &[u8],
        follows_last: bool,
    ) -> Result<Vec<u8>, bb_client::Error> {
        let Session { client, mounts, spellings, .. } = self.session;
        if mounts.fuse.is_none() && mounts.table.is_empty() {
            return Ok(path.to_vec());
        }
        let found = if follows_last { client.stat(path).await } else { client.lstat(path).await };
        if !found.is_err_and(|error| error.errno() == libc::EXDEV) {
            return Ok(path.to_vec());
        }
        let following = Resolver::new(self.session, Effect::Harmless);
        let errno =
            match Canonicalizer::new(self.session, &following).resolve(path, follows_last).await {
                Ok(Target { path: target, kind: Some(_), .. }) => {
                    spellings.add(target.clone(), &self.session.shown(path));
                    return Ok(target);
                }
                Ok(_) => libc::ENOENT,
                Err(error) => match error.errno() {
                    None | Some(libc::EXDEV) => return Ok(path.to_vec()),
                    Some(errno) => errno,
                },
            };
        Err(bb_client::Error::Errno { errno, detail: String::new() })
    }

    /// Follows all links in `path`. Returns a path that the servers can resolve, and its attributes.
    pub async fn follow(&self, path: &[u8]) -> Result<(Vec<u8>, Attributes), bb_client::Error> {
        match self.session.client.stat(path).await {
            Err(error) if error.errno() == libc::EXDEV => {
                let target = self.through_mounts(path, true).await?;
                self.session.client.stat(&target).await.map(|of| (target, of))
            }
            found => Ok((path.to_vec(), found?)),
        }
    }

    /// Calls [`Self::existing`] for all arguments, before the command changes the namespace.
    pub async fn each_existing(&self, texts: &[OsString]) -> Vec<Paths> {
        let results = stream::iter(texts).map(|text| self.existing(text.as_bytes()));
        results.buffered(NAMESPACE_REQUESTS_MAX).collect().await
    }

    /// The files that an argument names, in byte order. A path without wildcards is returned even
    /// if it does not exist, so that the command reports that in its own words.
    ///
    /// # Errors
    /// `ENOENT` if a wildcard matches nothing, and `EINVAL` for an invalid or ambiguous argument.
    pub async fn existing(&self, text: &[u8]) -> Paths {
        let Readings { first, alternative } = self.read(text).await?;
        let Some(Alternative { reading: second, entrance, .. }) = alternative else {
            return self.expand(text, &first).await;
        };
        if !self.exists(&entrance).await? {
            return self.expand(text, &second).await;
        }
        let destructive = self.effect == Effect::Destructive;
        if self.exists(&first.path()).await? {
            if destructive && self.exists(&second.path()).await.unwrap_or(false) {
                let [taken, other] = [&first, &second].map(|one| text::path(&one.path()));
                events::warning(format_args!("'{taken}' means bb:{taken}, not bb:{other}"));
            }
            if self.effect == Effect::Saving && self.exists(&second.path()).await? {
                return Ok(vec![first.path(), second.path()]);
            }
            return Ok(vec![first.path()]);
        }
        if !destructive && self.exists(&second.path()).await? {
            return Ok(vec![second.path()]);
        }
        let directories = means_directory(text);
        if !destructive {
            let found = self.matches(&first.parts, directories).await?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        let found = self.matches(&second.parts, directories).await?;
        match (found.is_empty(), destructive) {
            (true, _) => self.expand(text, &first).await,
            (false, false) => Ok(found),
            // Otherwise a repeated `rm` would remove a second file.
            (false, true) => Err(ambiguous(&first, &second)),
        }
    }

    /// The preferred reading of an argument, with wildcard characters taken literally.
    pub async fn literal(&self, text: &[u8]) -> Result<Vec<u8>, Error> {
        let reading = self.read(text).await?.first;
        self.check_cancelled(text, &reading).await?;
        Ok(reading.path())
    }

    /// The paths of an argument whose last component may not exist yet. Only the components before
    /// it can be patterns. With `parents`, they may be missing too, and none is a pattern.
    pub async fn new_names(&self, text: &[u8], parents: bool) -> Paths {
        let Readings { first, alternative } = self.read(text).await?;
        let reading = match alternative {
            None => first,
            Some(Alternative { reading: second, entrance, .. }) => {
                let parent = &first.parts[..first.parts.len().saturating_sub(1)];
                let competes = self.exists(&entrance).await?;
                if (parents && competes) || self.exists(&absolute(parent)).await? {
                    first
                } else if competes && self.effect == Effect::Destructive {
                    return Err(ambiguous(&first, &second));
                } else {
                    second
                }
            }
        };
        self.check_cancelled(text, &reading).await?;
        match reading.parts.split_last() {
            Some((last, parent)) if !parents && parent.iter().any(is_pattern) => {
                let found = require_match(text, self.matches(parent, true).await?)?;
                Ok(found.iter().map(|directory| join(directory, &last.name)).collect())
            }
            _ => Ok(vec![reading.path()]),
        }
    }

    /// The destination of `cp` or `mv`, which must be a single path.
    pub async fn destination(&self, text: &[u8]) -> Result<Vec<u8>, Error> {
        match <[Vec<u8>; 1]>::try_from(self.new_names(text, false).await?) {
            Ok([path]) => Ok(path),
            Err(paths) => {
                let (shown, count) = (text::path(text), paths.len());
                let why = format!("target '{shown}' matches {count} directories; name one of them");
                Err(Error::new(libc::EINVAL, why).at(text))
            }
        }
    }

    /// An error other than absence is returned, because it must not change the choice of a reading.
    async fn exists(&self, path: &[u8]) -> Result<bool, Error> {
        match self.session.client.lstat(path).await {
            Ok(_) => Ok(true),
            Err(error) if is_absent(&error) => Ok(false),
            Err(error) => Err(Error::from(error).cannot("access", path)),
        }
    }

    /// Like [`Self::parse`], but a ".." after a symbolic link leads to the parent of the link's target.
    async fn read(&self, text: &[u8]) -> Result<Readings, Error> {
        let names: Vec<&[u8]> = text.split(|byte| *byte == b'/').collect();
        let Some(last) = names.iter().rposition(|name| *name == b"..") else {
            return self.parse(text);
        };
        for at in (1..=last).filter(|at| names[*at] == b"..") {
            // The reading up to this ".." lists the paths that it has cancelled.
            let Ok(Readings { first, .. }) = self.parse(&names[..=at].join(&b'/')) else {
                continue;
            };
            let Some(cancelled) = first.cancelled.last() else { continue };
            let found = self.session.client.lstat(cancelled).await;
            if !found.is_ok_and(|found| kind_of_mode(found.mode) == Kind::Link) {
                continue;
            }
            let path = join(cancelled, &names[at..=last].join(&b'/'));
            let canonicalizer = Canonicalizer::new(self.session, self);
            let directory = Box::pin(canonicalizer.resolve(&path, true)).await;
            let directory = directory.map_err(|error| error.cannot("access", text))?;
            if directory.kind != Some(Kind::Directory) {
                return Err(Error::from_errno(libc::ENOENT).cannot("access", text));
            }
            let parts =
                [split(&directory.path, false), split(&names[last + 1..].join(&b'/'), true)];
            let first = Reading { parts: parts.concat(), cancelled: Vec::new() };
            return Ok(Readings { first, alternative: None });
        }
        self.parse(text)
    }

    /// Checks that each ".." of the argument follows a directory.
    async fn check_cancelled(&self, text: &[u8], reading: &Reading) -> Result<(), Error> {
        for path in &reading.cancelled {
            let error = match self.session.client.lstat(path).await.map(|a| kind_of_mode(a.mode)) {
                Ok(Kind::Directory) => continue,
                Ok(Kind::Link) => Error::new(
                    libc::EINVAL,
                    "'..' follows a symbolic link; give the full path instead",
                ),
                Ok(_) => Error::from_errno(libc::ENOTDIR),
                Err(error) => error.into(),
            };
            return Err(error.cannot("access", text));
        }
        Ok(())
    }

    async fn expand(&self, text: &[u8], reading: &Reading) -> Paths {
        self.check_cancelled(text, reading).await?;
        let follows = matches!(self.effect, Effect::Harmless | Effect::Saving);
        if !reading.parts.iter().any(is_pattern) {
            let path = self.through_mounts(&reading.path(), follows).await;
            return Ok(vec![path.map_err(|error| Error::from(error).cannot("access", text))?]);
        }
        let found =
            require_match(text, self.matches(&reading.parts, means_directory(text)).await?)?;
        // A match that cannot be followed fails in the command, without stopping the others.
        let followed =
            async |path: Vec<u8>| self.through_mounts(&path, follows).await.unwrap_or(path);
        Ok(stream::iter(found).map(followed).buffered(NAMESPACE_REQUESTS_MAX).collect().await)
    }

    /// The existing files that match `parts`. As in a shell, a directory that cannot be entered has
    /// no matches. Its error is returned only if nothing else matches.
    async fn matches(&self, parts: &[Part], only_directories: bool) -> Paths {
        let (mut found, mut denied) = (vec![b"/".to_vec()], None);
        for (depth, part) in parts.iter().enumerate() {
            let is_last = depth + 1 == parts.len();
            let steps = stream::iter(std::mem::take(&mut found))
                .map(async |directory| (self.step(&directory, part, is_last).await, directory));
            let steps: Vec<_> = steps.buffered(NAMESPACE_REQUESTS_MAX).collect().await;
            for (result, directory) in steps {
                match result {
                    Ok(paths) => found.extend(paths),
                    Err(error) => {
                        skip_or_fail(&error, &self.session.shown(&directory), &mut denied)?;
                    }
                }
            }
        }
        if only_directories {
            let stats = stream::iter(std::mem::take(&mut found))
                .map(async |path| (self.follow(&path).await, path));
            let stats: Vec<_> = stats.buffered(NAMESPACE_REQUESTS_MAX).collect().await;
            for (result, path) in stats {
                match result {
                    Ok((_, of)) if kind_of_mode(of.mode) == Kind::Directory => found.push(path),
                    Ok(_) => {}
                    Err(error) => skip_or_fail(&error, &self.session.shown(&path), &mut denied)?,
                }
            }
        }
        found.sort_unstable();
        denied.filter(|_| found.is_empty()).map_or(Ok(found), Err)
    }

    /// The matches of one component in `directory`. An existing name wins over the pattern.
    async fn step(
        &self,
        directory: &[u8],
        part: &Part,
        is_last: bool,
    ) -> Result<Vec<Vec<u8>>, bb_client::Error> {
        if !is_last && !is_pattern(part) {
            return Ok(vec![join(directory, &part.name)]);
        }
        let directory = &self.through_mounts(directory, true).await?;
        let (client, literal) = (&self.session.client, join(directory, &part.name));
        match client.lstat(&literal).await {
            Ok(_) => return Ok(vec![literal]),
            // A pattern can be longer than any name.
            Err(error)
                if is_pattern(part)
                    && matches!(error.errno(), libc::ENOENT | libc::ENAMETOOLONG) => {}
            Err(error) => return Err(error),
        }
        let names = client.readdir(directory).await?.into_iter().map(|entry| entry.name);
        let names = names.filter(|name| name != b"." && name != b"..");
        let names = names.filter(|name| wildcard::matches(&part.name, name));
        Ok(names.map(|name| join(directory, &name)).collect())
    }
}

/// Fails unless `error` only means that `path` has no matches.
fn skip_or_fail(
    error: &bb_client::Error,
    path: &[u8],
    denied: &mut Option<Error>,
) -> Result<(), Error> {
    let described = || Error::from(error).cannot("access", path);
    if matches!(error.errno(), libc::EACCES | libc::EXDEV | libc::ELOOP) {
        denied.get_or_insert_with(described);
    } else if !is_absent(error) {
        return Err(described());
    }
    Ok(())
}

fn require_match(text: &[u8], found: Vec<Vec<u8>>) -> Paths {
    if found.is_empty() {
        let why = format!("no file in the buffer matches '{}'", text::path(text));
        return Err(Error::new(libc::ENOENT, why).at(text));
    }
    Ok(found)
}

fn ambiguous(first: &Reading, second: &Reading) -> Error {
    let [a, b] = [first, second].map(|reading| text::path(&reading.path()));
    let why = format!("'{a}' is ambiguous; write either bb:{a} or bb:{b}");
    Error::new(libc::EINVAL, why).at(&first.path())
}
