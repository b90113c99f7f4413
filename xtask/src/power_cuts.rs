//! `./x vm --power-cuts`: records a server's device writes in the guest, replays the recording up
//! to many cut points, and checks that a server on the result has all acknowledged data.

mod client;
mod fua;
mod inside;
mod recording;
mod replay;
mod timeline;
mod verify;
mod workload;
mod write_log;

use std::path::Path;

use bb_testkit::{ClusterSpec, ServerSpec, Store};

use crate::vm::machine::Namespace;
use crate::vm::{self, Guest, Machine, Provider};
use crate::{Outcome, clock};
pub use inside::{Task, run_task};
use recording::Recording;
use replay::Barriers;
use timeline::Cut;
use verify::Verifier;

/// The server's devices, each namespace 1 of its own controller: the log, then the data devices.
/// They are small, so that the workload reuses freed blocks.
const DEVICES: [Namespace; 3] = [
    Namespace { bytes: 64 << 20, block_bytes: 4096 },
    Namespace { bytes: 64 << 20, block_bytes: 4096 },
    Namespace { bytes: 64 << 20, block_bytes: 512 },
];
/// The cuts that each control may try before it must have lost data.
const CONTROL_CUTS: usize = 10;

/// Runs the test. `seed` fixes the workload, and the choice of cuts for a given recording.
pub fn run(provider: Provider, count: usize, seed: u64) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        return Err("--power-cuts needs root, to mount the guest's file system".to_owned());
    }
    println!("== build");
    let programs = vm::build::programs(provider)?;

    println!("\n== record a server's writes through {provider}, seed {seed}");
    let controllers = DEVICES.map(|namespace| vec![namespace]).to_vec();
    let guest = Guest::new(Machine { controllers, disk_bytes: 64 << 20, record_writes: true })?;
    let recording = Recording::make(&guest, provider, &programs, seed)?;
    recording.print();

    let mut random = fastrand::Rng::with_seed(seed);
    let cuts = recording.choose_cuts(count, &mut random)?;
    let verifier = Verifier::new(&guest, &programs, &recording)?;
    println!("\n== cut the power at {count} points, and restart a server on io_uring each time");
    println!(
        "{:>4} {:>8} {:>7} {:>15} {:>6}  result",
        "cut", "commands", "fsyncs", "volatile blocks", "kept"
    );
    let (mut failed, mut dropped) = (0, 0);
    for (number, cut) in (1..).zip(&cuts) {
        let (volatile, loss) = verifier.check(cut, Barriers::ALL, &mut random)?;
        println!(
            "{number:>4} {:>8} {:>7} {:>15} {:>6}  {}",
            cut.completed.iter().sum::<usize>(),
            cut.acknowledged.iter().sum::<usize>(),
            volatile.blocks,
            volatile.kept,
            loss.as_deref().unwrap_or("ok")
        );
        dropped += volatile.blocks - volatile.kept;
        failed += usize::from(loss.is_some());
    }

    println!("\n== controls: a device that ignores flushes, or FUA, must lose data");
    control(&verifier, &cuts, "flushes", Barriers { flush: false, fua: true }, &mut random)?;
    control(&verifier, &cuts, "FUA", Barriers { flush: true, fua: false }, &mut random)?;

    println!(
        "\npower cuts: {} passed, {failed} failed; {dropped} volatile blocks dropped",
        count - failed
    );
    if failed > 0 {
        return Err(format!("acknowledged data was lost (--seed {seed})"));
    }
    Ok(())
}

/// Shows that the check can fail.
fn control(
    verifier: &Verifier<'_>,
    cuts: &[Cut],
    ignored: &str,
    barriers: Barriers,
    random: &mut fastrand::Rng,
) -> Outcome {
    for (tries, cut) in (1..).zip(cuts.iter().rev().cycle().take(CONTROL_CUTS)) {
        clock::check()?;
        if let (_, Some(loss)) = verifier.check(cut, barriers, random)? {
            println!("ignoring {ignored}: detected in try {tries}: {loss}");
            return Ok(());
        }
    }
    Err(format!("ignoring {ignored} lost nothing in {CONTROL_CUTS} cuts, so the test is too weak"))
}

/// A single server without redundancy, because redundancy could hide a loss. `stores` has an entry
/// for each of [`DEVICES`].
fn cluster_spec(programs: &Path, parent: &Path, mut stores: Vec<Store>, bfs: &Path) -> ClusterSpec {
    let server = ServerSpec::new(stores.remove(0), stores);
    ClusterSpec {
        geometry: "1+0".to_owned(),
        partitions: Some(4),
        bfs: Some(bfs.to_owned()),
        // Every cut is replayed with the final backing file system, which must hold no data.
        automatic: false,
        ..ClusterSpec::new(programs, parent, vec![server])
    }
}
