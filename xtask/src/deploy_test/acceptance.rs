//! The playbook `accept`. It creates a cluster, so it gets hosts of its own.

use std::fs;

use serde_json::json;

use super::hosts::NAMES;
use super::site::{CLIENT, Site, device_path};
use super::{ensure, installation, remove};
use crate::Outcome;
use crate::vm::at;

const DESTRUCTIVE: &str = "accept -e burstbay_accept_destructive=true";

/// Runs the playbook on fresh hosts, on the empty cluster, and on a cluster with data.
pub fn accept(site: &mut Site) -> Outcome {
    let inventory = site.inventory.clone();
    NAMES.into_iter().try_for_each(|name| installation::boot_host(site, name))?;
    site.inventory["burstbay_clients"]["hosts"]["bb3"] = json!({});
    let variables = &mut site.inventory["all"]["vars"];
    variables["burstbay_accept_size"] = json!("32MiB");
    variables["burstbay_accept_idle_seconds"] = json!(10);
    variables["burstbay_accept_reports"] = json!(site.logs);

    site.play("accept")?.failed_with("set burstbay_accept_destructive")?;
    site.play(&format!("{DESTRUCTIVE} --check"))?.unchanged()?;
    installation::require_untouched(site)?;

    // The benchmark skips the files that only the format creates.
    let device = device_path("a");
    site.hosts.run("bb2", &format!("mkdir \"$(dirname {device})\"; fallocate -l 128M {device}"))?;
    require_report(site, DESTRUCTIVE, ["4. devices | partly run", "10. process failure | passed"])?;

    let servers = site.server_processes()?;
    require_report(site, "accept", ["4. devices | skipped", "10. process failure | skipped"])?;
    site.play(&format!("{DESTRUCTIVE} -e burstbay_accept_directory=/absent"))?
        .failed_with("7. data, 8. path. The report")?;
    site.hosts.run(CLIENT, "test -z \"$(ls /scratch)\"; echo results | bbctl cp - bb:/results")?;
    site.play(DESTRUCTIVE)?.failed_with("the cluster holds data")?;
    site.hosts.run(CLIENT, "bbctl cat bb:/results | grep -x results")?;
    ensure(site.server_processes()? == servers, "a server has restarted")?;

    site.inventory = inventory;
    NAMES.iter().try_for_each(|name| site.hosts.destroy(name))?;
    let scratch = site.hosts.directory.join("scratch");
    remove(&scratch)?;
    fs::create_dir(&scratch).map_err(at(&scratch))
}

/// Requires these results in the report, besides those of every run in containers.
fn require_report(site: &Site, command: &str, results: [&str; 2]) -> Outcome {
    let run = site.play(command)?;
    let files = fs::read_dir(&site.logs).map_err(at(&site.logs))?.flatten().map(|file| file.path());
    let newest = files.filter(|path| path.extension().is_some_and(|kind| kind == "md")).max();
    let report = newest.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    // The idle load depends on the build and on the machine's other work.
    if report.contains("% of a core") && report.contains("6. idle | FAILED") {
        run.failed_with("Not passed: 6. idle. The report")?;
    } else {
        run.changed()?;
    }
    let usual = [
        "2. fabric | skipped",
        "5. cluster | passed",
        "7. data | passed",
        "8. path | skipped",
        "13. sync | passed",
        concat!("bbd ", env!("CARGO_PKG_VERSION")),
    ];
    usual.iter().chain(&results).try_for_each(|text| {
        ensure(report.contains(text), format!("the report lacks '{text}':\n{report}"))
    })
}
