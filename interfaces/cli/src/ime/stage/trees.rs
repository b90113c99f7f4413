//! The keywords CACHE_TREE and WRITE_BACK_TREE: a stage-in starts a tree, and the stage-out ends it.
//! It also starts the keeps of KEEP, which outlast the job.

use std::time::Duration;

use bb_client::{TreeInfo, TreeMode, TreeState};
use bb_staging::error::explain;
use bb_staging::paths::Resolver;
use bb_staging::paths::canonical::{Canonicalizer, Target};
use bb_staging::session::Session;
use bb_staging::store::location::ancestors;
use bb_staging::store::tree::Kind;

use super::policy::Keyword;
use super::sources::{Item, Resolvers};
use crate::error::CommandError;
use crate::{console, output, report, trees};

/// The files of a killed job stay open until the servers end its sessions.
const CLOSE_WAIT: Duration = Duration::from_secs(90);

/// The result for `--verbose`.
type Outcome = Result<String, CommandError>;

/// Starts a tree at each directory, unless a tree contains it already.
pub async fn start(session: &Session, items: &[Item], verbose: bool) {
    let verb =
        |keyword| if keyword == Keyword::Cache { "cache" } else { "start a write-back tree at" };
    for_each(session, items, (verb, verbose), true, async |keyword, target, tree| match tree {
        _ if target.kind.is_none() => Err(CommandError::from_errno(libc::ENOENT)),
        _ if target.kind != Some(Kind::Directory) => Err(CommandError::from_errno(libc::ENOTDIR)),
        Some(tree) if tree.state() != TreeState::Ending && !is_own(&tree, &target) => {
            Ok(format!("already in {}", described(session, &tree)))
        }
        _ if keyword == Keyword::WriteBack => start_write_back(session, &target.path).await,
        _ => session.client.cache_tree(&target.path).await.map(|_| "done".into()).map_err(explain),
    })
    .await;
}

/// Keeps each directory, and waits until it is loaded.
pub async fn keep(session: &Session, items: &[Item], verbose: bool) {
    for_each(session, items, (|_| "keep", verbose), false, async |keyword, target, _| {
        let Keyword::Keep(seconds) = keyword else { return Ok("nothing kept".into()) };
        if target.kind.is_none() {
            return Err(CommandError::from_errno(libc::ENOENT));
        }
        let keep = crate::keep::start(session, &target.path, seconds).await?;
        Ok(format!("until {}", output::time_ms(keep.expires_ms)))
    })
    .await;
}

/// A job that continues an earlier one finds its output there, and can run without the tree.
async fn start_write_back(session: &Session, path: &[u8]) -> Outcome {
    match session.client.write_back_tree(path).await {
        Err(error) if error.errno() == libc::ENOTEMPTY => {
            let path = output::path(&session.shown(path));
            report::warning(format_args!(
                "'{path}' is not empty, so it stays an ordinary directory"
            ));
            Ok("nothing started".into())
        }
        started => started.map(|_| "done".into()).map_err(explain),
    }
}

/// Ends the user's own tree at each directory. A missing tree is no failure, so that a stage-out
/// can be repeated. After a failure, a write-back tree stays.
pub async fn release(session: &Session, items: &[Item], verbose: bool) {
    let has_failed = session.failures() > 0;
    for_each(session, items, (|_| "release", verbose), false, async |keyword, target, tree| {
        let mode = if keyword == Keyword::Cache { TreeMode::Cached } else { TreeMode::WriteBack };
        let why = match tree {
            Some(tree) if !is_own(&tree, &target) => {
                format!("it is in {}", described(session, &tree))
            }
            Some(tree) if tree.mode() == TreeMode::WriteBack && tree.mode() == mode && has_failed => {
                let path = output::path(&session.shown(&tree.path));
                report::warning(format_args!("the write-back tree '{path}' stays; repeat the stage-out, or run `bbctl tree off`"));
                "the stage-out has failed".to_owned()
            }
            Some(tree) if tree.mode() == mode => match end(session, &tree).await {
                Err(error) if error.errno() == libc::EINVAL => "its tree has just ended".to_owned(),
                ended => return ended.map(|_| "done".into()).map_err(explain),
            },
            _ => format!("it is not a {} tree", mode.name()),
        };
        Ok(format!("nothing released, because {why}"))
    })
    .await;
}

async fn end(session: &Session, tree: &TreeInfo) -> Result<TreeInfo, bb_client::Error> {
    let (deadline, mut has_warned) = (session.rt.now() + CLOSE_WAIT, false);
    loop {
        match trees::end(session, &tree.path, false).await {
            Err(error) if error.errno() == libc::EBUSY && session.rt.now() < deadline => {
                if !std::mem::replace(&mut has_warned, true) {
                    let (path, seconds) =
                        (output::path(&session.shown(&tree.path)), CLOSE_WAIT.as_secs());
                    report::warning(format_args!(
                        "waiting up to {seconds} s for the open files in '{path}'"
                    ));
                }
                session.rt.sleep(Duration::from_secs(1)).await;
            }
            ended => return ended,
        }
    }
}

fn is_own(tree: &TreeInfo, target: &Target) -> bool {
    // SAFETY: geteuid has no preconditions.
    tree.path == target.path && tree.uid == unsafe { libc::geteuid() }
}

fn described(session: &Session, tree: &TreeInfo) -> String {
    format!("the tree '{}' of user {}", output::path(&session.shown(&tree.path)), tree.uid)
}

/// Resolves a directory. With `creates`, it makes the missing ones on the way.
async fn resolve(
    session: &Session,
    resolver: &Resolver<'_>,
    text: &[u8],
    creates: bool,
) -> Result<Target, CommandError> {
    let (path, mut made) = (resolver.literal(text).await?, None);
    loop {
        let target = Canonicalizer::new(session, resolver).resolve(&path, true).await?;
        if !creates || target.kind.is_some() {
            return Ok(target);
        }
        if made.as_ref() == Some(&target.path) {
            return Err(CommandError::from_errno(libc::ENOTDIR));
        }
        match session.client.mkdir(&target.path, 0o777).await {
            Err(error) if error.errno() != libc::EEXIST => return Err(error.into()),
            _ => made = Some(target.path),
        }
    }
}

/// Calls `act` with each item's directory and the tree that contains it, and reports the outcome.
async fn for_each(
    session: &Session,
    items: &[Item],
    (verb, verbose): (impl Fn(Keyword) -> &'static str, bool),
    creates: bool,
    act: impl AsyncFn(Keyword, Target, Option<TreeInfo>) -> Outcome,
) {
    let resolver = Resolvers::new(session).following;
    let mut targets = Vec::new();
    for item in items {
        let creates = creates && item.keyword == Keyword::WriteBack;
        targets.push((item, resolve(session, &resolver, &item.text, creates).await));
    }
    // Trees do not nest, so an outer directory must come first.
    targets.sort_by_key(|(_, target)| target.as_ref().ok().map(|it| ancestors(&it.path).count()));
    for (Item { keyword, name, text }, target) in targets {
        let verb = verb(*keyword);
        let outcome = async {
            let target = target?;
            let mut trees = session.client.trees().await.map_err(explain)?.into_iter();
            let tree = trees.find(|tree| ancestors(&target.path).any(|path| path == tree.path));
            act(*keyword, target, tree).await
        };
        match outcome.await {
            Ok(result) if verbose => {
                console::print(format!("{verb} '{}': {result}", output::path(text)));
            }
            Ok(_) => {}
            Err(error) => {
                session.report_error(format!("{}{}", name.origin, error.cannot(verb, text)));
            }
        }
    }
}
