//! `/history.json`: the sum of the nodes' histories.

use std::time::Duration;

use bb_health::rates::Rates;
use bb_proto::activity::{HISTORY_STEP, HISTORY_STEPS, NodeActivity, Period};
use serde_json::{Value, json};

use super::status::rounded;

/// The cluster's rates at each step before `time_ms`, oldest first.
pub(super) fn document(nodes: &[NodeActivity], time_ms: i64) -> Value {
    let point = |steps: u32| {
        let age = HISTORY_STEP * steps;
        let mut rates: Option<Rates> = None;
        for period in nodes.iter().filter_map(|node| period_at(&node.history, age)) {
            rates.get_or_insert_default().add(&period.counters, period.length_ms as f64 / 1e3);
        }
        rates.map(|rates| json!({ "age_ms": age.as_secs() * 1_000, "rates": rounded(&rates) }))
    };
    let mut periods: Vec<Value> = (1..).take(HISTORY_STEPS).filter_map(point).collect();
    periods.reverse();
    json!({ "time_ms": time_ms, "periods": periods })
}

/// The nodes' periods are not aligned, and one is longer if its server was paused.
fn period_at(history: &[Period], age: Duration) -> Option<&Period> {
    let at = history.partition_point(|period| Duration::from_millis(period.age_ms) > age);
    let start =
        |period: &Period| Duration::from_millis(period.age_ms.saturating_add(period.length_ms));
    history.get(at).filter(|period| at > 0 || age <= start(period))
}

#[cfg(test)]
mod tests {
    use bb_proto::activity::{Counter, Counters};

    use super::*;

    #[test]
    fn unaligned_long_and_short_histories_add_up() {
        let node = |periods: &[[u64; 3]]| {
            let history = periods.iter().map(|&[age, length, reads]| Period {
                age_ms: age * 1_000,
                length_ms: length * 1_000,
                counters: Counters::of([(Counter::Reads, reads)]),
            });
            NodeActivity { history: history.collect(), ..NodeActivity::default() }
        };
        let all =
            document(&[node(&[[13, 20, 40], [3, 10, 50]]), node(&[[9, 10, 10]]), node(&[])], 0);
        let periods = all["periods"].as_array().unwrap().iter();
        let reads = periods.map(|at| json!([at["age_ms"], at["rates"][Counter::Reads as usize]]));
        assert_eq!(reads.collect::<Value>(), json!([[30_000, 2.0], [20_000, 2.0], [10_000, 6.0]]));
    }
}
