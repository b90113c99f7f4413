//! `bbadm top`: the traffic and the space of all nodes and devices, as a screen, as text or as JSON.

mod accounts;
pub(crate) mod activity;
mod backend;
mod cells;
mod events;
pub(super) mod figures;
mod interactive;
pub(super) mod json;
mod keys;
mod poller;
pub(super) mod rates;
mod screen;
mod table;
mod tables;
mod terminal;
#[cfg(test)]
pub(super) mod tests;
mod throttled;

use std::io::{self, IsTerminal};
use std::time::Duration;

use bb_client::Observer;
use bb_runtime::Rt;
use clap::Args;

use self::accounts::Grouping;
use self::poller::{Poller, View};
use self::table::{Page, Sort};
use super::{first_view, print_result};
use crate::FAILED;
use crate::connection::Connection;
use crate::error::CommandError;

/// The tables in the help. Clap would reflow them in a doc comment.
pub const REFERENCE: &str = "\
Keys:
  q, Ctrl-C    quit
  1 to 5       show servers, jobs, users, client nodes, or problems and events
  <, >         sort by the previous or the next column
  r            reverse the order
  arrows, Page Up, Page Down, Home, End
               scroll
  Tab          go to the next table
  Ctrl-L       redraw

Columns (\"-\" means unknown, or no operation in the interval):
  r/s, w/s     device reads and writes per second
  read, write  their bytes per second, including parity
  r-lat, w-lat their mean latency
  queue        mean number of device operations in progress
  now          block reads and writes in progress at the end of the interval
  free, free%  space that clients can still fill
  log%, meta%  used share of the commit log and of metadata memory
  cpu%, mem    the server's CPU use (100 per core) and resident memory
  dirty, pending, clean, pinned
               bytes in each state, in the partitions that the node serves
  ops          syncs, prestages and purges that run or wait
  bfs-read, bfs-write
               bytes per second from and to the backing file system
  bfs/s, bfs-lat, bfs-queue
               calls on it per second, their mean duration, and calls in progress
  in-use       clean bytes that are in use, and are purged last
  filled       bytes per second that the read cache loads
  purge-age    how long automatically purged data had been unused
  synced, purged
               bytes per second of automatic sync and purge
  paused       files whose automatic sync is paused after an error

Columns of \"apps\" and with --by (the calls of applications, without parity):
  read, write  bytes per second
  r/s, w/s, meta/s
               reads, writes and metadata operations per second
  r-lat, w-lat, f-lat, m-lat
               mean latency of reads, writes, fsync and close, and metadata requests
  hit%         share of the bytes read that came from the buffer
  miss         bytes per second that came from the backing file system instead
  local%       share of reads that a client served from its memory
  all-read, all-write, all-meta
               the totals that the servers hold
  idle         time since the last call

Columns of \"throttled\" (users and jobs that a QoS rule has delayed in the last 5 minutes):
  wait%        share of the last 3 seconds in which any of their calls waited
  waited       that time in total
  limit, rule  the cause; see `bbadm qos list`";

/// `top`
#[derive(Args, Debug)]
pub struct Top {
    /// Time between updates
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = super::parse_interval)]
    pub interval: f64,
    /// Print this many updates as text or JSON, and exit [default: run until interrupted]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub count: Option<u64>,
    /// Show the I/O of applications by job, user or client node, instead of the servers' devices
    #[arg(long, value_name = "VIEW")]
    pub by: Option<Grouping>,
    /// Sort the rows by the column with this heading
    #[arg(long, value_name = "COLUMN")]
    pub sort: Option<String>,
}

fn parse_count(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("expected a whole number of at least 1")
}

/// Runs the command, and returns its exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Top) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let shown = what.by.map_or(View::Servers, View::Accounts);
    let mut poller = Poller::new(rt, observer, Duration::from_secs_f64(what.interval), shown);
    // The first poll has no rates, so only the screen shows it.
    let first = poller.record(view).await;
    let parse = |name: &str| parse_sort(name, &first.page(usize::MAX), connection.json);
    let sort = match what.sort.as_deref().map(parse).transpose() {
        Ok(sort) => sort,
        Err(why) => return crate::report::usage_error(CommandError::new(libc::EINVAL, why)),
    };
    let has_screen = io::stdout().is_terminal() && std::env::var("TERM").as_deref() != Ok("dumb");
    if has_screen && !connection.json && what.count.is_none() {
        let Err(error) = interactive::show(rt, &mut poller, first, sort).await else { return 0 };
        crate::report::error(CommandError::from(error).context("cannot use the terminal"));
        return FAILED;
    }
    for _ in 0..what.count.unwrap_or(u64::MAX) {
        let update = poller.next().await;
        let text = if connection.json {
            update.object().to_string()
        } else {
            update.page(usize::MAX).sorted(sort).text()
        };
        if print_result(text) == FAILED {
            return FAILED;
        }
    }
    0
}

/// The order that `--sort` names.
fn parse_sort(name: &str, page: &Page, is_json: bool) -> Result<Sort, String> {
    let columns = page.sortable();
    match columns.iter().find(|column| column.eq_ignore_ascii_case(name.trim())) {
        _ if is_json => Err("--sort applies only to tables, not to --json".to_owned()),
        Some(column) => Ok(Sort { column, is_reversed: false }),
        None => Err(format!(
            "--sort: this view has no column '{}'; its columns are {}",
            crate::output::line(name),
            columns.join(", ")
        )),
    }
}
