//! `bbadm cluster status`.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_health::Problem;
use bb_runtime::Rt;
use clap::Args;

use super::health::{Health, health, poll_settled, primaries_are_changing};
use super::{CONNECT_TIMEOUT_MAX, POLL_TIMEOUT, json, parse_interval, report_unreachable, table};
use crate::FAILED;
use crate::connection::Connection;

/// `status`
#[derive(Args, Debug)]
pub struct Status {
    /// Refresh the status at this interval until interrupted [default interval: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = parse_interval)]
    pub watch: Option<f64>,
    /// Also list the devices, commit logs and network rails
    #[arg(long)]
    pub devices: bool,
}

/// Prints the status once, or repeatedly with `--watch`. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Status) -> u8 {
    let deadline = rt.now() + connection.connect_timeout().min(CONNECT_TIMEOUT_MAX);
    let Some(seconds) = what.watch else {
        loop {
            match poll_settled(rt, observer, is_transient).await {
                Ok(view) => return show(observer, &view, connection, what.devices, "").await,
                Err(error)
                    if rt.now() >= deadline || matches!(error, bb_client::Error::Rejected(_)) =>
                {
                    report_unreachable(connection, &error);
                    return FAILED;
                }
                // The cluster may still be starting.
                Err(_) => rt.sleep(Duration::from_millis(200)).await,
            }
        }
    };
    let clear = if std::io::stdout().is_terminal() && !connection.json {
        // Move the cursor home and clear below it, which flickers less than clearing first.
        "\x1b[H\x1b[J"
    } else {
        ""
    };
    loop {
        match poll_settled(rt, observer, is_transient).await {
            Ok(view) => {
                // Standard output was closed.
                if show(observer, &view, connection, what.devices, clear).await == FAILED {
                    return FAILED;
                }
            }
            Err(error) => report_unreachable(connection, &error),
        }
        rt.sleep(Duration::from_secs_f64(seconds)).await;
    }
}

fn is_transient(health: &Health<'_>) -> bool {
    health.problems.contains(&Problem::Counting) || primaries_are_changing(health)
}

async fn show(
    observer: &Observer,
    view: &ClusterView,
    connection: &Connection,
    devices: bool,
    clear: &str,
) -> u8 {
    let mut health = health(view);
    health.add_annex(super::health::annex(observer, view).await);
    if bb_health::pins::are_wanted(&health) {
        health.pinned = observer.pinned_space(view, POLL_TIMEOUT).await;
    }
    health.connections = observer.connections(view, POLL_TIMEOUT).await;
    health.rebalance = observer.rebalance_status(&view.map, POLL_TIMEOUT).await;
    let age = observer.unsynced_seconds(&view.reports, POLL_TIMEOUT).await;
    let text = if connection.json {
        let mut object = json::object(&health);
        object["oldest_unsynced_seconds"] = age.into();
        format!("{object}\n")
    } else {
        let age = age.map(|seconds| crate::output::unsynced_age(seconds) + "\n");
        format!("{clear}{}{}", table::text(&health, devices), age.unwrap_or_default())
    };
    let mut out = std::io::stdout().lock();
    if out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_err() {
        return FAILED;
    }
    health.state().exit_code()
}
