//! The steps that query the Prometheus which the monitoring role has set up.

use std::path::Path;

use serde_json::Value;

use super::ensure;
use super::hosts::address;
use super::site::{CLIENT, Site, poll};
use crate::Outcome;
use crate::cargo::{list, quoted};
use crate::checks::monitoring::dashboard_queries;

const PROVISIONING: &str = "/etc/grafana/provisioning";
const QUERY: &str = "import sys, urllib.parse as p, urllib.request as r; \
    form = p.urlencode(dict(query=sys.argv[1])).encode(); \
    print(r.urlopen(\"http://127.0.0.1:9090/api/v1/query\", form).read().decode())";

/// Returns the series that a query finds.
fn query(site: &Site, expression: &str) -> Result<Vec<Value>, String> {
    let script = format!("python3 -c '{QUERY}' {}", quoted(Path::new(expression)));
    let reply: Value =
        serde_json::from_str(&site.hosts.run(CLIENT, &script)?).map_err(|e| e.to_string())?;
    Ok(list(&reply["data"]["result"]).to_vec())
}

/// Waits until Prometheus scrapes this many servers successfully.
pub fn wait_for_targets(site: &Site, count: usize) -> Outcome {
    let what = format!("{count} targets that are up");
    poll(&what, 120, || Ok(query(site, r#"up{job="burstbay"} == 1"#)?.len() == count))
}

/// Takes the queries from the dashboard that Grafana would load.
pub fn dashboard(site: &mut Site) -> Outcome {
    wait_for_targets(site, 3)?;
    ensure(!query(site, r#"up{job="prometheus"}"#)?.is_empty(), "the site's own job is gone")?;
    let script = format!(
        "systemctl is-active --quiet grafana-server; cd {PROVISIONING}
         test -s datasources/burstbay.yml
         cat \"$(sed -n 's/.*path: //p' dashboards/burstbay.yml)\"/*.json"
    );
    let queries = dashboard_queries(&site.hosts.run(CLIENT, &script)?)?;
    for text in &queries {
        poll(&format!("data for {text}"), 60, || Ok(!query(site, text)?.is_empty()))?;
    }
    println!("        {} queries", queries.len());
    Ok(())
}

/// The host loses power and its disks.
pub fn alert(site: &mut Site) -> Outcome {
    let firing = format!(
        r#"ALERTS{{alertname="BurstbayServerUnreachable",alertstate="firing",instance="{}:9740"}}"#,
        address("bb1")
    );
    poll("the end of earlier alerts", 120, || Ok(query(site, &firing)?.is_empty()))?;
    site.hosts.destroy("bb1")?;
    poll("the alert", 180, || Ok(!query(site, &firing)?.is_empty()))?;
    site.check_workload()
}
