//! The host's side of the recording, and the choice of cuts from it.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::inside::{ACKNOWLEDGEMENTS, TRACE};
use super::timeline::{self, Cut};
use super::workload::{self, FILES, Write};
use super::write_log::{self, Action, Entry};
use super::{DEVICES, fua};
use crate::vm::{Guest, Provider, at};

const LIMIT: Duration = Duration::from_secs(1800);

/// Everything that the server and the client did.
pub struct Recording {
    /// The commands of each of [`DEVICES`].
    pub devices: Vec<Vec<Entry>>,
    /// The rounds of each file.
    pub rounds: Vec<Vec<Vec<Write>>>,
    /// The usable cuts in time order; at least one.
    pub cuts: Vec<Cut>,
}

impl Recording {
    /// Runs the workload in the guest.
    pub fn make(
        guest: &Guest,
        provider: Provider,
        programs: &Path,
        seed: u64,
    ) -> Result<Self, String> {
        let mut files: Vec<_> = (1..=DEVICES.len()).map(|bus| guest.write_log(bus, 1)).collect();
        files.push(guest.share().join(ACKNOWLEDGEMENTS));
        let task =
            ["record", &provider.to_string(), &programs.to_string_lossy(), &seed.to_string()];
        let done = AtomicBool::new(false);
        let samples = std::thread::scope(|scope| {
            let sampler = scope.spawn(|| timeline::sample(&files, || done.load(Ordering::Relaxed)));
            let outcome = guest.run_task(&task, LIMIT);
            done.store(true, Ordering::Relaxed);
            outcome.map(|()| sampler.join().expect("the sampler does not panic"))
        })?;

        let read = |path: &Path| std::fs::read(path).map_err(at(path));
        let trace = read(&guest.share().join(TRACE))?;
        let trace = String::from_utf8_lossy(&trace);
        let mut devices = Vec::new();
        for (index, address) in guest.machine().pci_addresses().iter().enumerate() {
            let named = |problem| format!("the recording of {address}: {problem}");
            let log = read(&files[index])?;
            let mut entries = write_log::parse(&log, DEVICES[index].bytes).map_err(named)?;
            fua::mark(&mut entries, &trace, address).map_err(named)?;
            devices.push(entries);
        }
        let cuts = timeline::cuts(&samples, &devices, &read(&files[DEVICES.len()])?);
        if cuts.is_empty() {
            return Err("the recording has no usable cut point".to_owned());
        }
        let rounds = (0..FILES).map(|file| workload::rounds(seed, file)).collect();
        Ok(Self { devices, rounds, cuts })
    }

    /// Prints the counts of commands.
    pub fn print(&self) {
        println!(
            "{:<7} {:>7} {:>9} {:>8} {:>9} {:>5}",
            "device", "writes", "with FUA", "flushes", "discards", "MiB"
        );
        for (index, entries) in self.devices.iter().enumerate() {
            let (mut writes, mut forced, mut flushes, mut discards, mut bytes) = (0, 0, 0, 0, 0);
            for entry in entries {
                match &entry.action {
                    Action::Write { data, fua } => {
                        writes += 1;
                        forced += usize::from(*fua);
                        bytes += data.len();
                    }
                    Action::Flush => flushes += 1,
                    Action::Discard => discards += 1,
                }
            }
            let name = if index == 0 { "log".to_owned() } else { format!("data {index}") };
            println!(
                "{name:<7} {writes:>7} {forced:>9} {flushes:>8} {discards:>9} {:>5}",
                bytes >> 20
            );
        }
        println!("{} usable cut points", self.cuts.len());
    }

    /// Divides the usable cuts into `count` runs, and picks one from each. Most writes use FUA, so
    /// every other run prefers the rare cuts at which a device has cached writes.
    pub fn choose_cuts(
        &self,
        count: usize,
        random: &mut fastrand::Rng,
    ) -> Result<Vec<Cut>, String> {
        let usable = self.cuts.len();
        if usable < count {
            return Err(format!(
                "--cuts is {count}, but the recording has only {usable} cut points"
            ));
        }
        let pick = |index: usize| {
            let run = &self.cuts[index * usable / count..(index + 1) * usable / count];
            let preferred: Vec<&Cut> =
                run.iter().filter(|cut| index % 2 == 1 && self.has_cached_writes(cut)).collect();
            random.choice(preferred).unwrap_or_else(|| &run[random.usize(..run.len())]).clone()
        };
        Ok((0..count).map(pick).collect())
    }

    fn has_cached_writes(&self, cut: &Cut) -> bool {
        self.devices.iter().zip(&cut.completed).any(|(entries, &completed)| {
            let actions = entries[..completed].iter().rev().map(|entry| &entry.action);
            let mut unflushed = actions.take_while(|action| **action != Action::Flush);
            unflushed.any(|action| matches!(action, Action::Write { fua: false, .. }))
        })
    }
}
