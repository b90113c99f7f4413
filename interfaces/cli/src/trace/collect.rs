//! Runs the collector, and gives it access to programs and to the cluster.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use bb_hosted::preloading;
use bb_icf::{Run, VARIABLE};
use bb_instances::admin::POLL_TIMEOUT;
use bb_proto::activity::{ActivityRequest, Counter, Counters, NodeActivity};
use bb_staging::connection::{ConnectOptions, ConnectionSettings};
use bb_trace_tools::collect::{self, Reading, Site, Unit};

use super::Result;
use crate::admin::top::activity;
use crate::output::client_error;

/// The figures of the probe `burstbay`, which are sums over the cluster.
const FIGURES: [(&str, Unit, Counter); 9] = [
    ("read", Unit::Bytes, Counter::ReadBytes),
    ("written", Unit::Bytes, Counter::WrittenBytes),
    ("devices read", Unit::Bytes, Counter::DeviceReadBytes),
    ("devices written", Unit::Bytes, Counter::DeviceWrittenBytes),
    ("BFS read", Unit::Bytes, Counter::BfsReadBytes),
    ("BFS written", Unit::Bytes, Counter::BfsWrittenBytes),
    ("reads", Unit::Events, Counter::Reads),
    ("writes", Unit::Events, Counter::Writes),
    ("metadata calls", Unit::Events, Counter::MetadataCalls),
];

fn obstacle(program: &OsStr) -> Option<&'static str> {
    let path = bb_instances::programs::find(program).filter(|path| path.is_file())?;
    preloading::obstacle(&path)
        .or(Some("had other values of LD_PRELOAD or BB_TRACE, or could not create its spool"))
}

fn counters() -> bb_trace_tools::Result<collect::Counters> {
    let connection =
        ConnectionSettings::new(&ConnectOptions::default()).map_err(|it| it.to_string())?;
    let (executor, observer) = connection.observer().map_err(|it| client_error(&it))?;
    let (mut last, mut sums) = (BTreeMap::<u32, NodeActivity>::new(), Counters::default());
    Ok(Box::new(move || {
        let view = executor
            .block_on(observer.poll(POLL_TIMEOUT))
            .map_err(|it| format!("{}: {}", connection.servers.join(", "), client_error(&it)))?;
        let request = ActivityRequest { accounts: 0, by_host: false, history: false };
        for (node, now) in executor.block_on(activity::fetch(&observer, &view, request)) {
            if let Some(before) = last.get(&node).filter(|it| it.incarnation == now.incarnation) {
                sums.add(&now.totals.since(&before.totals));
            }
            last.insert(node, now);
        }
        let reading = |(name, unit, counter): (&str, Unit, Counter)| -> Reading {
            (name.into(), unit, sums.get(counter) as f64)
        };
        Ok(FIGURES.map(reading).into())
    }))
}

pub fn run(has_launcher: bool) -> Result<()> {
    let run = Run::current().ok_or_else(|| format!("{VARIABLE} does not describe a run"))?;
    // A batch system sends SIGTERM to all processes, whose last events must still be stored.
    for signal in
        [libc::SIGTERM, libc::SIGHUP, libc::SIGINT, libc::SIGUSR1, libc::SIGUSR2, libc::SIGXFSZ]
    {
        // SAFETY: the call takes no pointers.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    collect::run(&run, &Site { obstacle, counters }, has_launcher);
    Ok(())
}
