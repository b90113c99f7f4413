//! Runs a program in a plain directory and in the buffer, and compares the result of every step.

use std::error::Error;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;

use bb_client::blocking::Client;
use bb_proto::meta::Residency;
use bb_testkit::{ServerSpec, Thresholds, clock};

use crate::model::{IMITATES_OLD_KERNEL, epilogue};
use crate::processes::{Processes, Reply, STEP_SECONDS, reap_orphans};
use crate::program::{ACCESSES, FILE_BYTES_MAX, NAMES, Op, RACE_RECORDS, REGION_BYTES, Step};
use crate::support::TestCluster;
use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, output_of};
use crate::support::programs::preloaded;

/// The number of directory entries that no program changes.
const STABLE_ENTRIES: usize = 6;

const TREE: &str = "tree";

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// The first difference.
pub struct Failure {
    /// The index of the step. It is beyond the program if the final contents differ.
    pub at: usize,
    pub message: String,
}

/// The cluster and the mounts that all programs share.
pub struct Site {
    client: Client,
    mounts: [TestMount; 2],
    pub cluster: TestCluster,
    has_low_thresholds: bool,
    runs: u64,
    pub variant: Variant,
}

/// The ways in which sites differ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    Default,
    /// The programs run in a write-back tree.
    WriteBack,
    /// The mounts work as before Linux 6.6.
    OldKernel,
}

impl Site {
    pub fn start(variant: Variant) -> Self {
        rustix::process::set_child_subreaper(Some(rustix::process::getpid())).expect("prctl");
        // The text continues the table `[cluster]`.
        let tables = format!("region = {REGION_BYTES}\n");
        let servers = vec![ServerSpec { tables, ..server(2, 1024) }; 3];
        let cluster = TestCluster::started(spec(servers));
        let mut cc = Command::new("cc");
        cc.args(["-std=gnu11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-O1", "-g"]);
        cc.arg(format!("-DFILE_BYTES_MAX={FILE_BYTES_MAX}"));
        cc.arg(format!("-DRACE_RECORDS={RACE_RECORDS}"));
        cc.arg(format!("-DSTABLE_ENTRIES={STABLE_ENTRIES}"));
        cc.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential/interpreter.c"));
        output_of(cc.arg("-o").arg(cluster.path("interpreter")));
        cluster.wait_until_balanced(120).expect("the cluster forms");
        if variant == Variant::WriteBack {
            fs::create_dir(cluster.bfs().join(TREE)).expect("mkdir");
            cluster.bbctl_ok(&["tree", "write-back", &format!("/{TREE}")]);
        }
        let is_old = variant == Variant::OldKernel;
        IMITATES_OLD_KERNEL.store(is_old, Ordering::Relaxed);
        let mount = if is_old { TestMount::on_old_kernel } else { TestMount::new };
        let mounts = [(); 2].map(|()| mount(&cluster, &[]));
        Self {
            client: cluster.configured_client(&[], 60),
            mounts,
            cluster,
            has_low_thresholds: false,
            runs: 0,
            variant,
        }
    }

    fn is_write_back(&self) -> bool {
        self.variant == Variant::WriteBack
    }

    /// Returns false, and prints the logs, if a server or a mount has failed.
    pub fn is_usable(&self) -> bool {
        let is_usable = self.cluster.wait_until_balanced(STEP_SECONDS).is_ok()
            && self.mounts.iter().all(|mount| fs::read_dir(mount.path()).is_ok());
        if !is_usable {
            self.cluster.servers.iter().for_each(|server| println!("{}", server.log()));
            self.mounts.iter().for_each(|mount| println!("{}", mount.log()));
        }
        is_usable
    }

    /// Waits until no buffered data and no hidden name is left of the files of all programs.
    pub fn wait_until_empty(&self, seconds: u64) -> Result<(), String> {
        let mut left = (0, 0);
        let emptied = self.cluster.wait_for("the removed files are freed", seconds, |status| {
            let private =
                fs::read_dir(self.cluster.bfs().join(".burstbay")).expect("a directory").flatten();
            let hidden =
                private.filter(|entry| entry.file_name().to_string_lossy().starts_with("open."));
            let bytes = ["dirty", "pending", "clean"]
                .map(|state| status["bytes"][state].as_u64().expect("a number"));
            left = (bytes.iter().sum(), hidden.count());
            left == (0, 0)
        });
        emptied.map(drop).map_err(|error| {
            format!("{} bytes and {} hidden names are left: {error}", left.0, left.1)
        })
    }

    /// Runs `program` and its epilogue in new directories.
    pub fn run(&mut self, program: &[Step]) -> Result<(), Failure> {
        let is_low = program.iter().any(|step| step.op == Op::LowThresholds);
        if std::mem::replace(&mut self.has_low_thresholds, is_low) != is_low {
            let thresholds = if is_low { Thresholds::LOW } else { Thresholds::DEFAULT };
            self.cluster
                .set_thresholds(thresholds)
                .map_err(|message| Failure { at: 0, message })?;
        }
        self.runs += 1;
        let name = format!("{}run{}", if self.is_write_back() { "tree/" } else { "" }, self.runs);
        let mut run = Run::new(self, &name).expect("prepares the directories");
        let result =
            program.iter().chain(&epilogue(program)).enumerate().try_for_each(|(at, step)| {
                let when = if at < program.len() { "" } else { "after the program, " };
                run.take(step)
                    .map_err(|error| Failure { at, message: format!("{when}`{step}`: {error}") })
            });
        drop(run);
        let servers = self.cluster.servers.iter().filter_map(|server| server.pid());
        reap_orphans(
            &servers.chain(self.mounts.iter().map(|mount| mount.pid())).collect::<Vec<_>>(),
        );
        fs::remove_dir_all(self.cluster.path(&name)).expect("removes the plain directory");
        let removed = fs::remove_dir_all(self.mounts[0].join(&name));
        result.and(removed.map_err(|error| Failure {
            at: program.len(),
            message: format!("cannot remove the files: {error}"),
        }))
    }
}

/// One execution of a program.
struct Run<'a> {
    site: &'a Site,
    name: &'a str,
    plain: PathBuf,
    backing: PathBuf,
    reference: Processes,
    tested: Processes,
}

impl<'a> Run<'a> {
    fn new(site: &'a Site, name: &'a str) -> Outcome<Self> {
        let (plain, backing) = (site.cluster.path(name), site.cluster.bfs().join(name));
        // In a write-back tree, this gives the first mount an exclusive lease.
        let tested = if site.is_write_back() { &site.mounts[0].join(name) } else { &backing };
        for directory in [&plain, tested] {
            fs::create_dir_all(directory.join("d"))?;
            (0..STABLE_ENTRIES).try_for_each(|n| fs::write(directory.join(format!("s{n}")), ""))?;
        }
        Ok(Self {
            site,
            name,
            plain,
            backing,
            reference: Processes::new()?,
            tested: Processes::new()?,
        })
    }

    fn take(&mut self, step: &Step) -> Outcome {
        let [first, second, third, ..] = step.arguments;
        let is_set = second == 1;
        match step.op {
            Op::LowThresholds => Ok(()),
            Op::Start => self.start(first, second),
            Op::Sync => self.operate(first, Residency::Sync, is_set),
            Op::Purge => self.operate(first, Residency::Purge, is_set),
            Op::Prestage => self.operate(first, Residency::Prestage, is_set),
            Op::Discard => self.operate(first, Residency::PurgeDirty, true),
            Op::Pin => {
                self.operate(first, if is_set { Residency::Pin } else { Residency::Unpin }, true)
            }
            Op::Evict => {
                self.operate(first, Residency::Sync, false)?;
                self.operate(first, Residency::PurgeDirty, is_set)
            }
            Op::Backing => {
                self.operate(first, Residency::Sync, true)?;
                compare(&contents(&self.plain, first)?, &contents(&self.backing, first)?)
            }
            // The backing file system has the name only after a sync.
            Op::SameAsBacking if self.site.is_write_back() => Ok(()),
            Op::Settle => self.settle(first),
            Op::KeepsTimes => {
                let before = self.tested.take(step)?;
                [Residency::Sync, Residency::Purge].into_iter().try_for_each(|residency| {
                    self.operate(third, residency, true)?;
                    compare(&before, &self.tested.take(step)?)
                })
            }
            _ => {
                let expected = self.reference.take(step);
                let expected =
                    expected.map_err(|error| format!("in the plain directory: {error}"))?;
                compare(&expected, &self.tested.take(step)?)
            }
        }
    }

    fn start(&mut self, p: usize, access: usize) -> Outcome {
        let Site { cluster, mounts, .. } = self.site;
        let interpreter = cluster.path("interpreter");
        let root = match ACCESSES[access] {
            "preload" => &cluster.path("absent"),
            "mount2" => mounts[1].path(),
            _ => mounts[0].path(),
        };
        let (mut reference, mut tested) = (Command::new(&interpreter), Command::new(&interpreter));
        if ACCESSES[access].starts_with("preload") {
            tested = preloaded(cluster, root);
            tested.arg(&interpreter);
        }
        reference.args([&self.plain, &self.plain]);
        tested.args([&root.join(self.name), &self.backing]);
        compare(&self.reference.start(p, reference)?, &self.tested.start(p, tested)?)
    }

    fn open(&self, name: usize, flags: i32) -> Outcome<bb_client::blocking::File> {
        Ok(self.site.client.open(format!("/{}/{}", self.name, NAMES[name]).as_bytes(), flags, 0)?)
    }

    fn operate(&self, name: usize, residency: Residency, waits: bool) -> Outcome {
        let is_change = residency == Residency::PurgeDirty;
        let file = self.open(name, if is_change { libc::O_RDWR } else { libc::O_RDONLY })?;
        let before =
            (waits && residency == Residency::Sync).then(|| self.acknowledged(name)).transpose()?;
        let operation = file.start(residency, 0, 0, 0)?;
        if waits {
            operation.wait(|_| {})?;
        }
        // Invariant 25. A program's buffered writes can arrive meanwhile, and then nothing is known.
        if let Some(data) = before {
            let saved = contents(&self.backing, name)?;
            if data == self.acknowledged(name)? {
                compare(&Reply { text: saved.text.clone(), data }, &saved)?;
            }
        }
        Ok(file.close()?)
    }

    /// The contents that the servers have.
    fn acknowledged(&self, name: usize) -> Outcome<Vec<u8>> {
        let file = self.open(name, libc::O_RDONLY)?;
        let mut data = vec![0; file.size()?.try_into()?];
        let len = file.pread(&mut data, 0)?;
        data.truncate(len);
        file.close()?;
        Ok(data)
    }

    fn settle(&self, name: usize) -> Outcome {
        let expected = Reply { data: contents(&self.plain, name)?.data, ..Reply::default() };
        let start = clock::now();
        loop {
            let file = self.open(name, libc::O_RDONLY)?;
            let mut data = vec![0; expected.data.len() + 1];
            let len = file.pread(&mut data, 0)?;
            data.truncate(len);
            file.close()?;
            match compare(&expected, &Reply { data, ..Reply::default() }) {
                Err(_) if start.elapsed().as_secs() < STEP_SECONDS / 2 => crate::support::pause(50),
                result => return result,
            }
        }
    }
}

fn contents(directory: &Path, name: usize) -> Outcome<Reply> {
    let path = directory.join(NAMES[name]);
    // The link count of a backing file includes its hidden name, so only `stat` steps compare it.
    let text = format!("mode {:o}", path.metadata()?.mode());
    Ok(Reply { text, data: fs::read(path)? })
}

fn compare(expected: &Reply, found: &Reply) -> Outcome {
    let (wanted, got) = (&expected.data, &found.data);
    let message = if expected == found {
        return Ok(());
    } else if expected.text != found.text {
        format!("expected '{}', found '{}'", expected.text, found.text)
    } else if wanted.len() != got.len() {
        format!("expected {} bytes, found {}", wanted.len(), got.len())
    } else {
        let mut wrong = (0..got.len()).filter(|at| wanted[*at] != got[*at]);
        let first = wrong.next().expect("a difference");
        let last = wrong.next_back().unwrap_or(first);
        let (len, wanted, got) = (got.len(), wanted[first], got[first]);
        format!("bytes {first} to {last} of {len} differ; the first is {got} instead of {wanted}")
    };
    Err(message.into())
}
