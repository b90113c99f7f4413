//! `bbctl tree`.

use std::ffi::OsString;
use std::time::Duration;

use bb_client::{Error, Place, TreeInfo, TreeMode, TreeState};
use bb_health::table::{Table, left, right};
use bb_proto::meta::Residency;
use bb_staging::error::explain;
use bb_staging::paths::{self, Effect};
use bb_staging::residency::Task;
use bb_staging::session::Session;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::{console, output, report};

const FAILOVER_WAIT: Duration = Duration::from_secs(90);
const TABLE: Table<4> =
    Table([left("mode", 10), left("state", 8), right("uid", 7), left("path", 0)]);

/// The commands of `tree`.
#[derive(Subcommand, Debug)]
pub enum TreeCommand {
    /// Cache the names, attributes and small files below directories that you own
    Cached(Roots),
    /// Keep all names below empty directories that you own in the buffer, until a sync
    WriteBack(Roots),
    /// List your trees, and those in directories that you can list
    List,
    /// Discard the state of cached trees, after a direct change on the backing file system
    Refresh(Roots),
    /// End trees; a write-back tree is synced first, and then leaves the buffer
    Off {
        #[command(flatten)]
        roots: Roots,
        /// End a write-back tree although files are open, and discard the files that cannot be synced
        #[arg(long)]
        force: bool,
    },
}

/// The roots of trees.
#[derive(Args, Debug)]
pub struct Roots {
    /// Directories in the buffer
    #[arg(required = true, value_name = "DIRECTORY")]
    pub directories: Vec<OsString>,
}

/// Runs the command, and returns the number of failures.
pub async fn run(session: &Session, command: &TreeCommand) -> u64 {
    report::hold_errors();
    let client = &session.client;
    let (operation, trees) = match command {
        TreeCommand::List => ("list", list(session).await),
        TreeCommand::Cached(roots) => {
            ("cached", roots.each(session, "cache", async |at| client.cache_tree(at).await).await)
        }
        TreeCommand::WriteBack(roots) => {
            let start = async |at: &[u8]| client.write_back_tree(at).await;
            ("write-back", roots.each(session, "start a write-back tree at", start).await)
        }
        TreeCommand::Refresh(roots) => {
            let refresh = async |at: &[u8]| client.refresh_tree(at).await;
            ("refresh", roots.each(session, "refresh", refresh).await)
        }
        TreeCommand::Off { roots, force } => (
            "off",
            roots.each(session, "turn off", async |at| end(session, at, *force).await).await,
        ),
    };
    let has_table = matches!(command, TreeCommand::List) && !report::is_json();
    if has_table && !trees.is_empty() {
        console::print(TABLE.heading());
    }
    let mut objects = Vec::new();
    for tree in &trees {
        let state = match command {
            TreeCommand::Off { .. } => "off",
            TreeCommand::List if is_missing(session, tree).await => "missing",
            _ => tree.state().name(),
        };
        let (path, mode) = (output::json_path(&tree.path), tree.mode().name());
        if has_table {
            console::print(TABLE.row([&mode, &state, &tree.uid, &output::path(&tree.path)]));
        }
        objects.push(json!({ "path": path, "mode": mode, "state": state, "uid": tree.uid }));
    }
    let (trees, failed) = (Value::from(objects), session.failures());
    console::print_summary(json!({ "operation": operation, "trees": trees, "failed": failed }));
    session.failures()
}

/// Ends a tree. A write-back tree is published first, which shows the progress and the paths that
/// fail, and keeps its other users waiting only for the rest.
pub async fn end(session: &Session, root: &[u8], force: bool) -> Result<TreeInfo, Error> {
    let client = &session.client;
    let failures = session.failures();
    // The user may have given the previous path of a moved tree.
    let tree = client.tree_at(root).await?;
    let root = &tree.path;
    if tree.mode() == TreeMode::WriteBack
        && tree.state() == TreeState::Active
        && client.access(root, libc::R_OK.cast_unsigned()).await.is_ok()
    {
        let task = Task { shows_progress: true, ..Task::new(Residency::Sync) };
        task.publish(session, std::slice::from_ref(root)).await;
    }
    match session.failures() - failures {
        0 if force => end_or_abandon(session, root).await,
        _ if force => abandon(session, root).await,
        0 => end_patiently(session, root).await,
        _ => {
            let detail =
                "the sync has failed; repeat the command, or discard those files with --force";
            Err(Error::Errno { errno: libc::EIO, detail: detail.to_owned() })
        }
    }
}

/// The caller's sync has skipped the private files of other users. Only an ordinary end reports a
/// failure of those.
async fn end_or_abandon(session: &Session, root: &[u8]) -> Result<TreeInfo, Error> {
    let refusal = match session.client.end_tree(root).await {
        Ok(tree) => return Ok(tree),
        Err(refusal) => refusal,
    };
    let tree = abandon(session, root).await?;
    if refusal.errno() == libc::EIO {
        let detail = "files that you cannot see were discarded, or had a conflict".to_owned();
        session
            .report_error(explain(Error::Errno { errno: libc::EIO, detail }).cannot("sync", root));
    }
    Ok(tree)
}

async fn abandon(session: &Session, root: &[u8]) -> Result<TreeInfo, Error> {
    let tree = session.client.abandon_tree(root).await?;
    let rescued = [&tree.path[..], b"/lost+found"].concat();
    if session.client.lookup(Place::NoFollow(&rescued)).await.is_ok() {
        report::warning(format_args!("data without a name is in '{}'", output::path(&rescued)));
    }
    Ok(tree)
}

/// After a failover, the servers need a minute to learn which files are open.
async fn end_patiently(session: &Session, root: &[u8]) -> Result<TreeInfo, Error> {
    let (deadline, mut has_warned) = (session.rt.now() + FAILOVER_WAIT, false);
    loop {
        match session.client.end_tree(root).await {
            Err(error) if error.errno() == libc::EAGAIN && session.rt.now() < deadline => {
                if !std::mem::replace(&mut has_warned, true) {
                    report::warning(format_args!("waiting: {}", explain(error)));
                }
                session.rt.sleep(Duration::from_secs(1)).await;
            }
            ended => return ended,
        }
    }
}

async fn list(session: &Session) -> Vec<TreeInfo> {
    let report = |error| session.report_error(explain(error).context("cannot list the trees"));
    let mut trees = session.client.trees().await.map_err(report).unwrap_or_default();
    trees.retain(|tree| !tree.path.is_empty());
    trees
}

/// True if the caller can see that an active tree's root is no longer at its path.
async fn is_missing(session: &Session, tree: &TreeInfo) -> bool {
    tree.state() == TreeState::Active
        && match session.client.lookup(Place::NoFollow(&tree.path)).await {
            Ok(entry) => tree.fids.last() != Some(&entry.handle.fid().into()),
            Err(error) => matches!(error.errno(), libc::ENOENT | libc::ENOTDIR),
        }
}

impl Roots {
    async fn each(
        &self,
        session: &Session,
        doing: &str,
        call: impl AsyncFn(&[u8]) -> Result<TreeInfo, Error>,
    ) -> Vec<TreeInfo> {
        let mut trees = Vec::new();
        for path in paths::existing(session, &self.directories, Effect::Harmless).await {
            match call(&path).await {
                Ok(tree) => trees.push(tree),
                Err(error) => session.report_error(explain(error).cannot(doing, &path)),
            }
        }
        trees
    }
}
