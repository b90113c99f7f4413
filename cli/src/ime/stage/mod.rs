//! `ime-stage-in` and `ime-stage-out`, which the scripts of the same names start.
//!
//! | module | purpose |
//! |---|---|
//! | `arguments` | the command lines |
//! | `policy` | the syntax of policy files and directives |
//! | `sources` | reading those, and finding all mistakes |
//! | `plan` | the keyword of each file, if names overlap |
//! | `trees` | starting and ending trees |
//! | `messages` | the limit on messages about a policy |
//! | `check` | `--check` without a cluster |
//! | `resident` | the check at the end of a stage-in |

mod arguments;
mod check;
pub mod messages;
mod plan;
pub mod policy;
mod resident;
mod sources;
mod trees;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsString;

use bb_proto::meta::Residency;
use futures_util::stream::{self, StreamExt};

use self::arguments::Options;
pub use self::arguments::{StageIn, StageOut};
use self::policy::Keyword;
use super::Tool;
use super::arguments::Common;
use super::connect::with_session;
use crate::location::ancestors;
use crate::publish::{self, Manner};
use crate::residency::{self, Feedback, Task};
use crate::session::Session;
use crate::tree::{Kind, NAMESPACE_REQUESTS_MAX};
use crate::{output, report};

/// The maximum number of files that are being copied.
const TRANSFERS_IN_FLIGHT: usize = 64;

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
        self.options
            .run(Self::NAME, &arguments, |keyword| keyword == Keyword::In || keyword.is_tree())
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
        self.options.run(Self::NAME, &self.arguments(), |keyword| keyword != Keyword::In)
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
                self.perform(session, items, is_own(Keyword::In)).await;
            }
        };
        if self.check && !self.wait {
            return check::run(name, &common, &run);
        }
        with_session(name, &common, async |session| run(Some(session)).await)
    }

    async fn perform(&self, session: &Session, items: Vec<sources::Item>, is_stage_in: bool) {
        let (trees, items): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|it| it.keyword.is_tree());
        let mut plan = plan::make(session, &items).await;
        if is_stage_in {
            self.transfer(session, &plan, &BTreeSet::new()).await;
            return trees::start(session, &trees, self.verbose).await;
        }
        // A file that is discarded from a write-back tree must not reach the backing file system.
        let write_back = session.client.write_back_trees().await.unwrap_or_default();
        let is_root = |path: &[u8]| write_back.iter().any(|tree| tree.path == path);
        let is_inside = |(path, _): &mut (Vec<u8>, Kind)| ancestors(path).skip(1).any(is_root);
        self.discard(session, &Vec::from_iter(plan.removals.extract_if(.., is_inside))).await;
        let manner = Manner { recursive: true, waits: true, has_bar: false };
        let failed = publish::publish(session, &plan.directories, manner).await.failed;
        self.transfer(session, &plan, &failed).await;
        // The job's output is synced first. A tree must end before its root is discarded.
        trees::release(session, &trees, self.verbose).await;
        self.discard(session, &plan.removals).await;
    }

    /// Copies the plan's files, except those that have `failed` already.
    async fn transfer(&self, session: &Session, plan: &plan::Plan, failed: &BTreeSet<Vec<u8>>) {
        let loaded = RefCell::new(Vec::new());
        stream::iter(plan.transfers.iter().filter(|(path, _)| !failed.contains(path)))
            .for_each_concurrent(TRANSFERS_IN_FLIGHT, async |(path, keyword)| {
                let first =
                    if *keyword == Keyword::In { Residency::Prestage } else { Residency::Sync };
                let is_done = self.apply(session, first, path).await;
                if is_done && *keyword == Keyword::In {
                    loaded.borrow_mut().push(path.as_slice());
                } else if is_done && *keyword == Keyword::Purge {
                    // This purge drops only clean data, so it also spares a write after the sync.
                    self.apply(session, Residency::Purge, path).await;
                }
            })
            .await;
        resident::warn_if_evicted(session, &loaded.into_inner()).await;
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

    /// Runs an operation on one file, and returns whether it succeeded.
    async fn apply(&self, session: &Session, residency: Residency, path: &[u8]) -> bool {
        let task = Task {
            keep: residency == Residency::Prestage,
            feedback: if self.verbose { Feedback::Lines } else { Feedback::Silent },
            ..super::transfer::task(residency, true)
        };
        let file = || stream::iter([Ok(path.to_vec())]).boxed_local();
        residency::apply(session, &task, &file).await["files"] == 1
    }

    fn report_removal(&self, session: &Session, path: &[u8], removed: bb_client::Result<()>) {
        match removed {
            Err(error) if error.errno() != libc::ENOENT => {
                session.report_path_error("discard", path, &error);
            }
            _ if self.verbose => {
                session.print(format!("discard '{}': done", output::path(&session.shown(path))));
            }
            _ => {}
        }
    }
}
