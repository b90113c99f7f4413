//! Prints the results as a table or as JSON.

use serde_json::{Map, Value, json};

use crate::clock::Timing;
use crate::measure::Figures;
use crate::shape::Shape;

/// The results of one size, as named values.
pub struct Column(Vec<(String, Value)>);

impl Column {
    pub fn new(fill: Timing, figures: &Figures) -> Self {
        let per_tb =
            u128::from(figures.resident_bytes) * 10_u128.pow(12) / u128::from(figures.used_bytes);
        let counts = [
            ("used_bytes", figures.used_bytes),
            ("blocks", figures.blocks),
            ("groups", figures.groups),
            ("fragments", figures.fragments),
            ("block_table_bytes", figures.block_table_bytes),
            ("partition_bytes", figures.partition_bytes),
            ("memory_bytes", figures.resident_bytes),
            ("memory_per_tb_bytes", u64::try_from(per_tb).unwrap_or(u64::MAX)),
            ("peak_memory_bytes", figures.peak_resident_bytes),
            ("replayed_bytes", figures.replayed_bytes),
            ("checkpoint_bytes", figures.checkpoint_bytes),
        ];
        let mut rows = Vec::from(counts.map(|(name, count)| (name.to_owned(), json!(count))));
        let serving = [
            ("fill", fill),
            ("background", figures.background),
            ("status", figures.status),
            ("survey", figures.survey),
            ("checkpoint", figures.checkpoint),
        ];
        for (name, timing) in [("restart", figures.restart)].into_iter().chain(serving) {
            rows.push((format!("{name}_wall_s"), json!(timing.wall_s)));
            rows.push((format!("{name}_cpu_s"), json!(timing.cpu_s)));
            rows.push((format!("{name}_pause_s"), json!(timing.longest_pause_s)));
        }
        let longest = serving.iter().map(|(_, timing)| timing.longest_pause_s).fold(0.0, f64::max);
        rows.push(("longest_serving_pause_s".to_owned(), json!(longest)));
        Self(rows)
    }

    fn to_json(&self) -> Map<String, Value> {
        self.0.iter().cloned().collect()
    }
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

/// The last size over the first, if there are several.
fn ratios(columns: &[Column]) -> Option<Column> {
    let [first, .., last] = columns else { return None };
    let rows = first.0.iter().zip(&last.0);
    Some(Column(
        rows.map(|((name, a), (_, b))| (name.clone(), json!(number(b) / number(a)))).collect(),
    ))
}

pub fn print_json(shape: Shape, columns: &[Column]) {
    let sizes: Vec<_> = columns.iter().map(Column::to_json).collect();
    let ratios = ratios(columns).as_ref().map(Column::to_json);
    println!("{:#}", json!({ "shape": shape, "sizes": sizes, "ratios": ratios }));
}

pub fn print_table(columns: &[Column]) {
    let ratios = ratios(columns);
    for (row, (name, _)) in columns[0].0.iter().enumerate() {
        let (label, scale, decimals) = match name.rsplit_once('_') {
            Some((label, "bytes")) => (format!("{label} (GB)"), 1e-9, 3),
            Some((label, "s")) => (format!("{label} (s)"), 1.0, 4),
            _ => (name.clone(), 1.0, 0_usize),
        };
        print!("{:<26}", label.replace('_', " ").replace("tb", "TB").replace("cpu", "CPU"));
        for column in columns {
            print!("{:>14.decimals$}", number(&column.0[row].1) * scale);
        }
        match &ratios {
            Some(ratios) => println!("{:>10.2}x", number(&ratios.0[row].1)),
            None => println!(),
        }
    }
}
