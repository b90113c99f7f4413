//! `bbadm device add`, `remove` and `replace`: change one device of a running cluster.
//!
//! The servers do the work, so every command can be interrupted and repeated.

mod add;
pub mod arguments;
mod name;
mod obstacle;
mod remove;

use std::io::Write;
use std::time::Duration;

use bb_client::admin::Change;
use bb_client::{ClusterMap, ClusterView, DeviceEntry, Error, Observer};
use bb_proto::DeviceId;
use bb_runtime::Rt;
use serde_json::{Value, json};

use self::arguments::{ChangeCommand, Replace};
use self::remove::Removal;
use crate::FAILED;
use crate::admin::{POLL_TIMEOUT, node_name, report_unreachable};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output;

/// How long a cluster may be unreachable, or without a leader, before a command gives up.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The cluster that a command changes.
struct Cluster<'a> {
    rt: &'a Rt,
    observer: &'a Observer,
    connection: &'a Connection,
}

/// Runs a command. Returns the exit status.
pub async fn run(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    command: &ChangeCommand,
) -> u8 {
    let cluster = Cluster { rt, observer, connection };
    let view = match cluster.view().await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    Box::pin(cluster.execute(&view, command)).await.unwrap_or_else(|error| {
        crate::report::error(error);
        FAILED
    })
}

impl Cluster<'_> {
    async fn execute(
        &self,
        view: &ClusterView,
        command: &ChangeCommand,
    ) -> Result<u8, CommandError> {
        match command {
            ChangeCommand::Add(add) => {
                let node = node_name::resolve(&view.map, &add.node)?;
                let added = self.add(node, &add.device, &add.format).await?;
                self.print_added(node.id, &add.device, added);
                Ok(0)
            }
            ChangeCommand::Remove(remove) => {
                let device = name::resolve(view, &remove.names)?;
                if remove.cancel {
                    return self.cancel_removal(device).await.map(|()| 0);
                }
                let (confirmed, force, wait) = (remove.yes, remove.force, remove.wait);
                self.remove(device.id, Removal { confirmed, force, wait }).await
            }
            ChangeCommand::Replace(replace) => self.replace(view, replace).await,
        }
    }

    async fn replace(&self, view: &ClusterView, replace: &Replace) -> Result<u8, CommandError> {
        let (new, old) = replace.names.split_last().ok_or("no device was named")?;
        let old = name::resolve(view, old)?;
        let node = node_name::resolve(&view.map, &old.node.to_string())?;
        let added = self.add(node, new, &replace.format).await?;
        if added.device == old.id {
            let (new, id) = (output::path(new.as_bytes()), old.id);
            let text = format!("{new} is device {id} itself, which is healthy; name a new device");
            return Err(CommandError::new(libc::EINVAL, text));
        }
        self.print_added(node.id, new, added);
        self.remove(old.id, Removal { confirmed: true, force: false, wait: replace.wait }).await
    }

    /// Repeats `attempt` for a short time while it fails in a way that a failover explains.
    async fn retry<T>(&self, attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
        let deadline = self.rt.now() + self.connection.connect_timeout().min(PATIENCE);
        loop {
            match attempt().await {
                Err(error) if is_transient(&error) && self.rt.now() < deadline => {}
                result => return result,
            }
            self.rt.sleep(RETRY_DELAY).await;
        }
    }

    async fn view(&self) -> Result<ClusterView, Error> {
        self.retry(async || self.observer.poll(POLL_TIMEOUT).await).await
    }

    /// Changes the map, and returns a view that includes the change.
    async fn propose(&self, map: &ClusterMap, change: Change) -> Result<ClusterView, CommandError> {
        let attempt = async || self.observer.propose(map, change.clone(), PATIENCE).await;
        let result = self.retry(attempt).await.map_err(|error| server_error(&error))?;
        if !result.rejection.is_empty() {
            return Err(CommandError::new(libc::EINVAL, result.rejection));
        }
        Ok(self.view().await?)
    }

    /// Prints a line of text, or with `--json` an object. A closed output must not stop a command
    /// halfway, so write errors are ignored.
    fn print(&self, text: &str, object: &Value) {
        let line = if self.connection.json { object.to_string() } else { text.to_owned() };
        let _ = writeln!(std::io::stdout(), "{line}");
    }

    /// Prints that a device has reached `state`, which is a JSON value.
    fn print_state(&self, node: u32, device: u32, state: &str, text: &str) {
        let object = json!({ "device": device, "node": node, "state": state });
        self.print(&format!("device {device} of node {node} {text}"), &object);
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error.errno(), libc::ETIMEDOUT | libc::ENOTCONN) || error.is(bb_proto::Code::NotLeader)
}

/// Keeps the server's explanation, which the usual conversion replaces with the errno's text.
fn server_error(error: &Error) -> CommandError {
    match error {
        Error::Errno { errno, detail } if error.connection_failure().is_none() => {
            let lines: Vec<String> = detail.lines().map(output::line).collect();
            CommandError::new(*errno, lines.join("; "))
        }
        other => other.into(),
    }
}

fn entry(map: &ClusterMap, device: u32) -> Result<&DeviceEntry, CommandError> {
    map.device(DeviceId(device)).ok_or_else(|| name::unknown(&device.to_string()))
}
