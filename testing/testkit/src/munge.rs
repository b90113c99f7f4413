//! Runs a private munged, with its own socket and key.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::{Process, Result, at, clock, tie_to_parent};

const START_SECONDS: u64 = 20;

/// Writes random bytes to a file that only its owner can read.
pub(crate) fn write_secret(path: &Path, len: usize) -> Result<()> {
    let mut secret = vec![0; len];
    fs::File::open("/dev/urandom")
        .and_then(|mut random| random.read_exact(&mut secret))
        .and_then(|()| fs::write(path, secret))
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o600)))
        .map_err(at(path))
}

/// A running munged, in a directory that all users can read.
#[derive(Debug)]
pub struct Munge {
    process: Process,
    directory: TempDir,
}

impl Munge {
    /// The installed daemon, if there is one.
    pub fn program() -> Option<PathBuf> {
        let paths = ["/usr/sbin", "/usr/bin", "/sbin"].map(|bin| Path::new(bin).join("munged"));
        paths.into_iter().find(|path| path.exists())
    }

    /// Starts munged, and waits until it listens. `name` becomes a part of its directory's name.
    pub fn start(name: &str) -> Result<Self> {
        let program = Self::program().ok_or("munged (Debian: munge) is not installed")?;
        let directory = TempDir::with_prefix(format!("bb-{name}-"));
        let directory = directory.map_err(at(std::env::temp_dir()))?;
        let folder = directory.path();
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).map_err(at(folder))?;
        let key = folder.join("munge.key");
        write_secret(&key, 128)?;
        let file = |option: &str, name: &str| format!("--{option}={}", folder.join(name).display());
        let output = folder.join("output");
        let mut command = Command::new(program);
        command
            .args(["--foreground", "--force"])
            .args([
                file("socket", "socket"),
                file("key-file", "munge.key"),
                file("pid-file", "pid"),
            ])
            .args([file("log-file", "log"), file("seed-file", "seed")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&output).map_err(at(&output))?);
        let process = Process::spawn(tie_to_parent(&mut command), "munged")?;
        let mut munge = Self { process, directory };
        clock::wait("munged", START_SECONDS, || match munge.process.exit_status()? {
            Some(status) => {
                let text = fs::read_to_string(&output).unwrap_or_default();
                Err(format!("munged exited ({status}): {text}"))
            }
            None => Ok(std::os::unix::net::UnixStream::connect(munge.socket()).is_ok()),
        })?;
        Ok(munge)
    }

    /// A file in its directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The value for `munge_socket`.
    pub fn socket(&self) -> PathBuf {
        self.path("socket")
    }

    /// The `[auth]` table for `bb.conf`. `key` is the name of the cluster key's file.
    pub fn section(&self, key: &str) -> String {
        let (socket, folder) = (self.socket(), self.directory.path().display());
        format!(
            "[auth]\nmethod = \"munge\"\nkey = \"{folder}/{key}\"\nmunge_socket = \"{}\"\n",
            socket.display()
        )
    }
}
