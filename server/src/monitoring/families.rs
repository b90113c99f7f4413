//! Collects metrics, and encodes them in Prometheus's text format.

use std::collections::BTreeMap;
use std::ops::Range;

use prometheus::TextEncoder;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};

/// The entries of a latency table that get a bucket: upper bounds from 16 µs to 8.4 s.
const BUCKETS: Range<usize> = 3..23;

/// The names and values of labels.
pub(super) type Labels<'a> = &'a [(&'a str, &'a str)];

/// The metrics of one scrape. Names get the prefix `burstbay_`.
pub(super) struct Families {
    common: Vec<LabelPair>,
    by_name: BTreeMap<&'static str, MetricFamily>,
}

fn pairs(labels: Labels<'_>) -> impl Iterator<Item = LabelPair> {
    labels.iter().map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value((*value).to_owned());
        pair
    })
}

impl Families {
    /// Every metric gets the `common` labels.
    pub fn new(common: Labels<'_>) -> Self {
        Self { common: pairs(common).collect(), by_name: BTreeMap::new() }
    }

    /// Adds a counter if the name ends with `_total`, and a gauge otherwise.
    pub fn add(&mut self, name: &'static str, help: &str, labels: Labels<'_>, value: f64) {
        let mut metric = Metric::default();
        let kind = if name.ends_with("_total") {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
            MetricType::COUNTER
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
            MetricType::GAUGE
        };
        self.push(name, help, kind, labels, metric);
    }

    /// Adds one metric with the same labels for each name, help text and value.
    pub fn add_all(&mut self, labels: Labels<'_>, rows: &[(&'static str, &str, u64)]) {
        rows.iter().for_each(|(name, help, value)| self.add(name, help, labels, *value as f64));
    }

    /// Adds one metric for each value of `label`.
    pub fn add_by(&mut self, name: &'static str, help: &str, label: &str, rows: &[(&str, u64)]) {
        rows.iter().for_each(|(key, value)| self.add(name, help, &[(label, key)], *value as f64));
    }

    /// Adds a histogram. Entry `i` of `us_log2` counts latencies below `2^(i+1)` microseconds.
    pub fn add_latencies(
        &mut self,
        (name, help): (&'static str, &str),
        labels: Labels<'_>,
        us_log2: &[u64; 32],
        sum_seconds: f64,
    ) {
        let bucket = |entry: usize| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound((2_u64 << entry) as f64 / 1e6);
            bucket.set_cumulative_count(us_log2[..=entry].iter().sum());
            bucket
        };
        let mut histogram = Histogram::default();
        histogram.set_bucket(BUCKETS.map(bucket).collect());
        histogram.set_sample_count(us_log2.iter().sum());
        histogram.set_sample_sum(sum_seconds);
        let mut metric = Metric::default();
        metric.set_histogram(histogram);
        self.push(name, help, MetricType::HISTOGRAM, labels, metric);
    }

    fn push(
        &mut self,
        name: &'static str,
        help: &str,
        kind: MetricType,
        labels: Labels<'_>,
        mut metric: Metric,
    ) {
        metric.set_label(self.common.iter().cloned().chain(pairs(labels)).collect());
        let family = self.by_name.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(format!("burstbay_{name}"));
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }

    pub fn encode(self) -> prometheus::Result<String> {
        TextEncoder::new().encode_to_string(&Vec::from_iter(self.by_name.into_values()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_labels_are_escaped() {
        let mut families = Families::new(&[("name", "a\"\n")]);
        let mut us_log2 = [0; 32];
        (us_log2[0], us_log2[4], us_log2[31]) = (1, 2, 4);
        families.add_latencies(("x_seconds", "X."), &[], &us_log2, 1.5);
        let text = families.encode().unwrap();
        for (bound, count) in [("0.000016", 1), ("0.000032", 3), ("8.388608", 3), ("+Inf", 7)] {
            let line = format!(r#"burstbay_x_seconds_bucket{{name="a\"\n",le="{bound}"}} {count}"#);
            assert!(text.lines().any(|found| found == line), "{line} is missing from {text}");
        }
    }
}
