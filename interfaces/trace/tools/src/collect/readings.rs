//! Reads the figures of the kernel and of Lustre's client.

use std::path::Path;

use bb_icf::{Probe, ProbeSettings};

use crate::Result;

const SECTOR_BYTES: f64 = 512.0;
/// Lustre has moved its files from the first directory to the others.
const OSC_DIRECTORIES: [&str; 3] =
    ["proc/fs/lustre/osc", "sys/fs/lustre/osc", "sys/kernel/debug/lustre/osc"];

/// How a [`Reading`] is shown. All but a level are counters, which become rates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A number of bytes that is shown as it is.
    Level,
    /// A count of bytes.
    Bytes,
    /// A count of events.
    Events,
    /// A count of hundredths of a second.
    Busy,
}

impl Unit {
    pub(super) const fn symbol(self) -> &'static str {
        match self {
            Self::Level => "B",
            Self::Bytes => "B/s",
            Self::Events => "1/s",
            Self::Busy => "%",
        }
    }
}

/// The name of a figure, its kind and its present value.
pub type Reading = (String, Unit, f64);

/// A figure in a line of numbers: its name, its kind, its column and the factor to its unit.
type Column = (&'static str, Unit, usize, f64);

const DISK: [Column; 5] = [
    ("read", Unit::Bytes, 2, SECTOR_BYTES),
    ("written", Unit::Bytes, 6, SECTOR_BYTES),
    ("reads", Unit::Events, 0, 1.0),
    ("writes", Unit::Events, 4, 1.0),
    ("busy", Unit::Busy, 9, 0.1),
];
const NETWORK: [Column; 2] = [("received", Unit::Bytes, 0, 1.0), ("sent", Unit::Bytes, 8, 1.0)];

fn columns<'a>(
    device: &str,
    words: impl Iterator<Item = &'a str>,
    wanted: &[Column],
) -> Vec<Reading> {
    let words: Vec<&str> = words.collect();
    let reading = |(name, unit, at, factor): &Column| {
        let name = format!("{device} {name}").trim_start().to_owned();
        Some((name, *unit, words.get(*at)?.parse::<f64>().ok()? * factor))
    };
    wanted.iter().filter_map(reading).collect()
}

fn cpu(text: &str) -> Vec<Reading> {
    let count = text.lines().filter(|line| line.starts_with("cpu")).count().max(2) - 1;
    // The kernel's times here are hundredths of a second on all supported machines.
    let (share, words) = (1.0 / count as f64, text.lines().next().unwrap_or_default());
    let wanted = [("user", 0), ("nice", 1), ("system", 2), ("iowait", 4)]
        .map(|(name, at)| (name, Unit::Busy, at, share));
    columns("", words.split_whitespace().skip(1), &wanted)
}

fn memory(text: &str) -> Vec<Reading> {
    let lines = text.lines().filter_map(|line| line.split_once(':'));
    let shown = ["MemAvailable", "Cached", "Dirty", "Writeback", "AnonPages"];
    let wanted =
        lines.filter_map(|(name, rest)| Some((*shown.iter().find(|known| **known == name)?, rest)));
    wanted
        .flat_map(|(name, rest)| {
            columns("", rest.split_whitespace(), &[(name, Unit::Level, 0, 1024.0)])
        })
        .collect()
}

/// A line of `stats` has a name, a count, the word "samples", a unit, and the minimum, maximum and sum.
fn osc(root: &Path, is_selected: impl Fn(&str) -> bool) -> Vec<Reading> {
    let mut readings = Vec::new();
    for entry in OSC_DIRECTORIES
        .iter()
        .flat_map(|directory| root.join(directory).read_dir())
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let target = name.split("-osc-").next().unwrap_or(&name);
        let read = |file| std::fs::read_to_string(entry.path().join(file)).unwrap_or_default();
        if !is_selected(target) {
            continue;
        }
        // A counter appears only after its first sample.
        let stats = read("stats");
        for (line, bytes, calls) in
            [("read_bytes ", "read", "reads"), ("write_bytes ", "written", "writes")]
        {
            let words =
                stats.lines().find_map(|row| row.strip_prefix(line)).unwrap_or("0 - - 0 0 0");
            let wanted = [(bytes, Unit::Bytes, 5, 1.0), (calls, Unit::Events, 0, 1.0)];
            readings.extend(columns(
                target,
                words.split_whitespace(),
                if stats.is_empty() { &[] } else { &wanted },
            ));
        }
        readings.extend(columns(
            target,
            read("cur_dirty_bytes").split_whitespace(),
            &[("dirty", Unit::Level, 0, 1.0)],
        ));
    }
    readings
}

/// The figures of a probe of the kernel, whose files are below `root`.
pub fn read(settings: &ProbeSettings, root: &Path) -> Result<Vec<Reading>> {
    let text = |name| {
        std::fs::read_to_string(root.join(name)).map_err(crate::cannot("read", &root.join(name)))
    };
    let is_selected = |device: &str| settings.devices.contains(&[device.as_bytes()]);
    let readings = match settings.probe {
        Probe::Cpu => cpu(&text("proc/stat")?),
        Probe::Memory => memory(&text("proc/meminfo")?),
        Probe::Disks => {
            // Partitions and idle virtual devices appear only on request.
            let is_disk = |name: &str| root.join("sys/block").join(name).join("device").exists();
            let of_line = |line: &str| {
                let mut words = line.split_whitespace().skip(2);
                let name = words.next().filter(|name| is_selected(name));
                let name =
                    name.filter(|name| !settings.devices.include.is_empty() || is_disk(name));
                name.map(|name| columns(name, words, &DISK))
            };
            text("proc/diskstats")?.lines().filter_map(of_line).flatten().collect()
        }
        Probe::Network => {
            let text = text("proc/net/dev")?;
            let lines = text.lines().filter_map(|line| line.trim_start().split_once(':'));
            let lines = lines.filter(|(name, _)| is_selected(name));
            lines
                .flat_map(|(name, rest)| columns(name, rest.split_whitespace(), &NETWORK))
                .collect()
        }
        Probe::Osc | Probe::Burstbay => osc(root, is_selected),
    };
    Some(readings)
        .filter(|readings| !readings.is_empty())
        .ok_or_else(|| "readings has found no device".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_read_the_selected_devices() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            (
                "proc/diskstats",
                "   8  0 sda 1 0 2 0 3 0 4 0 0 50 0\n 254  0 vda 9 9 9 9 9 9 9 9 9 9 9\n",
            ),
            ("proc/net/dev", "Inter-| Receive\n face |bytes\n  ib0:7 0 0 0 0 0 0 0 8 0\n"),
            ("proc/meminfo", "MemTotal: 9 kB\nDirty:      2 kB\n"),
            ("proc/stat", "cpu  10 0 20 99 4\ncpu0 0\ncpu1 0\nintr 1\n"),
            (
                "proc/fs/lustre/osc/fs-OST0001-osc-ffff/stats",
                "snapshot_time 1.5 secs.usecs\nwrite_bytes   3 samples [bytes] 1 8 12 80\n",
            ),
            ("sys/fs/lustre/osc/fs-OST0001-osc-ffff/cur_dirty_bytes", "4096\n"),
        ] {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        }
        let probe = |directive: &str| {
            let icf = bb_icf::Icf::parse(directive, "", b"/").unwrap();
            let readings = read(&icf.probes[0], root.path()).unwrap_or_default();
            readings
                .iter()
                .map(|(name, _, value)| format!("{name}={value}"))
                .collect::<Vec<_>>()
                .join(",")
        };
        assert_eq!(
            probe("diskstats.devices={sd*}"),
            "sda read=1024,sda written=2048,sda reads=1,sda writes=3,sda busy=5"
        );
        assert_eq!(probe("diskstats.devices={nvme*}"), "");
        assert_eq!(probe("netstats.interval=10"), "ib0 received=7,ib0 sent=8");
        assert_eq!(probe("meminfo.interval=10"), "Dirty=2048");
        assert_eq!(probe("cpustat.interval=10"), "user=5,nice=0,system=10,iowait=2");
        let expected = "read=0,reads=0,written=12,writes=3,dirty=4096";
        assert_eq!(probe("osc.devices={*OST0001}").replace("fs-OST0001 ", ""), expected);
    }
}
