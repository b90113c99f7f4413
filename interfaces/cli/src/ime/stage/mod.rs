//! `ime-stage-in` and `ime-stage-out`, which the scripts of the same names start.
//!
//! | module | purpose |
//! |---|---|
//! | `arguments` | the command lines |
//! | `policy` | the syntax of policy files and directives |
//! | `sources` | reading those, and finding all mistakes |
//! | `plan` | the keyword of each file, if names overlap |
//! | `trees` | starting and ending trees, and starting keeps |
//! | `scratch` | a job's scratch directory |
//! | `messages` | the limit on messages about a policy |
//! | `check` | `--check` without a cluster |

mod arguments;
mod check;
pub mod messages;
mod plan;
pub mod policy;
mod scratch;
mod sources;
mod trees;

use std::cell::RefCell;
use std::ffi::OsString;
use std::future::ready;

use bb_client::walk::{BufferTree, Node, Walk};
use bb_proto::meta::Residency;
use bb_staging::residency::{Step, Task};
use bb_staging::session::Session;
use bb_staging::store::location::ancestors;
use bb_staging::store::tree::{self, Entries, Entry, Kind, NAMESPACE_REQUESTS_MAX};
use futures_util::stream::{self, StreamExt};

use self::arguments::Options;
use self::policy::Keyword;
use super::Tool;
use super::arguments::Common;
use super::connect::with_session;
use crate::residency::print_step;
use crate::{console, output, report};

pub use self::arguments::{StageIn, StageOut};

/// The names on a command line, by keyword.
type Arguments<'a> = [(Keyword, &'a Vec<OsString>)];

impl Tool for StageIn {
    const NAME: &'static str = "ime-stage-in";

    fn stops_at_mistakes(&self) -> bool {
        true
    }

    fn mistakes(&self) -> Vec<String> {
        self.options.mistakes(&[(Keyword::In, &self.names)])
    }

    fn run(&self) -> u64 {
        let arguments = [(Keyword::In, &self.names)];
        self.options.run(
            Self::NAME,
            &arguments,
            |keyword| {
                keyword == Keyword::In
                    || keyword.is_tree()
                    || keyword.is_keep()
                    || keyword.is_scratch()
            },
            false,
        )
    }

    fn found_mistakes(&self) -> bool {
        self.options.has_mistakes.get()
    }
}

impl StageOut {
    fn arguments(&self) -> [(Keyword, &Vec<OsString>); 4] {
        [
            (Keyword::Sync, &self.names),
            (Keyword::Sync, &self.sync),
            (Keyword::Purge, &self.purge),
            (Keyword::Discard, &self.discard),
        ]
    }
}

impl Tool for StageOut {
    const NAME: &'static str = "ime-stage-out";

    fn stops_at_mistakes(&self) -> bool {
        true
    }

    fn mistakes(&self) -> Vec<String> {
        self.options.mistakes(&self.arguments())
    }

    fn run(&self) -> u64 {
        self.options.run(
            Self::NAME,
            &self.arguments(),
            |keyword| keyword != Keyword::In && !keyword.is_keep(),
            !self.no_discard,
        )
    }

    fn found_mistakes(&self) -> bool {
        self.options.has_mistakes.get()
    }
}

impl Options {
    fn mistakes(&self, arguments: &Arguments<'_>) -> Vec<String> {
        let has_policy = !self.policy_file.is_empty() || self.job_script.is_some();
        let mistake = if !has_policy && arguments.iter().all(|(_, names)| names.is_empty()) {
            "a name or a policy file is required"
        } else if self.directory.as_ref().is_some_and(|directory| directory.is_empty()) {
            "the directory of -C is empty"
        } else {
            return Vec::new();
        };
        vec![mistake.to_owned()]
    }

    fn run(
        &self,
        name: &'static str,
        arguments: &Arguments<'_>,
        is_own: fn(Keyword) -> bool,
        discards: bool,
    ) -> u64 {
        let given = || {
            let lists = arguments.iter();
            lists.flat_map(|(keyword, names)| names.iter().map(move |name| (*keyword, name)))
        };
        // These paths select among the mounts of several clusters.
        let mut paths: Vec<OsString> = given().map(|(_, name)| name.clone()).collect();
        paths.push(self.directory.clone().unwrap_or_else(|| ".".into()));
        let common = Common::new(self.config_file.clone(), paths);
        let run = async |session: Option<&Session>| {
            let given = given().map(|(keyword, name)| (keyword, sources::argument(name)));
            let Some(items) = sources::items(session, self, given.collect(), is_own).await else {
                report::error("nothing was done");
                return self.has_mistakes.set(true);
            };
            if let Some(session) = session.filter(|_| !self.check) {
                self.perform(session, items, is_own(Keyword::In), discards).await;
            }
        };
        if self.check && !self.wait {
            return check::run(&common, &run);
        }
        with_session(name, &common, async |session| run(Some(session)).await)
    }

    async fn perform(
        &self,
        session: &Session,
        items: Vec<sources::Item>,
        is_stage_in: bool,
        discards: bool,
    ) {
        let (trees, items): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|it| it.keyword.is_tree());
        let (keeps, items): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| item.keyword.is_keep());
        let (scratch, items): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| item.keyword.is_scratch());
        if is_stage_in {
            // A job whose size does not fit fails before it has loaded anything.
            scratch::start(session, &scratch, self.verbose).await;
            if session.failures() > 0 {
                return;
            }
        } else {
            scratch::remove(session, &scratch, self.verbose).await;
        }
        let mut plan = plan::make(session, &items).await;
        if is_stage_in {
            self.apply(session, &plan, Residency::Prestage, &[Keyword::In]).await;
            // The tree of a keep would prevent the trees inside it.
            trees::start(session, &trees, self.verbose).await;
            return trees::keep(session, &keeps, self.verbose).await;
        }
        if !discards {
            plan.removals.clear();
        }
        // A file that is discarded from a write-back tree must not reach the backing file system.
        let write_back = session.client.write_back_trees().await.unwrap_or_default();
        let is_root = |path: &[u8]| write_back.iter().any(|tree| tree.path == path);
        let is_inside = |(path, _): &mut (Vec<u8>, Kind)| ancestors(path).skip(1).any(is_root);
        self.discard(session, &Vec::from_iter(plan.removals.extract_if(.., is_inside))).await;
        let mut synced =
            self.apply(session, &plan, Residency::Sync, &[Keyword::Sync, Keyword::Purge]).await;
        synced.retain(|path| {
            let rule = ancestors(path).find_map(|above| plan.rules.get(above));
            matches!(rule, Some((Keyword::Purge, _)))
        });
        // This purge drops only clean data, so it also spares a write after the sync.
        self.run_task(session, Residency::Purge, &[b"/".to_vec()], &|_| known_files(&synced)).await;
        // The job's output is synced first. A tree must end before its root is discarded.
        trees::release(session, &trees, self.verbose).await;
        self.discard(session, &plan.removals).await;
    }

    /// Runs an operation on the files that the `keywords` govern, and returns those that succeeded.
    async fn apply(
        &self,
        session: &Session,
        plan: &plan::Plan,
        residency: Residency,
        keywords: &[Keyword],
    ) -> Vec<Vec<u8>> {
        let rules = plan.rules.iter().filter(|(_, (keyword, _))| keywords.contains(keyword));
        let roots: Vec<_> = rules.map(|(path, _)| path.clone()).collect();
        let is_own = |path: &[u8]| !plan.rules.contains_key(path);
        let walker = |root: &[u8]| {
            if plan.rules[root].1 == Kind::File {
                return stream::iter([Ok(entry(root, libc::S_IFREG))]).boxed_local();
            }
            let source = BufferTree::new(&session.client, true).only(&is_own);
            let entries = tree::in_buffer(session, Walk::new(source, root));
            entries.filter(|entry| ready(entry.is_ok() || !plan.has_reported)).boxed_local()
        };
        self.run_task(session, residency, &roots, &walker).await
    }

    async fn run_task<'a>(
        &self,
        session: &Session,
        residency: Residency,
        roots: &[Vec<u8>],
        walker: &dyn Fn(&[u8]) -> Entries<'a>,
    ) -> Vec<Vec<u8>> {
        let done = RefCell::new(Vec::new());
        let watcher = |residency, path: &[u8], step: Step<'_>| {
            if self.verbose {
                print_step(session, residency, path, &step);
            }
            if matches!(step, Step::Done(_)) {
                done.borrow_mut().push(path.to_vec());
            }
        };
        let walker = |root: &[u8]| -> Entries<'_> { walker(root) };
        let task = Task {
            // The job can still run.
            must_fit: false,
            walker: Some(&walker),
            watcher: Some(&watcher),
            ..Task::new(residency)
        };
        task.run(session, roots).await;
        done.take()
    }

    /// Removes the names of one depth concurrently, and reports them in the order of the plan.
    async fn discard(&self, session: &Session, removals: &[(Vec<u8>, Kind)]) {
        let depth = |(path, _): &(Vec<u8>, Kind)| ancestors(path).count();
        let remove = async |(path, kind): &(Vec<u8>, Kind)| match kind {
            Kind::Directory => session.client.rmdir(path).await,
            _ => session.client.unlink(path).await,
        };
        for level in removals.chunk_by(|a, b| depth(a) == depth(b)) {
            let results = stream::iter(level).map(&remove).buffered(NAMESPACE_REQUESTS_MAX);
            let mut results = results.zip(stream::iter(level));
            while let Some((removed, (path, _))) = results.next().await {
                self.report_removal(session, path, removed);
            }
        }
    }

    fn report_removal(&self, session: &Session, path: &[u8], removed: bb_client::Result<()>) {
        match removed {
            Err(error) if error.errno() != libc::ENOENT => {
                session.report_path_error("discard", path, &error);
            }
            _ if self.verbose => {
                console::print(format!("discard '{}': done", output::path(&session.shown(path))));
            }
            _ => {}
        }
    }
}

/// A step of a walk for a name whose type is known, which saves a request.
fn entry(path: &[u8], mode: u32) -> Entry {
    Entry { node: Node::new(path.to_vec(), mode, 0, None), is_leaving: false }
}

/// A walk of the root that shows only these files.
fn known_files(paths: &[Vec<u8>]) -> Entries<'_> {
    let files = paths.iter().map(|path| entry(path, libc::S_IFREG));
    stream::iter([entry(b"/", libc::S_IFDIR)].into_iter().chain(files).map(Ok)).boxed_local()
}
