//! Prints the result of `bbd check`.

use std::path::Path;
use std::process::ExitCode;

use bb_health::text::bytes;
use bb_server::config::{Config, ConfigErrors};
use bb_server::daemon::{
    self, CheckReport, DaemonError, ErrorReport, Finding, Severity, SizingReport,
};
use bb_server::sizing::capacity_text;
use serde_json::{Value, json};

use crate::backing;
use crate::output::{outln, print_error, print_json};

/// Runs `bbd check`. With `json`, the output is one object, also after an error.
pub fn run(path: &Path, json: bool) -> ExitCode {
    let config = match Config::load(path) {
        Ok(config) => config,
        Err(errors) => return invalid(&errors, json),
    };
    let report = daemon::check(&config);
    let errors = report.findings.iter().filter(|finding| finding.severity == Severity::Error);
    let errors: Vec<&Finding> = errors.collect();
    if json {
        let mut object = to_json(&config, &report);
        if let Some(first) = errors.first() {
            object["error"] = json!(first.detail);
        }
        print_json(&object);
    } else {
        summarize(path, &config, &report, errors.len());
    }
    errors.iter().for_each(|error| print_error(&error.detail.message));
    ExitCode::from(errors.first().map_or(0, |error| error.exit_code))
}

fn invalid(errors: &ConfigErrors, json: bool) -> ExitCode {
    let error = DaemonError::Config(errors.clone());
    if json {
        let finding = |(line, message): &(usize, String)| {
            let mut finding = Finding::of("syntax", &error);
            finding.line = Some(*line).filter(|line| *line > 0);
            finding.detail.message.clone_from(message);
            finding
        };
        let findings: Vec<Finding> = errors.errors.iter().map(finding).collect();
        print_json(&json!({ "findings": findings, "error": ErrorReport::from(&error) }));
    }
    print_error(&error.to_string());
    ExitCode::from(error.exit_code())
}

fn to_json(config: &Config, report: &CheckReport) -> Value {
    json!({
        "bfs": backing::to_json(&config.bfs.path, &report.bfs),
        "cluster": report.cluster,
        "findings": report.findings,
        "formatted": report.formatted,
        "kernel": daemon::KernelReport::of(config).ok(),
        "listen": config.node.listen,
        "node": report.node,
        "reactors": report.reactors,
        "shards": report.shards,
        "sizing": report.sizing,
        "stores": report.stores,
    })
}

fn summarize(path: &Path, config: &Config, report: &CheckReport, errors: usize) {
    match errors {
        0 => outln!("{}: configuration is valid", path.display()),
        _ => outln!("{}: found {}", path.display(), count(errors, "error")),
    }
    let part = |number: Option<u32>, noun| {
        number.map(|number| format!(", {}", count(number as usize, noun))).unwrap_or_default()
    };
    let (file, threads) =
        (&config.cluster, part(report.reactors, "reactor") + &part(report.shards, "shard"));
    let node = report.node.or(file.join.is_empty().then_some(config.node.id));
    let node = node.map_or("joining node".to_owned(), |id| format!("node {id}"));
    outln!("{node} on {}{threads}", config.node.listen);
    config.rails.iter().for_each(|rail| outln!("rail {rail}"));
    let settings = match &report.cluster {
        Some(found) => format!("{} parity, {} partitions", found.geometry, found.partitions),
        None if file.join.is_empty() => {
            let partitions =
                report.sizing.as_ref().map(|found| found.partitions).or(file.partitions);
            format!("{}+{} parity{}", file.data, file.parity, part(partitions, "partition"))
        }
        None => format!("joins {}", file.join.join(" ")),
    };
    let devices = count(config.devices.len(), "data device");
    outln!("{devices}, {settings}, backing file system {}", config.bfs.path.display());
    match (report.formatted, &report.cluster) {
        (Some(true), Some(cluster)) => outln!("formatted for cluster {}", cluster.uuid),
        (_, Some(cluster)) => outln!("`bbd format` would join cluster {}", cluster.uuid),
        (Some(false), None) => outln!("not formatted"),
        (_, None) => {}
    }
    for (store, configured) in report.stores.iter().zip(config.stores()) {
        let size = match (store.bytes, configured.size_bytes) {
            (Some(bytes), _) => format!(", {} MiB", bytes >> 20),
            (None, Some(bytes)) => format!(", {} MiB configured", bytes >> 20),
            (None, None) => String::new(),
        };
        outln!("{} {} ({}){size}", store.role, store.path, store.provider);
    }
    if config.auth.is_on() {
        let method = if config.auth.munge { "munge" } else { "key" };
        outln!("authentication: {method}, cluster key {}", config.auth.key.display());
    }
    outln!("encryption: {}", config.auth.encryption.name());
    if let Ok(kernel) = daemon::KernelReport::of(config) {
        kernel.messages.iter().for_each(|message| outln!("{message}"));
    }
    backing::print(&report.bfs);
    report.sizing.iter().for_each(print_sizing);
    for finding in &report.findings {
        let label = match finding.severity {
            Severity::Error => continue,
            Severity::Warning => "warning",
            Severity::Note => "note",
        };
        let line = finding.line.map(|line| format!("line {line}: ")).unwrap_or_default();
        outln!("{label}: {line}{}", finding.detail.message.replace('\n', "\n  "));
    }
}

fn print_sizing(sizing: &SizingReport) {
    outln!(
        "{} of memory: up to {} for metadata, {} for block tables",
        bytes(sizing.memory_bytes),
        bytes(sizing.metadata_bytes_max),
        bytes(sizing.block_table_bytes_max)
    );
    outln!(
        "{} of log rings, chunks of {} KiB, regions of {} MiB",
        bytes(sizing.log_bytes),
        sizing.chunk_bytes >> 10,
        sizing.region_bytes >> 20
    );
    let (devices, nodes) = (capacity_text(sizing.device_bytes), sizing.nodes);
    outln!(
        "estimates for this server when full, with {devices} of devices, in a cluster of {nodes}:"
    );
    let row = |[workload, usable, fill, memory, restart, limit]: [&str; 6]| {
        outln!("  {workload:<22} {usable:>9} {fill:>8} {memory:>11} {restart:>8}  {limit}");
    };
    row(["workload", "usable", "devices", "memory", "restart", "limited by"]);
    for one in &sizing.workloads {
        let (usable, memory) = (capacity_text(one.usable_bytes), bytes(one.memory_bytes));
        let (fill, restart) =
            (format!("{} %", one.fill_percent), format!("{} s", one.restart_seconds));
        row([one.workload.label(), &usable, &fill, &memory, &restart, one.limit.label()]);
    }
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
