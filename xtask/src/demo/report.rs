//! The summary table that ends the demo.

use std::time::Duration;

/// One step.
pub struct Row {
    /// The step's name.
    pub name: &'static str,
    /// Bytes moved.
    pub bytes: u64,
    /// The number of files.
    pub files: u64,
    /// The step's duration.
    pub took: Duration,
}

/// The figures of the summary.
#[derive(Default)]
pub struct Report {
    /// The steps, in order.
    pub rows: Vec<Row>,
    /// Blocks reconstructed from parity during the two read-backs.
    pub reconstructed_blocks: u64,
    /// The longest write call of the copy during which a server was killed.
    pub longest_call: Duration,
    /// The longest time in which no call of that copy completed.
    pub longest_gap: Duration,
    /// The time from the killed server's restart to full redundancy.
    pub until_full: Option<Duration>,
    /// Bytes that a comparison found missing or wrong.
    pub lost_bytes: u64,
    /// The step that this machine cannot run, and the reason.
    pub not_run: Option<String>,
}

impl Report {
    /// Prints the summary.
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    pub fn print(&self) {
        println!("\n{:<34} {:>14} {:>8} {:>9} {:>9}", "step", "bytes", "files", "seconds", "MB/s");
        for row in &self.rows {
            let seconds = row.took.as_secs_f64();
            let rate = match row.bytes {
                0 => "-".to_owned(),
                bytes => format!("{:.1}", bytes as f64 / seconds / 1e6),
            };
            let (name, bytes, files) = (row.name, row.bytes, row.files);
            println!("{name:<34} {bytes:>14} {files:>8} {seconds:>9.2} {rate:>9}");
        }
        let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
        println!("\nlongest pause that a writer saw:     {}", seconds(self.longest_call));
        println!("longest time without any completion: {}", seconds(self.longest_gap));
        if let Some(time) = self.until_full {
            println!("full redundancy after the restart:   {}", seconds(time));
        }
        println!("blocks reconstructed:                {}", self.reconstructed_blocks);
        println!("bytes lost:                          {}", self.lost_bytes);
        if let Some(notice) = &self.not_run {
            println!("\nNOT RUN: {notice}");
        }
    }
}
