//! The consistency of MPI-IO between two clients, and the setting `consistency`.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::mpi::has_mpi;
use crate::mount::counter;
use crate::support::TestCluster;
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::{Programs, compile_posix, crate_directory, preloaded};

const MPICH: &str = "mpirun -launcher fork -hosts 127.0.0.1";
const OPEN_MPI: &str = "mpirun.openmpi --allow-run-as-root --oversubscribe --mca pml ob1 \
                        --mca btl self,vader --mca oob_tcp_if_include lo --mca io";
const ALL_RULES: &str = "17 rules\n";
/// Runs the `main` of a library, which Python loads with `RTLD_LOCAL`. The earlier open makes the
/// clients examine the process before it has an MPI library.
const LOAD_LATE: &str = "import ctypes, sys
words = [word.encode() for word in sys.argv[1:]]
if not words[1].startswith(b'ime:'): open(words[1], 'w').close()
sys.exit(ctypes.CDLL(sys.argv[1]).main(len(words), (ctypes.c_char_p * 9)(*words)))";

#[derive(Clone, Copy, Debug)]
enum Way {
    Plain,
    Mounts,
    OldKernelMounts,
    Preload,
}

const WAYS: [Way; 3] = [Way::Mounts, Way::OldKernelMounts, Way::Preload];

struct Site {
    mounts: [TestMount; 2],
    old_mounts: [TestMount; 2],
    cluster: TestCluster,
    runs: Cell<u32>,
}

struct Run {
    output: String,
    strict_opens: u64,
    /// The path that the ranks were given, as the test can read it.
    path: PathBuf,
}

impl Site {
    fn new(cluster: TestCluster) -> Self {
        Self {
            mounts: [(); 2].map(|()| TestMount::new(&cluster, &[])),
            old_mounts: [(); 2].map(|()| TestMount::on_old_kernel(&cluster, &[])),
            cluster,
            runs: Cell::new(0),
        }
    }

    fn scratch(&self) -> &Path {
        self.mounts[0].directory.path()
    }

    fn compile(&self, compiler: &str, name: &str, flags: &str) -> Vec<OsString> {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        vec![compile_posix(compiler, name, &flags, self.scratch()).into()]
    }

    fn strict_opens(&self) -> u64 {
        let monitor = fs::read_to_string(self.scratch().join("monitor")).unwrap_or_default();
        let lines = monitor.lines().filter_map(|line| line.strip_prefix("strict_opens "));
        let of_ranks = lines.map(|count| count.parse::<u64>().expect("a number"));
        let mounts = self.mounts.iter().chain(&self.old_mounts);
        mounts.map(|mount| counter(mount, "strict_opens")).chain(of_ranks).sum()
    }

    /// Runs two ranks of `program`, with a new path and then `rules` as their arguments.
    fn run(&self, launcher: &str, way: Way, program: &[OsString], rules: &[&str]) -> Run {
        let name = format!("run{}-", self.runs.replace(self.runs.get() + 1));
        println!("{name} {launcher} {way:?} {program:?} {rules:?}");
        let absent = self.cluster.path("absent");
        let directories = match way {
            Way::Plain => [self.scratch(); 2],
            Way::Mounts => self.mounts.each_ref().map(|mount| mount.path()),
            Way::OldKernelMounts => self.old_mounts.each_ref().map(|mount| mount.path()),
            Way::Preload => [absent.as_path(); 2],
        };
        let mut command = match way {
            Way::Preload => preloaded(&self.cluster, &absent),
            _ => Command::new("env"),
        };
        command.env("UCX_TLS", "self,sm").env("IM_MONITOR_FILE", self.scratch().join("monitor"));
        command.args(launcher.split_whitespace());
        for (start, directory) in ["-n 1", ": -n 1"].into_iter().zip(directories) {
            command.args(start.split(' ')).args(program).arg(directory.join(&name)).args(rules);
        }
        let before = self.strict_opens();
        let output = output_of(&mut command);
        let readable = match way {
            Way::Plain => self.scratch(),
            _ => self.mounts[0].path(),
        };
        Run { output, strict_opens: self.strict_opens() - before, path: readable.join(name) }
    }

    fn compare_with_plain_directory(&self, launcher: &str, program: &[OsString]) {
        let contents = |way| fs::read(self.run(launcher, way, program, &[]).path).expect("reads");
        let expected = contents(Way::Plain);
        assert!(expected.len() > 4_000);
        for way in WAYS {
            assert!(contents(way) == expected, "the files differ");
        }
    }
}

fn loading_late(library: Vec<OsString>) -> Vec<OsString> {
    ["python3", "-I", "-c", LOAD_LATE].map(OsString::from).into_iter().chain(library).collect()
}

#[test]
fn real_mpi_io_keeps_the_rules_of_the_standard_between_clients() {
    if !has_mpi() || !can_mount() {
        return;
    }
    let site = Site::new(TestCluster::balanced(4, "2+1", None));
    let program = site.compile("mpicc", "mpi_rules", "-O1");
    for way in WAYS {
        let run = site.run(MPICH, way, &program, &[]);
        assert_eq!(run.output, ALL_RULES);
        assert_eq!(run.strict_opens, 0);
    }
}

#[test]
fn real_only_the_setting_makes_opens_strict() {
    if !has_mpi() || !can_mount() {
        return;
    }
    let site = Site::new(TestCluster::started(single(256)));
    let program = site.compile("mpicc", "mpi_rules", "-O0");
    for way in [Way::Mounts, Way::Preload] {
        let strict_opens = |setting: &str, rule| {
            let launcher = format!("env BB_CONSISTENCY={setting} {MPICH}");
            site.run(&launcher, way, &program, &[rule]).strict_opens
        };
        assert_eq!(strict_opens("auto", "posix"), 0);
        assert_eq!(strict_opens("strict", "posix"), 4);
        assert_eq!(strict_opens("close-to-open", "atomic_independent"), 0);
    }
}

#[test]
fn real_job_overrides_the_consistency_of_a_shared_mount() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(256));
    let mount = TestMount::new(&cluster, &["-o", "consistency=strict"]);
    // The exec keeps the process's id and name.
    output_of(&mut mount.shell(": >f; BB_CONSISTENCY=close-to-open exec bash -c ': >f; : <f'"));
    assert_eq!(counter(&mount, "strict_opens"), 1);
    let refused = mount.shell("BB_CONSISTENCY=stirct cat f").output().expect("runs");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("Invalid argument"), "{refused:?}");
    assert!(mount.log().contains(r#"BB_CONSISTENCY: "stirct" is not auto, strict or"#));
}

#[test]
fn real_ime_driver_cannot_hide_a_failed_write() {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    let include = format!("-I{}", crate_directory().join("include").display());
    let libraries = format!("-L{}", programs.path("lib").display());
    let flags = ["-shared", "-fPIC", &include, &libraries, "-lim_client"];
    let driver = programs.path("libmpi.so");
    fs::rename(compile_posix("cc", "mpi_driver", &flags, &programs.path("")), &driver)
        .expect("renames");
    let (directory, _) = programs.create_directory("driver");
    let mut command = Command::new("env");
    command.args(loading_late(vec![driver.into()])).arg(format!("{directory}/checkpoint"));
    programs.prepare(&mut command);
    let output = command.output().expect("runs");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && log.contains("'/driver/checkpoint' failed"), "{log}");
}

#[test]
#[ignore = "needs Open MPI, HDF5 and PnetCDF: ./x test --long"]
fn real_long_mpi_libraries_write_the_same_files_as_in_a_plain_directory() {
    if !has_mpi() || !can_mount() {
        return;
    }
    let site = Site::new(TestCluster::balanced(4, "2+1", None));
    let flags_of =
        |package| output_of(Command::new("pkg-config").args(["--cflags", "--libs", package]));
    let hdf5 = site.compile("mpicc", "mpi_hdf5", &flags_of("hdf5-mpich"));
    site.compare_with_plain_directory(MPICH, &hdf5);
    let rules = site.compile("mpicc.openmpi", "mpi_rules", "-O1");
    let hdf5 = site.compile("mpicc.openmpi", "mpi_hdf5", &flags_of("hdf5-openmpi"));
    // Debian builds PnetCDF only for Open MPI, which includes ROMIO too.
    let pnetcdf = site.compile("mpicc.openmpi", "mpi_pnetcdf", "-lpnetcdf");
    for implementation in ["ompio", "romio321"] {
        let launcher = format!("{OPEN_MPI} {implementation}");
        site.compare_with_plain_directory(&launcher, &hdf5);
        site.compare_with_plain_directory(&launcher, &pnetcdf);
    }
    for way in WAYS {
        assert_eq!(site.run(&format!("{OPEN_MPI} ompio"), way, &rules, &[]).output, ALL_RULES);
    }
}
