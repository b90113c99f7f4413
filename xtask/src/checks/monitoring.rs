//! Checks the alert rules, the dashboard's queries and the scripts of the HTML pages. `./x` installs the
//! tools.

use serde_json::{Value, json};

use crate::Outcome;
use crate::cargo::{command, list, root, run};
use crate::vm::at;

const ALERTS: &str = "ansible/roles/monitoring/files/burstbay-alerts.yml";
const DASHBOARD: &str = "ansible/roles/monitoring/files/burstbay-dashboard.json";
const PAGE: &str = "server/src/monitoring/page";
const REPORT: &str = "interfaces/trace/tools/src/report/page";

/// The step `monitoring`.
pub fn check() -> Outcome {
    let path = root().join(DASHBOARD);
    let queries = dashboard_queries(&std::fs::read_to_string(&path).map_err(at(&path))?)?;
    // promtool parses queries only as part of rules. JSON is valid YAML.
    let record = |(number, query)| json!({ "record": format!("query{number}"), "expr": query });
    let rules: Vec<Value> = queries.into_iter().enumerate().map(record).collect();
    let file = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
    let groups = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    std::fs::write(file.path(), groups.to_string()).map_err(at(file.path()))?;
    run(command("promtool").args(["check", "rules", "--lint-fatal", ALERTS]).arg(file.path()))?;
    run(command("promtool").args([
        "test",
        "rules",
        "xtask/src/checks/monitoring/alerts-test.yml",
    ]))?;
    run(command("biome").args(["lint", "--error-on-warnings", PAGE, REPORT]))?;
    let strict = ["--noEmit", "--allowJs", "--checkJs", "--strict", "--skipLibCheck"];
    let scripts = [format!("{PAGE}/page.js"), format!("{REPORT}/report.js")];
    run(command("tsc").args(strict).args(["--target", "es2022"]).args(scripts))
}

/// The queries of all panels, for all clusters and servers.
pub fn dashboard_queries(text: &str) -> Result<Vec<String>, String> {
    let text = text.replace("$cluster", ".*").replace("$instance", ".*");
    let dashboard: Value = serde_json::from_str(&text.replace("$__rate_interval", "1m"))
        .map_err(|error| format!("{DASHBOARD}: {error}"))?;
    let targets = list(&dashboard["panels"]).iter().flat_map(|panel| list(&panel["targets"]));
    let queries = targets.map(|target| target["expr"].as_str().map(str::to_owned));
    let queries = queries.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty());
    queries.ok_or_else(|| format!("{DASHBOARD}: a query is missing"))
}
