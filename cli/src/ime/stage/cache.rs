//! The keyword CACHE_TREE: a stage-in starts a cached tree, and the stage-out releases it.

use bb_client::{TreeInfo, TreeState};

use super::sources::{Item, Resolvers};
use crate::cached_trees::explain;
use crate::error::CommandError;
use crate::location::ancestors;
use crate::output;
use crate::paths::canonical::{Canonicalizer, Target};
use crate::session::Session;
use crate::tree::Kind;

/// The result for `--verbose`.
type Outcome = Result<String, CommandError>;

/// Caches each directory, unless a tree contains it already.
pub async fn start(session: &Session, items: &[Item], verbose: bool) {
    for_each(session, items, "cache", verbose, async |target, tree| match tree {
        _ if target.kind.is_none() => Err(CommandError::from_errno(libc::ENOENT)),
        _ if target.kind != Some(Kind::Directory) => Err(CommandError::from_errno(libc::ENOTDIR)),
        Some(tree) if tree.state() != TreeState::Ending && !is_own(&tree, &target) => {
            Ok(format!("already in {}", described(session, &tree)))
        }
        _ => session.client.cache_tree(&target.path).await.map(|_| "done".into()).map_err(explain),
    })
    .await;
}

/// Ends the user's own tree at each directory. A missing tree is no failure, so that a stage-out
/// can be repeated.
pub async fn release(session: &Session, items: &[Item], verbose: bool) {
    for_each(session, items, "release", verbose, async |target, tree| {
        let why = match tree {
            Some(tree) if !is_own(&tree, &target) => {
                format!("it is in {}", described(session, &tree))
            }
            Some(tree) => match session.client.end_tree(&tree.path).await {
                Err(error) if error.errno() == libc::EINVAL => "its tree has just ended".to_owned(),
                ended => return ended.map(|_| "done".into()).map_err(explain),
            },
            None => "it is not a cached tree".to_owned(),
        };
        Ok(format!("nothing released, because {why}"))
    })
    .await;
}

fn is_own(tree: &TreeInfo, target: &Target) -> bool {
    // SAFETY: geteuid has no preconditions.
    tree.path == target.path && tree.uid == unsafe { libc::geteuid() }
}

fn described(session: &Session, tree: &TreeInfo) -> String {
    format!("the tree '{}' of user {}", output::path(&session.shown(&tree.path)), tree.uid)
}

/// Calls `act` with each item's directory and the tree that contains it, and reports the outcome.
async fn for_each(
    session: &Session,
    items: &[Item],
    verb: &str,
    verbose: bool,
    act: impl AsyncFn(Target, Option<TreeInfo>) -> Outcome,
) {
    let resolver = Resolvers::new(session).following;
    let links = Canonicalizer::new(session, &resolver);
    let mut targets = Vec::new();
    for item in items {
        let target = async { links.resolve(&resolver.literal(&item.text).await?, true).await };
        targets.push((item, target.await));
    }
    // Trees do not nest, so an outer directory must come first.
    targets.sort_by_key(|(_, target)| target.as_ref().ok().map(|it| ancestors(&it.path).count()));
    for (Item { name, text, .. }, target) in targets {
        let outcome = async {
            let target = target?;
            let mut trees = session.client.trees().await.map_err(explain)?.into_iter();
            let tree = trees.find(|tree| ancestors(&target.path).any(|path| path == tree.path));
            act(target, tree).await
        };
        match outcome.await {
            Ok(result) if verbose => {
                session.print(format!("{verb} '{}': {result}", output::path(text)));
            }
            Ok(_) => {}
            Err(error) => {
                session.report_error(format!("{}{}", name.origin, error.cannot(verb, text)));
            }
        }
    }
}
