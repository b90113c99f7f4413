//! Turns the measurements into JSON, and the JSON into a table.

use bb_bench::suite::statistic::spread;
use bb_nvme::DeviceAddress;
use serde_json::{Value, json};

use crate::spdk_perf;
use crate::workload::{DEPTH, Workload};

/// One contender's operations per second in each round.
pub struct Series {
    name: &'static str,
    pub iops: Vec<f64>,
}

impl Series {
    pub fn for_each(names: &[&'static str]) -> Vec<Self> {
        names.iter().map(|name| Self { name, iops: Vec::new() }).collect()
    }
}

pub fn json(
    address: &DeviceAddress,
    cpu: usize,
    seconds: u32,
    results: &[(Workload, Vec<Series>)],
) -> Value {
    let rows = results.iter().flat_map(|(workload, all)| {
        let reference = all.iter().find(|series| series.name == spdk_perf::PROGRAM);
        all.iter().map(move |series| row(*workload, series, reference))
    });
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    json!({
        "device": address.to_string(),
        "cpu": cpu,
        "seconds": seconds,
        "depth": DEPTH,
        "load_average": load.split(' ').next().and_then(|load| load.parse::<f64>().ok()),
        "rows": rows.collect::<Vec<_>>(),
    })
}

fn row(workload: Workload, series: &Series, reference: Option<&Series>) -> Value {
    let summary = |values: &[f64]| {
        spread(values).map(|of| json!({"median": of.median, "min": of.min, "max": of.max}))
    };
    let reference = reference.filter(|reference| reference.name != series.name);
    let pairs = series.iops.iter().zip(reference.into_iter().flat_map(|series| &series.iops));
    let ratios: Vec<f64> = pairs.map(|(ours, theirs)| ours / theirs).collect();
    json!({
        "pattern": workload.pattern_name(),
        "bytes": workload.bytes,
        "contender": series.name,
        "rounds_iops": series.iops,
        "iops": summary(&series.iops),
        "ratio": summary(&ratios),
    })
}

pub fn table(report: &Value) -> String {
    let number = |value: &Value| value.as_f64().unwrap_or(f64::NAN);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let rows = report["rows"].as_array().map_or(&[][..], Vec::as_slice);
    let mut lines = vec![
        format!(
            "{}: depth {DEPTH}, CPU {}, load average {}",
            text(&report["device"]),
            report["cpu"],
            report["load_average"]
        ),
        "workload          contender        median IOPS      MB/s  ratio (min to max)".to_owned(),
    ];
    for row in rows {
        let (iops, bytes) = (number(&row["iops"]["median"]), number(&row["bytes"]));
        let [median, min, max] = ["median", "min", "max"].map(|key| number(&row["ratio"][key]));
        let ratio = format!("  {median:.2} ({min:.2} to {max:.2})");
        lines.push(format!(
            "{:>3} KiB {:9} {:16} {iops:11.0} {:9.1}{}",
            bytes / 1024.0,
            text(&row["pattern"]),
            text(&row["contender"]),
            iops * bytes / 1e6,
            if median.is_nan() { "" } else { &ratio },
        ));
    }
    if rows.iter().all(|row| row["ratio"].is_null()) {
        let program = spdk_perf::PROGRAM;
        lines.push(format!("no ratios: they need a PCI or NVMe-oF device and {program} in PATH"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::WORKLOADS;

    #[test]
    fn ratios_compare_figures_of_the_same_round() {
        let series = vec![
            Series { name: "vfio", iops: vec![900.0, 400.0, 2000.0] },
            Series { name: spdk_perf::PROGRAM, iops: vec![1000.0, 800.0, 2500.0] },
        ];
        let report = json(&DeviceAddress::Path("x".into()), 0, 1, &[(WORKLOADS[1], series)]);
        assert_eq!(report["rows"][0]["ratio"], json!({"median": 0.8, "min": 0.5, "max": 0.9}));
        assert_eq!(report["rows"][1]["ratio"], Value::Null);
        let line = "  4 KiB randread  vfio                     900       3.7  0.80 (0.50 to 0.90)";
        assert_eq!(table(&report).lines().nth(2), Some(line));
    }
}
