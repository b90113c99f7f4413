//! `bbctl tree`.

use std::ffi::OsString;

use bb_client::{Error, Place, TreeInfo, TreeState};
use bb_health::table::{Table, left, right};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::error::CommandError;
use crate::paths::{self, Effect};
use crate::session::Session;
use crate::{output, report};

const TABLE: Table<4> =
    Table([left("mode", 7), left("state", 8), right("uid", 7), left("path", 0)]);

/// The commands of `tree`.
#[derive(Subcommand, Debug)]
pub enum TreeCommand {
    /// Cache the names, attributes and small files below directories that you own
    Cached(Roots),
    /// List the trees of all users
    List,
    /// Discard the cached state of trees, after a direct change on the backing file system
    Refresh(Roots),
    /// Stop caching trees; their files stay as they are
    Off(Roots),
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
        TreeCommand::Refresh(roots) => {
            let refresh = async |at: &[u8]| client.refresh_tree(at).await;
            ("refresh", roots.each(session, "refresh", refresh).await)
        }
        TreeCommand::Off(roots) => {
            ("off", roots.each(session, "turn off", async |at| client.end_tree(at).await).await)
        }
    };
    let has_table = matches!(command, TreeCommand::List) && !session.json;
    if has_table && !trees.is_empty() {
        session.print(TABLE.heading());
    }
    let mut objects = Vec::new();
    for tree in &trees {
        let state = match command {
            TreeCommand::Off(_) => "off",
            TreeCommand::List if is_missing(session, tree).await => "missing",
            _ => tree.state().name(),
        };
        let (path, mode) = (output::json_path(&tree.path), tree.mode().name());
        if has_table {
            session.print(TABLE.row([&mode, &state, &tree.uid, &output::path(&tree.path)]));
        }
        objects.push(json!({ "path": path, "mode": mode, "state": state, "uid": tree.uid }));
    }
    let (trees, failed) = (Value::from(objects), session.failures());
    session.print_summary(json!({ "operation": operation, "trees": trees, "failed": failed }));
    session.failures()
}

async fn list(session: &Session) -> Vec<TreeInfo> {
    let report = |error| session.report_error(explain(error).context("cannot list the trees"));
    session.client.trees().await.map_err(report).unwrap_or_default()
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

/// Prefers the server's reason to the text of the errno.
pub fn explain(error: Error) -> CommandError {
    match error {
        Error::Errno { errno, detail } if !detail.is_empty() => {
            CommandError::new(errno, output::line(&detail))
        }
        error => error.into(),
    }
}
