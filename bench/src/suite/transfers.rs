//! `bench --transfers`: `bbctl transfer` beside `bbctl cp` and rclone, and the memory of a mover. The
//! method is in README.md.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use bb_testkit::S3Server;
use serde_json::json;

use super::cluster::{Cluster, Dimensions, Geometry, NO_SLOWDOWN};
use super::goals::{Bound, Goal};
use super::many_files::{at, report};
use super::options::Options;
use super::statistic::spread;
use super::workdir::Workdir;
use super::{clock, output};
use crate::process::{self, ChildGuard, Counters};

const LARGE_FILES: u64 = 8;
const SMALL_FILE_BYTES: u64 = 16 << 10;
/// Each goal, its text, its bound, and the figures whose ratio it is.
const GOALS: [(&str, &str, Bound, &str, &str); 8] = [
    ("16a", "large files into the buffer / bbctl cp", Bound::AtLeast(0.9), "cp in", "transfer in"),
    ("16b", "large files out of it / bbctl cp", Bound::AtLeast(0.9), "cp out", "transfer out"),
    ("16c", "the same / bbctl cp --fsync", Bound::AtLeast(0.9), "cp --fsync out", "transfer out"),
    (
        "16d",
        "large files to S3 / rclone",
        Bound::AtLeast(1.0),
        "rclone large up",
        "transfer large up",
    ),
    (
        "16e",
        "large files from S3 / rclone",
        Bound::AtLeast(1.0),
        "rclone large down",
        "transfer large down",
    ),
    (
        "16f",
        "small files to S3 / rclone",
        Bound::AtLeast(1.0),
        "rclone small up",
        "transfer small up",
    ),
    (
        "16g",
        "small files from S3 / rclone",
        Bound::AtLeast(1.0),
        "rclone small down",
        "transfer small down",
    ),
    (
        "16h",
        "a mover's memory with ten times the files",
        Bound::AtMost(1.1),
        "MiB, many",
        "MiB, few",
    ),
];

struct Site<'a> {
    cluster: Cluster,
    /// The working directory and the home directory of all commands.
    home: &'a Path,
    environment: Vec<(String, String)>,
    /// Each figure's value in each round.
    figures: BTreeMap<String, Vec<f64>>,
}

fn create_files(directory: &Path, count: u64, bytes: u64) -> Result<(), String> {
    let (mut data, random) = (Vec::new(), Path::new("/dev/urandom"));
    fs::File::open(random)
        .and_then(|it| it.take(bytes).read_to_end(&mut data))
        .map_err(at(random))?;
    fs::create_dir_all(directory).map_err(at(directory))?;
    (0..count).try_for_each(|number| {
        fs::write(directory.join(number.to_string()), &data).map_err(at(directory))
    })
}

impl Site<'_> {
    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = match words.next() {
            Some("rclone") => Command::new("rclone"),
            _ => self.cluster.client_command("bbctl"),
        };
        command.args(words).current_dir(self.home).env("HOME", self.home);
        // rclone fails on a profile that no file defines.
        command.envs(self.environment.iter().cloned()).env_remove("AWS_PROFILE");
        command
    }

    fn record(&mut self, name: &str, value: f64) {
        output::progress(&format!("bench: {name}: {value:.2}"));
        self.figures.entry(name.to_owned()).or_default().push(value);
    }

    /// Records the seconds of a command, which starts without dirty pages.
    fn time(&mut self, name: &str, line: &str) -> Result<(), String> {
        rustix::fs::sync();
        let began = clock::now();
        process::output(self.command(line))?;
        self.record(name, began.elapsed().as_secs_f64());
        let _ = fs::remove_dir_all(self.home.join("copy"));
        Ok(())
    }

    fn with_buffer(&mut self) -> Result<(), String> {
        for (name, line) in [("cp in", "cp -r"), ("transfer in", "transfer --wait")] {
            process::output(self.command("bbctl rm -rf /large"))?;
            clock::pause(2_000);
            self.time(name, &format!("bbctl {line} ./large bb:/large"))?;
        }
        for (name, line) in
            [("cp", "cp -r"), ("cp --fsync", "cp -r --fsync"), ("transfer", "transfer --wait")]
        {
            self.time(&format!("{name} out"), &format!("bbctl {line} bb:/large ./copy"))?;
        }
        Ok(())
    }

    fn with_s3(&mut self) -> Result<(), String> {
        let server = S3Server::start()?;
        self.environment = server.environment();
        let remote = [
            ("TYPE", "s3"),
            ("PROVIDER", "SeaweedFS"),
            ("ENV_AUTH", "true"),
            ("ENDPOINT", &server.endpoint()),
        ];
        self.environment.extend(
            remote.map(|(key, value)| (format!("RCLONE_CONFIG_S3_{key}"), value.to_owned())),
        );
        for tree in ["large", "small"] {
            for (name, line, slashes) in
                [("rclone", "rclone copy", ""), ("transfer", "bbctl transfer --wait", "//")]
            {
                let objects = format!("s3:{slashes}{}/{name}-{tree}", server.bucket());
                self.time(&format!("{name} {tree} up"), &format!("{line} ./{tree} {objects}"))?;
                self.time(&format!("{name} {tree} down"), &format!("{line} {objects} ./copy"))?;
            }
        }
        Ok(())
    }

    /// Copies one directory of empty files in memory, with a new mover.
    fn measure_memory(&mut self, name: &str, files: u64) -> Result<(), String> {
        let memory = Workdir::create(Path::new("/dev/shm"))?;
        let [source, target] = [memory.folder("source")?, memory.folder("target")?];
        create_files(&source, files, 0)?;
        let mut mover = process::tie_to_parent(self.command("bbctl mover --stay"));
        let mover =
            ChildGuard(mover.stdout(Stdio::null()).spawn().map_err(|error| error.to_string())?);
        let mut transfer = self.command("bbctl transfer --wait --launcher=none");
        transfer.args([source, target]);
        let began = clock::now();
        process::output(transfer)?;
        self.record(
            &format!("files per second, {name}"),
            files as f64 / began.elapsed().as_secs_f64(),
        );
        self.record(&format!("MiB, {name}"), Counters::of(mover.pid()).peak_kib as f64 / 1024.0);
        Ok(())
    }
}

/// Runs the rounds, and prints the goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    let (home, size) = (workdir.folder("home")?, options.size_wanted());
    let shape = Dimensions {
        servers: 4,
        geometry: Geometry { data: 2, parity: 1 },
        user_bytes: size,
        log_bytes: options.log_bytes(),
        slower: NO_SLOWDOWN,
    };
    let cluster = Cluster::start_with(&|server| server, workdir, programs, "transfers", shape)?;
    let mut site = Site { cluster, home: &home, environment: Vec::new(), figures: BTreeMap::new() };
    create_files(&home.join("large"), LARGE_FILES, size / LARGE_FILES)?;
    create_files(&home.join("small"), (size >> 20) * 2, SMALL_FILE_BYTES)?;
    let has_rclone = process::output(site.command("rclone version")).is_ok();
    if !has_rclone {
        output::progress("bench: rclone is not in PATH, so S3 is not measured");
    }
    for _ in 0..options.rounds() {
        site.with_buffer()?;
        if has_rclone {
            site.with_s3()?;
        }
    }
    let few = if options.smoke { 100 } else { 100_000 };
    site.measure_memory("few", few)?;
    site.measure_memory("many", few * 10)?;
    let goals = GOALS.map(|(number, text, bound, above, below)| {
        let [above, below] =
            [above, below].map(|name| site.figures.get(name).cloned().unwrap_or_default());
        let ratios: Vec<f64> =
            above.iter().zip(below).map(|(above, below)| above / below).collect();
        Goal { number, text, bound, measured: spread(&ratios) }
    });
    report(options, &goals, json!({ "figures": site.figures }))
}
