//! Starts a server on the host on the devices as a power cut left them, and reads the files back.

use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{LocalCluster, Store};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::recording::Recording;
use super::replay::{Barriers, History, Volatile, replay};
use super::timeline::Cut;
use super::{DEVICES, cluster_spec, workload};
use crate::cargo::output;
use crate::vm::{Guest, at};
use crate::{Outcome, clock};

/// Checks the cuts of one recording.
pub struct Verifier<'a> {
    programs: &'a Path,
    recording: &'a Recording,
    /// The guest's disk, with the backing file system.
    disk: PathBuf,
    directory: PathBuf,
}

/// Unmounts on drop.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazily, because the ring of a killed server keeps its files open for a moment.
        let _ = output(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

impl<'a> Verifier<'a> {
    /// Moves this thread into a mount namespace, so that no mount outlives the process.
    pub fn new(
        guest: &Guest,
        programs: &'a Path,
        recording: &'a Recording,
    ) -> Result<Self, String> {
        // SAFETY: the file descriptor table stays shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
            .map_err(|error| format!("cannot create a mount namespace: {error}"))?;
        output(Command::new("mount").args(["--make-rprivate", "/"]))?;
        Ok(Self { programs, recording, disk: guest.disk(), directory: guest.share().join("cut") })
    }

    /// Returns the counts of volatile blocks, and a description of the loss if there is one.
    /// An error means that the check itself could not run.
    pub fn check(
        &self,
        cut: &Cut,
        barriers: Barriers,
        random: &mut fastrand::Rng,
    ) -> Result<(Volatile, Option<String>), String> {
        let _ = std::fs::remove_dir_all(&self.directory);
        let (bfs, disk) = (self.directory.join("bfs"), self.directory.join("disk"));
        std::fs::create_dir_all(&bfs).map_err(at(&bfs))?;
        let (stores, volatile) = self.write_devices(cut, barriers, random)?;
        std::fs::copy(&self.disk, &disk).map_err(at(&disk))?;
        output(Command::new("mount").args(["-o", "loop"]).arg(&disk).arg(&bfs))?;
        let bfs = Mount(bfs);

        let spec = cluster_spec(self.programs, &self.directory, stores, &bfs.0);
        let mut cluster = LocalCluster::create(spec)?;
        let loss = cluster.servers[0].start().and_then(|()| self.read_back(&cluster, cut)).err();
        clock::check()?;
        Ok((volatile, loss))
    }

    /// Writes a file for each device, and returns them as the server's stores.
    fn write_devices(
        &self,
        cut: &Cut,
        barriers: Barriers,
        random: &mut fastrand::Rng,
    ) -> Result<(Vec<Store>, Volatile), String> {
        let (mut stores, mut volatile) = (Vec::new(), Volatile::default());
        for (index, entries) in self.recording.devices.iter().enumerate() {
            let (completed, later) = entries.split_at(cut.completed[index]);
            let in_flight = later.first().filter(|_| index == cut.interrupted);
            let history =
                History { completed, in_flight, setup: self.recording.cuts[0].completed[index] };
            let bytes = usize::try_from(DEVICES[index].bytes).map_err(|error| error.to_string())?;
            let mut image = vec![0; bytes];
            // A fair coin for each block would almost never keep a whole write, or drop one.
            let percent = [0, 10, 50, 90, 100][random.usize(..5)];
            replay(&mut image, &history, barriers, &mut volatile, || random.u8(..100) < percent);
            let path = self.directory.join(format!("device{index}"));
            std::fs::write(&path, image).map_err(at(&path))?;
            stores.push(Store::existing(&path));
        }
        Ok((stores, volatile))
    }

    fn read_back(&self, cluster: &LocalCluster, cut: &Cut) -> Outcome {
        for (file, rounds) in self.recording.rounds.iter().enumerate() {
            let name = workload::name(file);
            let mut bbctl = cluster.client_command("bbctl");
            bbctl.args(["--timeout", "60", "cat", &format!("/{name}")]);
            let read = bbctl.output().map_err(|error| format!("bbctl: {error}"))?;
            if !read.status.success() {
                let errors = String::from_utf8_lossy(&read.stderr);
                return Err(errors.lines().next_back().unwrap_or("bbctl failed").to_owned());
            }
            workload::check(&read.stdout, rounds, cut.acknowledged[file], cut.started[file])
                .map_err(|problem| format!("{name}: {problem}"))?;
        }
        Ok(())
    }
}
