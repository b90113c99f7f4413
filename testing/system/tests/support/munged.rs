//! Runs a private munged, with its own socket and key.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bb_client::{Authentication, AuthenticationMode};
use bb_testkit::{Process, tie_to_parent};
use bb_transport::auth::LibMunge;
use tempfile::TempDir;

use super::{bytes, now, pause};

/// A running munged, in a directory that all users can read.
pub struct Munged {
    _process: Process,
    directory: TempDir,
}

impl Munged {
    /// Starts munged. An error names the missing prerequisite.
    pub fn start(name: &str) -> Result<Self, String> {
        if !super::is_root() {
            return Err("acting as another user needs root".to_owned());
        }
        let here =
            |program: &str| ["/usr/sbin", "/usr/bin", "/sbin"].map(|p| Path::new(p).join(program));
        let Some(program) = here("munged").into_iter().find(|path| path.exists()) else {
            return Err("munged (Debian: munge) is not installed".to_owned());
        };
        let directory = TempDir::with_prefix(format!("bb-{name}-")).expect("a directory");
        let folder = directory.path();
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("mode");
        let key = folder.join("munge.key");
        fs::write(&key, bytes(7, 128)).expect("a key");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("mode");
        let at = |option: &str, file: &str| format!("--{option}={}", folder.join(file).display());
        let log = fs::File::create(folder.join("output")).expect("a file");
        let mut command = Command::new(program);
        command
            .args(["--foreground", "--force"])
            .args([at("socket", "socket"), at("key-file", "munge.key"), at("pid-file", "pid")])
            .args([at("log-file", "log"), at("seed-file", "seed")])
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file"))
            .stderr(log);
        let process = Process::spawn(tie_to_parent(&mut command), "munged").expect("starts");
        let munged = Self { _process: process, directory };
        let start = now();
        loop {
            match LibMunge::inline(Some(munged.socket())).check() {
                Ok(()) => return Ok(munged),
                Err(error) if start.elapsed() > Duration::from_secs(20) => {
                    let stderr = fs::read_to_string(munged.path("output"));
                    panic!("munged does not work: {error}\n{}", stderr.unwrap_or_default());
                }
                Err(error) if error.to_string().contains("libmunge2") => {
                    return Err(error.to_string());
                }
                Err(_) => pause(20),
            }
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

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

    pub fn authentication(&self) -> Authentication {
        let socket = Some(self.socket());
        Authentication { mode: AuthenticationMode::Munge, socket, server_uid: None }
    }
}
