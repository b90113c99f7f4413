//! Helpers that the test targets share.

pub mod cluster;
pub mod mount;
pub mod munged;
pub mod namespaces;
pub mod programs;

use std::path::PathBuf;
use std::process::Command;
use std::sync::{LazyLock, Once};

use bb_client::blocking::Client;
pub use bb_testkit::clock::{now, pause};
pub use bb_testkit::not_run;
pub use cluster::TestCluster;
use rustix::rand::{GetRandomFlags, getrandom};

/// Returns true if the test runs as root.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// A random number generator. Its seed is printed, and `BB_TEST_SEED` sets it.
pub fn random() -> fastrand::Rng {
    let mut seed = [0; 8];
    assert_eq!(getrandom(&mut seed, GetRandomFlags::empty()), Ok(8));
    let seed = std::env::var("BB_TEST_SEED")
        .map_or(u64::from_le_bytes(seed), |text| text.parse().expect("BB_TEST_SEED is a number"));
    println!("BB_TEST_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}

/// Pseudo-random bytes that depend on every bit of `seed`.
pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut data);
    data
}

/// The path of `bbd`.
pub fn bbd() -> PathBuf {
    program("bbd")
}

/// The path of `bbctl`.
pub fn bbctl() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| program("bbctl"));
    PATH.to_str().expect("UTF-8")
}

/// The path of `bbadm`.
pub fn bbadm() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| program("bbadm"));
    PATH.to_str().expect("UTF-8")
}

/// A cluster finds the commands beside `bbd`, so the first use of one program builds all three.
/// `BB_TEST_PROGRAMS` names a directory with other ones.
fn program(name: &str) -> PathBuf {
    static BUILT: Once = Once::new();
    if let Some(directory) = std::env::var_os("BB_TEST_PROGRAMS") {
        return PathBuf::from(directory).join(name);
    }
    artifact(&BUILT, name, &["--workspace", "--bin=bbd", "--bin=bbctl", "--bin=bbadm"])
}

/// The path of another crate's build artifact. Builds it if cargo runs the test, except under
/// `./x test`, which has already built everything and might use other features.
fn artifact(built: &Once, name: &str, selection: &[&str]) -> PathBuf {
    built.call_once(|| {
        let is_built = std::env::var_os("BB_TEST_BUILT").is_some();
        let Some(cargo) = std::env::var_os("CARGO").filter(|_| !is_built) else { return };
        let mut build = Command::new(cargo);
        let status = build.args(["build", "--quiet", "--locked"]).args(selection).status();
        assert!(status.expect("cargo starts").success(), "cannot build {name}");
    });
    let test = std::env::current_exe().expect("this program's path");
    let build = test.ancestors().find(|directory| directory.ends_with("build"));
    let path = build.expect("cargo keeps tests below the directory build").with_file_name(name);
    assert!(path.exists(), "{} is missing: cargo build {}", path.display(), selection.join(" "));
    path
}

/// Creates a file in the buffer, writes `data` and waits until it is durable.
pub fn write(client: &Client, path: &str, data: &[u8]) -> Result<(), bb_client::Error> {
    let file = client.open(path.as_bytes(), libc::O_WRONLY | libc::O_CREAT, 0o644)?;
    let written = file.pwrite(data, 0);
    let synced = written.and_then(|_| file.fsync());
    let closed = file.close();
    synced.and(closed)
}

/// Reads a whole file from the buffer.
pub fn read(client: &Client, path: &str) -> Vec<u8> {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).expect("opens");
    let size = file.fstat().expect("stats").size;
    let mut data = vec![0; usize::try_from(size).expect("small") + 1];
    let mut done = 0;
    loop {
        let read = file.pread(&mut data[done..], done as u64).expect("reads");
        if read == 0 {
            break;
        }
        done += read;
    }
    data.truncate(done);
    file.close().expect("closes");
    data
}
