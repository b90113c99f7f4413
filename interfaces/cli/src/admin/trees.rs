//! `bbadm cluster trees`.

use std::io::Write;
use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_cluster::{Command, TREES_MAX, TreeChange};
use clap::{Args, ValueEnum};
use serde_json::json;

use super::{POLL_TIMEOUT, health, report_unreachable};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::{FAILED, report};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// `trees`
#[derive(Args, Debug)]
pub struct Trees {
    /// What to do
    #[arg(value_enum, default_value = "status", ignore_case = true)]
    pub action: Action,
}

/// The actions of `trees`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Action {
    /// Show whether new trees are allowed, and how many exist
    Status,
    /// Allow new trees, as a new cluster does
    Allow,
    /// Refuse new trees; the existing ones stay
    Forbid,
}

/// Runs the command. Returns the exit status.
pub async fn run(observer: &Observer, connection: &Connection, what: &Trees) -> u8 {
    let view = observer.poll(POLL_TIMEOUT).await;
    let Ok(view) = view.inspect_err(|error| report_unreachable(connection, error)) else {
        return FAILED;
    };
    let (allowed, count) = match apply(observer, &view, what.action).await {
        Ok(state) => state,
        Err(error) => {
            let verb = if what.action == Action::Status { "read" } else { "change" };
            report::error(error.context(format!("cannot {verb} the setting for trees")));
            return FAILED;
        }
    };
    let text = if connection.json {
        json!({ "allowed": allowed, "trees": count, "trees_max": TREES_MAX }).to_string()
    } else {
        let state = if allowed { "allowed" } else { "forbidden" };
        format!("new trees: {state}\ntrees: {count} of at most {TREES_MAX}")
    };
    writeln!(std::io::stdout(), "{text}").map_or(FAILED, |()| 0)
}

/// Returns whether new trees are allowed afterwards, and the number of trees.
async fn apply(
    observer: &Observer,
    view: &ClusterView,
    action: Action,
) -> Result<(bool, usize), CommandError> {
    let annex = health::try_annex(observer, view).await;
    let annex = annex.ok_or_else(|| CommandError::new(libc::ETIMEDOUT, "no server replied"))?;
    let count = annex.all_trees().filter(|tree| tree.scratch().is_none()).count();
    if action == Action::Status {
        return Ok((!annex.forbids_trees, count));
    }
    let command = Command::tree(TreeChange::Forbid(action == Action::Forbid));
    let result = observer.propose_command(&view.map, &command, PROPOSE_TIMEOUT).await;
    let rejection = result.map_err(|error| bb_staging::error::explain_refusal(&error))?.rejection;
    if !rejection.is_empty() {
        return Err(CommandError::new(libc::EINVAL, rejection));
    }
    Ok((action == Action::Allow, count))
}
