//! Formats transfers for people and for programs.

use bb_hosted::json::transfer::{self as printed, TransferList, TransferResult};
use bb_proto::transfer::{Obstacle, State};
use bb_staging::error::Result;
use bb_transfer::describe::{hosts_without_mover, lines, obstacle, state};
use bb_transfer::plan::{Dataset, Hints, Stage};
use bb_transfer::queue::{Entry, Queue, handle};
use clap::ValueEnum;
use serde_json::json;

use crate::output::{bytes, counted, line, time};
use crate::{console, report};

fn names(datasets: &[Dataset]) -> Vec<&str> {
    datasets.iter().map(|dataset| &*dataset.text).collect()
}

fn routes(entry: &Entry) -> Vec<String> {
    let request = &entry.plan.request;
    let routes = request.routes.iter();
    let routes =
        routes.map(|it| format!("{} -> {}", it.source.text, names(&it.targets).join(", ")));
    let hinted = request.hinted.iter().map(|it| format!("hints for {}", it.text));
    routes.chain(hinted).map(|text| line(&text)).collect()
}

/// The spelling of a value on the command line.
fn spelling(value: Option<impl ValueEnum>) -> Option<String> {
    Some(value?.to_possible_value()?.get_name().to_owned())
}

fn printed_hints(hints: Hints) -> printed::Hints {
    printed::Hints {
        lifespan: spelling(hints.lifespan),
        usage: spelling(hints.usage),
        access: spelling(hints.access),
        shared: hints.shared,
    }
}

/// The hints as options.
pub fn hints(hints: Hints) -> String {
    let printed::Hints { lifespan, usage, access, shared } = printed_hints(hints);
    let options = [
        lifespan.map(|value| format!("--lifespan {value}")),
        usage.map(|value| format!("--usage {value}")),
        access.map(|value| format!("--access {value}")),
        shared.then(|| "--shared".to_owned()),
    ];
    options.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// The cells of a transfer in the table of `bbctl ops`.
pub fn cells(entry: &Entry) -> [String; 6] {
    let (status, routes) = (&entry.status, routes(entry));
    let state = match status.state() {
        _ if status.obstacle() == Obstacle::NoMover => "no mover".to_owned(),
        State::Queued => format!("queued {}", status.position),
        other => state(other).to_owned(),
    };
    let mut last = routes.first().cloned().unwrap_or_default();
    if routes.len() > 1 {
        last += &format!(" and {} more", routes.len() - 1);
    }
    let remark = status.error.lines().next().map_or_else(|| obstacle(entry), line);
    if !remark.is_empty() {
        last += &format!(" ({remark})");
    }
    let (done, total) = (bytes(status.progress.bytes_done), bytes(status.progress.bytes_total));
    [handle(entry.id()), "transfer".to_owned(), state, done, total, last]
}

/// The output of `bbctl ops show`.
pub fn details(entry: &Entry) -> String {
    let (status, request) = (&entry.status, &entry.plan.request);
    let (progress, limits) = (status.progress, status.transfer.limits);
    let when = |ms: u64| {
        if ms == 0 { String::new() } else { time(ms.cast_signed().saturating_mul(1_000_000)) }
    };
    let rate = |rate: u64, text: String| if rate == 0 { String::new() } else { text + "/s" };
    let mut rows = vec![("transfer", handle(entry.id())), ("state", cells(entry)[2].clone())];
    rows.extend([("obstacle", obstacle(entry)), ("job", line(entry.job()))]);
    rows.extend(routes(entry).into_iter().map(|route| ("route", route)));
    for operation in &request.operations {
        let label = if operation.place == Stage::InSitu { "in situ" } else { "in transit" };
        let words = operation.command.iter().map(String::as_str);
        rows.push((label, line(&shlex::try_join(words).unwrap_or_default())));
    }
    let files = format!(
        "{} of {}; {} skipped, {} failed",
        progress.files_done,
        counted(progress.files_total, "file"),
        progress.files_skipped,
        progress.files_failed
    );
    rows.extend([
        ("hints", hints(request.hints)),
        ("bandwidth", rate(limits.bandwidth, bytes(limits.bandwidth))),
        ("operations", rate(limits.operations, limits.operations.to_string())),
        ("bytes", format!("{} of {}", bytes(progress.bytes_done), bytes(progress.bytes_total))),
        ("files", files),
        ("submitted", when(status.submitted_ms)),
        ("started", when(status.started_ms)),
        ("ended", when(status.ended_ms)),
        ("note", lines(&status.note)),
        ("error", lines(&status.error)),
    ]);
    rows.retain(|(_, value)| !value.is_empty());
    rows.iter().map(|(label, value)| format!("{label:11} {value}")).collect::<Vec<_>>().join("\n")
}

/// A transfer in JSON.
fn object(entry: &Entry, uid: u32) -> printed::Transfer {
    let status = &entry.status;
    let request = &entry.plan.request;
    let progress = status.progress;
    let limits = status.transfer.limits;
    let number = |number: u64| (number != 0).then_some(number);
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let routes = request.routes.iter().map(|route| printed::Route {
        source: route.source.text.clone(),
        targets: route.targets.iter().map(|target| target.text.clone()).collect(),
    });
    let operations = request.operations.iter().map(|operation| {
        let place = match operation.place {
            Stage::InSitu => "in_situ",
            Stage::InTransit => "in_transit",
        };
        printed::DataOperation { place: place.to_owned(), command: operation.command.clone() }
    });
    let obstacle = ["", "no_mover", "dependency", "busy"][status.obstacle() as usize];
    printed::Transfer {
        id: handle(entry.id()),
        operation: "transfer".to_owned(),
        state: status.state().into(),
        uid,
        job: text(entry.job()),
        position: number(status.position.into()),
        obstacle: text(obstacle),
        waits_for: number(status.waits_for).map(handle),
        hosts_without_mover: hosts_without_mover(entry).into_iter().map(str::to_owned).collect(),
        routes: routes.collect(),
        data_operations: operations.collect(),
        limits: printed::Limits {
            bandwidth: number(limits.bandwidth),
            operations: number(limits.operations),
        },
        hints: printed_hints(request.hints),
        bytes_done: progress.bytes_done,
        bytes_total: progress.bytes_total,
        files_done: progress.files_done,
        files_total: progress.files_total,
        files_skipped: progress.files_skipped,
        files_failed: progress.files_failed,
        reason: text(&status.error),
        note: text(&status.note),
        submitted_ms: status.submitted_ms,
        started_ms: number(status.started_ms),
        ended_ms: number(status.ended_ms),
    }
}

pub fn print_one(queue: &Queue<'_>, entry: &Entry) {
    console::print_summary(json!(TransferResult { transfer: object(entry, queue.uid) }));
}

pub async fn show(queue: &Queue<'_>, id: u64) -> Result<()> {
    let entry = queue.query(id, 0).await?;
    if !report::is_json() {
        console::print(details(&entry));
    }
    print_one(queue, &entry);
    Ok(())
}

pub fn list(queue: &Queue<'_>, entries: &[Entry]) -> TransferList {
    TransferList { transfers: entries.iter().map(|entry| object(entry, queue.uid)).collect() }
}
