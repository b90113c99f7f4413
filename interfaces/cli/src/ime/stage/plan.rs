//! Decides what happens to each file, before anything is changed.
//!
//! A rule gives a keyword to a path without links. It governs the tree at that path, down to other
//! rules. A symbolic link in a tree that is kept adds a rule for its target, so that DISCARD cannot
//! remove data that the user reaches under another name.

use std::collections::{BTreeMap, BTreeSet};

use bb_client::walk::{BufferTree, Walk};
use bb_staging::paths::canonical::{Canonicalizer, Target};
use bb_staging::paths::wildcard;
use bb_staging::session::Session;
use bb_staging::store::location::ancestors;
use bb_staging::store::tree::{self, Kind, NAMESPACE_REQUESTS_MAX};
use futures_util::stream::{self, StreamExt};

use super::messages::Messages;
use super::policy::{Keyword, is_option};
use super::sources::{Item, Resolvers};
use crate::error::CommandError;
use crate::{output, report};

type Path = Vec<u8>;

/// The work of a command.
pub struct Plan {
    /// The names with a keyword of their own. Each governs its tree down to the next one.
    pub rules: BTreeMap<Path, (Keyword, Kind)>,
    /// True if a listing has failed, and has been reported.
    pub has_reported: bool,
    /// The entries to remove. A directory follows its contents.
    pub removals: Vec<(Path, Kind)>,
}

struct Planner<'a> {
    session: &'a Session,
    links: Canonicalizer<'a>,
    rules: BTreeMap<Path, (Keyword, Kind)>,
    /// The entries without which a name that is kept would no longer resolve.
    waypoints: BTreeSet<Path>,
}

/// Looks up the items and lists their trees. Failures are reported.
pub async fn make(session: &Session, items: &[Item]) -> Plan {
    let resolvers = Resolvers::new(session);
    let links = Canonicalizer::new(session, &resolvers.following);
    let lookups = stream::iter(items).map(async |item| {
        let path = resolvers.of(item.keyword).literal(&item.text).await?;
        let target = links.resolve(&path, item.keyword != Keyword::Discard).await;
        target.map_err(|error| error.cannot("access", &item.text))
    });
    let targets: Vec<_> = lookups.buffered(NAMESPACE_REQUESTS_MAX).collect().await;
    let has_remark = report_remarks(session, items, &targets);
    let mut planner =
        Planner { session, links, rules: BTreeMap::new(), waypoints: BTreeSet::new() };
    // DISCARD is only safe if everything that must be kept is known.
    let (mut is_complete, mut missing) = (true, Vec::new());
    for (item, target) in items.iter().zip(targets) {
        let is_kept = item.keyword != Keyword::Discard;
        match target {
            Err(error) => {
                is_complete &= !is_kept;
                session.report_error(format!("{}{error}", item.name.origin));
            }
            Ok(Target { path, kind, waypoints }) => {
                planner.waypoints.extend(waypoints.into_iter().filter(|_| is_kept));
                match kind {
                    Some(kind) => planner.add_rule(item, &path, kind),
                    None => {
                        report_missing(session, item);
                        // The intended file may be in any tree that is to be discarded.
                        is_complete &= item.keyword <= Keyword::Retain;
                        missing.extend(is_kept.then_some((item, path)));
                    }
                }
            }
        }
    }
    missing.iter().for_each(|(item, path)| planner.spare_surroundings(item, path));
    let failures = session.failures();
    planner.follow_links().await;
    let has_reported = session.failures() > failures;
    let mut removals = Vec::new();
    if has_remark {
        report::warning("nothing is discarded, because a DISCARD line may name files to keep");
    } else if is_complete && !has_reported {
        removals = planner.removals().await;
    } else if !planner.roots(|keyword| keyword == Keyword::Discard).is_empty() {
        report::warning("nothing is discarded, because not all files to keep could be examined");
    }
    Plan { rules: planner.rules, has_reported, removals }
}

/// Reports each line such as `DISCARD tmp and leave results`, and returns whether there is one.
///
/// No list of words covers all remarks, but their words are rarely all files. A line is harmless if
/// none of its names exists, so a finished stage-out can be repeated. One missing word, as in
/// `DISCARD tmp core`, is no condition on the first name.
fn report_remarks(
    session: &Session,
    items: &[Item],
    targets: &[Result<Target, CommandError>],
) -> bool {
    let exists = targets.iter().map(|target| matches!(target, Ok(Target { kind: Some(_), .. })));
    let discards = items.iter().zip(exists).filter(|(item, _)| item.keyword == Keyword::Discard);
    let names: Vec<_> = discards.map(|(item, exists)| (&item.name, exists)).collect();
    let mut messages = Messages::default();
    for line in names.chunk_by(|a, b| a.0.origin == b.0.origin) {
        let mut words = line.iter().filter(|(name, exists)| name.is_plain_word && !exists);
        let word = words.next();
        let may_limit_first =
            words.next().is_some() || word.is_some_and(|(word, _)| is_option(&word.text));
        let at_risk = line[usize::from(!may_limit_first)..].iter().rfind(|(_, exists)| *exists);
        if let Some(((word, _), (at_risk, _))) = word.zip(at_risk) {
            messages.push(format!(
                "{}'{}' is not a file, so it may be a remark or a misspelt keyword, and DISCARD \
                 would remove '{}'; put ' #' before a comment, or quote a name that may be missing",
                word.origin,
                output::path(&word.text),
                output::path(&at_risk.text)
            ));
        }
    }
    messages.lines().into_iter().for_each(|message| session.report_error(message));
    !messages.is_empty()
}

/// A missing name is no failure if there is nothing to copy, so that a stage-out can be repeated.
fn report_missing(session: &Session, Item { keyword, name, text }: &Item) {
    let hint = if wildcard::is_pattern(&name.text) {
        " (wildcards are not expanded)"
    } else if name.text.contains(&b'$') || name.text.starts_with(b"~") {
        " (variables and ~ are not expanded)"
    } else if name.text.contains(&b',') || name.text.contains(&b' ') {
        " (this is one name; separate names with spaces outside quotes)"
    } else {
        ""
    };
    let (origin, shown) = (&name.origin, output::path(text));
    let message = format!("{origin}{keyword} '{shown}': No such file or directory{hint}");
    match keyword {
        Keyword::Discard | Keyword::Retain => report::warning(message),
        _ => session.report_error(message),
    }
}

fn warn_kept(session: &Session, path: &[u8], why: impl std::fmt::Display) {
    let path = &session.shown(path);
    report::warning(format_args!("'{}' is not discarded, because {why}", output::path(path)));
}

impl Planner<'_> {
    fn add_rule(&mut self, item: &Item, path: &[u8], kind: Kind) {
        let (keyword, _) = self.rules.entry(path.to_vec()).or_insert((item.keyword, kind));
        let (lesser, greater) = (item.keyword.min(*keyword), item.keyword.max(*keyword));
        *keyword = greater;
        if lesser == Keyword::Discard && greater != lesser {
            warn_kept(self.session, path, format_args!("{greater} names it too"));
        }
        if kind == Kind::Other && item.keyword > Keyword::Retain {
            let (origin, shown) = (&item.name.origin, output::path(&item.text));
            self.session.report_error(format!("{origin}'{shown}' is not a regular file"));
        }
    }

    /// The name may be a misspelling of a file that the DISCARD around it would remove.
    fn spare_surroundings(&mut self, missing: &Item, path: &[u8]) {
        let Some((root, Keyword::Discard)) = self.governing(path) else { return };
        let name = output::path(&missing.name.text);
        warn_kept(
            self.session,
            root,
            format_args!("{} names the missing '{name}' in it", missing.keyword),
        );
        self.rules.entry(root.to_vec()).and_modify(|(keyword, _)| *keyword = Keyword::Retain);
    }

    /// The path and the keyword of the nearest rule.
    fn governing<'p>(&self, path: &'p [u8]) -> Option<(&'p [u8], Keyword)> {
        ancestors(path).find_map(|at| Some((at, self.rules.get(at)?.0)))
    }

    fn roots(&self, is_wanted: impl Fn(Keyword) -> bool) -> Vec<(Path, Kind)> {
        let rules = self.rules.iter().filter(|(_, (keyword, _))| is_wanted(*keyword));
        rules.map(|(path, (_, kind))| (path.clone(), *kind)).collect()
    }

    /// Lists the trees at `roots` down to other rules, each directory before its contents.
    async fn list(&self, roots: Vec<(Path, Kind)>) -> Vec<(Path, Kind)> {
        let is_own = |path: &[u8]| !self.rules.contains_key(path);
        let source = BufferTree::new(&self.session.client, false).only(&is_own);
        let trees = stream::iter(roots).map(async |(root, kind): (Path, Kind)| {
            if kind != Kind::Directory {
                return vec![(root, kind)];
            }
            let entries = tree::in_buffer(self.session, Walk::new(source, &root));
            // A running job may remove names.
            let report = |error: CommandError| {
                if error.errno() != Some(libc::ENOENT) {
                    self.session.report_error(error);
                }
            };
            tree::reporting(entries, report)
                .filter_map(async |of| (!of.is_leaving).then_some((of.node.path, of.node.kind)))
                .collect()
                .await
        });
        trees.buffered(NAMESPACE_REQUESTS_MAX).concat().await
    }

    /// Adds the rules for the links in the trees that are kept.
    async fn follow_links(&mut self) {
        // The trees of RETAIN matter only for their links into the trees of DISCARD.
        let discards = !self.roots(|keyword| keyword == Keyword::Discard).is_empty();
        let least = if discards { Keyword::Retain } else { Keyword::Sync };
        let mut roots = self.roots(|keyword| keyword >= least);
        let named: BTreeSet<Path> = self.rules.keys().cloned().collect();
        while !roots.is_empty() {
            let entries = self.list(std::mem::take(&mut roots)).await;

            let lookups = stream::iter(entries.iter().filter(|(_, kind)| *kind == Kind::Link))
                .map(async |(link, _)| (link, self.links.resolve(link, true).await));
            let targets: Vec<_> = lookups.buffered(NAMESPACE_REQUESTS_MAX).collect().await;
            for (link, target) in targets {
                roots.extend(self.add_linked(link, target, &named));
            }
        }
    }

    /// Gives a link's keyword to its target. Returns the target if its tree must be listed.
    fn add_linked(
        &mut self,
        link: &[u8],
        target: Result<Target, CommandError>,
        named: &BTreeSet<Path>,
    ) -> Option<(Path, Kind)> {
        let Target { path, kind, waypoints } = match target {
            Ok(target) => target,
            Err(error) if matches!(error.errno(), Some(libc::EXDEV | libc::ELOOP)) => return None,
            Err(error) => {
                self.session.report_error(error.cannot("follow", &self.session.shown(link)));
                return None;
            }
        };
        let (kind, (_, keyword)) = (kind?, self.governing(link)?);
        self.waypoints.extend(waypoints);
        match self.governing(&path) {
            Some((_, Keyword::Discard)) => {
                let link = output::path(&self.session.shown(link));
                warn_kept(self.session, &path, format_args!("the link '{link}' leads to it"));
            }
            Some((root, other)) if other >= keyword || named.contains(root) => return None,
            _ => {}
        }
        self.rules.insert(path.clone(), (keyword, kind));
        Some((path, kind))
    }

    async fn removals(&self) -> Vec<(Path, Kind)> {
        let kept = self.rules.iter().filter(|(_, (keyword, _))| *keyword != Keyword::Discard);
        let kept = kept.map(|(path, _)| path).chain(&self.waypoints);
        let needed: BTreeSet<&[u8]> = kept.flat_map(|path| ancestors(path)).collect();
        let mut entries = self.list(self.roots(|keyword| keyword == Keyword::Discard)).await;
        entries.retain(|(path, _)| !needed.contains(path.as_slice()));
        entries.sort_by_cached_key(|(path, _)| std::cmp::Reverse(ancestors(path).count()));
        entries
    }
}
