//! The users and jobs that wait for the limit of a QoS rule.

use bb_proto::activity::NodeActivity;
use bb_proto::qos::Throttled;
use serde_json::{Value, json};

use super::cells::{percent, seconds};
use super::table::{Row, Table};
use crate::admin::qos::show::{label, user_label, wait_object};
use crate::output::line;

/// The most throttled first.
pub fn collect<'a>(nodes: impl Iterator<Item = &'a NodeActivity>) -> Vec<Throttled> {
    let mut waits = Throttled::sum(nodes.flat_map(|node| node.throttled.clone()).collect());
    waits.sort_by_key(|wait| std::cmp::Reverse(wait.recent_percent));
    waits
}

pub fn table(waits: &[Throttled]) -> Option<Table> {
    let row = |wait: &Throttled| Row {
        cells: vec![
            user_label(wait.uid).into(),
            line(if wait.job.is_empty() { "-" } else { &wait.job }).into(),
            percent(Some(wait.recent_percent.into())),
            seconds(wait.waited_ms),
            wait.class().name().into(),
            label(&wait.subject).into(),
        ],
        is_alarming: false,
    };
    let columns =
        [("throttled", 9), ("job", 8), ("wait%", 5), ("waited", 6), ("limit", 13), ("rule", 8)];
    (!waits.is_empty()).then(|| Table::new(1, &[&columns], waits.iter().map(row)))
}

pub fn objects(waits: &[Throttled]) -> Value {
    let object = |wait: &Throttled| {
        let mut object = json!(wait_object(wait));
        object["wait_percent"] = json!(wait.recent_percent);
        object
    };
    waits.iter().map(object).collect()
}
