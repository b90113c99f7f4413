//! The steps that test the server's unit: reload, journal and watchdog.

use serde_json::json;

use super::ensure;
use super::site::{Site, poll};
use crate::Outcome;

fn journal_lines(site: &Site, priority: &str) -> Result<usize, String> {
    let script = format!("journalctl --quiet _COMM=bbd --priority {priority}..{priority}");
    Ok(site.hosts.run("bb1", &script)?.lines().count())
}

/// The role applies a log level with `systemctl reload`, and so can an administrator.
pub fn reload(site: &mut Site) -> Outcome {
    let before = site.server_processes()?;
    ensure(journal_lines(site, "info")? > 0, "the journal has no lines of priority info")?;
    ensure(journal_lines(site, "debug")? == 0, "the journal has debug lines at level info")?;
    site.inventory["burstbay_servers"]["hosts"]["bb1"]["burstbay_log_level"] = json!("debug");
    site.play("deploy --limit bb1")?.changed()?;
    poll("a line of priority debug", 60, || {
        site.status()?;
        Ok(journal_lines(site, "debug")? > 0)
    })?;
    site.inventory["burstbay_servers"]["hosts"]["bb1"]["burstbay_log_level"] = json!("info");
    let edit = r#"sed -i 's/^log_level = .*/log_level = "info"/' /etc/burstbay/bb.conf"#;
    site.hosts.run("bb1", &format!("{edit}; systemctl reload bbd"))?;
    site.check_workload()?;
    ensure(site.server_processes()? == before, "a server has restarted")
}

/// The other servers log warnings meanwhile.
pub fn watchdog(site: &mut Site) -> Outcome {
    let frozen = site.unit("bb3", "MainPID")?;
    site.hosts.run("bb3", &format!("kill -STOP {frozen}"))?;
    poll("the watchdog's restart", 240, || {
        Ok(site.unit("bb3", "MainPID")? != frozen && site.unit("bb3", "SubState")? == "running")
    })?;
    site.hosts.run("bb3", "journalctl --unit bbd | grep 'Watchdog timeout'")?;
    site.wait_until_healthy()?;
    ensure(journal_lines(site, "warning")? > 0, "the journal has no lines of priority warning")?;
    site.check_workload()
}
