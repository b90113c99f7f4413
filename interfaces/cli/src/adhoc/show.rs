//! The output of the commands.

use std::fmt::Write as _;
use std::io::Write as _;

use bb_health::table::{Table, left, right};
use bb_hosted::json::instance::InstanceReport;
use bb_instances::directory::Instance;
use bb_instances::status;
use bb_staging::error::Result;
use bb_staging::text::shown;
use serde_json::{Value, json};

use crate::admin::health::HealthState;
use crate::connection::ConnectionArgs;
use crate::output::{bytes, counted, line, time};

fn print(options: &ConnectionArgs, object: &Value, text: &str) -> Result<()> {
    let mut out = std::io::stdout();
    Ok(if options.json { writeln!(out, "{object}") } else { writeln!(out, "{text}") }?)
}

pub fn started(instance: &Instance, options: &ConnectionArgs) -> Result<()> {
    let report = status::polled(instance, &options.options(None))?;
    let name = &report.name;
    let summary = summary(&report);
    let text = format!(
        "started instance {name}: {summary}\nto use it:  eval \"$(bbctl adhoc env {name})\"\nto \
         stop it: bbctl adhoc stop {name}"
    );
    print(options, &json!(report), &text)
}

pub fn resized(instance: &Instance, options: &ConnectionArgs) -> Result<()> {
    let report = status::polled(instance, &options.options(None))?;
    print(options, &json!(report), &format!("instance {} has {}", report.name, summary(&report)))
}

pub fn stopped(instance: &Instance, synced: Option<u64>, options: &ConnectionArgs) -> Result<()> {
    let name = instance.name();
    let sync = synced.map(|count| format!(" after syncing {}", bytes(count)));
    let object = json!({ "name": name, "state": "stopped", "synced_bytes": synced });
    print(options, &object, &format!("stopped instance {name}{}", sync.unwrap_or_default()))
}

/// Returns the exit status.
pub fn status(instance: &Instance, options: &ConnectionArgs) -> Result<u8> {
    let report = status::polled(instance, &options.options(None))?;
    print(options, &json!(report), &text(&report))?;
    Ok(if report.state == "running" { 0 } else { HealthState::Degraded.exit_code() })
}

pub fn list(options: &ConnectionArgs) -> Result<()> {
    let report = |instance: &Instance| Some(status::report(instance, instance.state().ok()?, None));
    let reports: Vec<InstanceReport> = Instance::all()?.iter().filter_map(report).collect();
    let table = Table([
        left("NAME", 4).fit(reports.iter().map(|report| &report.name)),
        left("STATE", 8),
        right("SERVERS", 7),
        left("ENDS", 4).fit(reports.iter().map(ending)),
        left("BACKING", 0),
    ]);
    let rows = reports.iter().map(|report| {
        let backing = report.backing.as_deref().map_or("-".to_owned(), shown);
        table.row([&report.name, &report.state, &report.servers.len(), &ending(report), &backing])
    });
    let lines: Vec<String> = [table.heading()].into_iter().chain(rows).collect();
    let text = if reports.is_empty() { "no instance is running" } else { &lines.join("\n") };
    print(options, &json!({ "instances": reports }), text)
}

pub fn environment(instance: &Instance, preload: bool, options: &ConnectionArgs) -> Result<()> {
    let mut variables = vec![("BB_INSTANCE", instance.path.clone().into_os_string())];
    if preload {
        variables.extend(bb_instances::programs::library_variables()?);
    }
    let variables = variables.iter().map(|(name, value)| (*name, value.to_string_lossy()));
    // Only a NUL byte cannot be quoted.
    let lines = variables.clone().map(|(name, value)| {
        format!("export {name}={}", shlex::try_quote(&value).unwrap_or_default())
    });
    print(options, &variables.collect(), &lines.collect::<Vec<_>>().join("\n"))
}

fn ending(report: &InstanceReport) -> String {
    let at = |seconds: u64| time(seconds.cast_signed().saturating_mul(1_000_000_000));
    match (report.attached, report.deadline.map(at)) {
        (true, None) => "with its program".to_owned(),
        (true, Some(at)) => format!("with its program, or at {at}"),
        (false, None) => "at stop".to_owned(),
        (false, Some(at)) => format!("at {at}"),
    }
}

fn summary(report: &InstanceReport) -> String {
    let capacity = bytes(report.servers.iter().filter_map(|server| server.capacity_bytes).sum());
    let place = report.directory.as_deref().map_or("memory".to_owned(), shown);
    let servers = counted(report.servers.len() as u64, "server");
    let encrypted = if report.encrypted { ", encrypted" } else { "" };
    format!("{servers}, {capacity} in {place}, geometry {}{encrypted}", report.geometry)
}

fn text(report: &InstanceReport) -> String {
    let mut text = format!("instance {}: {}\n  {}\n", report.name, report.state, summary(report));
    let dirty = report.dirty_bytes.map(|dirty| format!(" ({} to sync)", bytes(dirty)));
    let backing = report.backing.as_deref().map(|path| shown(path) + &dirty.unwrap_or_default());
    let rows = [
        ("placement", Some(report.placement.clone())),
        ("mount point", report.mount_point.as_deref().map(shown)),
        (
            "backing",
            backing.or(Some("none (--scratch); the data ends with the instance".to_owned())),
        ),
        ("ends", Some(ending(report))),
        ("logs", Some(shown(&report.path.join("slots")))),
    ];
    let unsaved = report.unsaved.iter().map(|why| ("unsaved", Some(line(why))));
    let errors = report.servers.iter().map(|server| {
        ("error", server.error.as_ref().map(|why| format!("{}: {}", server.host, line(why))))
    });
    for (label, value) in rows.into_iter().chain(unsaved).chain(errors) {
        let _ = value.map(|value| writeln!(text, "  {label:<12} {value}"));
    }
    let table = Table([
        left("HOST", 4).fit(report.servers.iter().map(|server| &server.host)),
        left("ADDRESS", 7).fit(report.servers.iter().map(|server| &server.address)),
        left("STATE", 11),
        right("USED", 11),
        right("SIZE", 11),
        right("WRITTEN", 11),
        right("READ", 11),
        right("METADATA", 8),
    ]);
    let rows = report.servers.iter().map(|server| {
        let [used, size, written, read] =
            [server.used_bytes, server.capacity_bytes, server.written_bytes, server.read_bytes]
                .map(|count| count.map_or("-".to_owned(), bytes));
        let metadata = server.metadata_percent.map_or("-".to_owned(), |used| format!("{used}%"));
        table.row([
            &server.host,
            &server.address,
            &server.state,
            &used,
            &size,
            &written,
            &read,
            &metadata,
        ])
    });
    [text, table.heading()].into_iter().chain(rows).collect::<Vec<_>>().join("\n")
}
