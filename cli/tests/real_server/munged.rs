//! Debian's munged, on a socket and with a key of the test's own.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bb_client::{Authentication, AuthenticationMode};
use bb_transport::auth::LibMunge;

use crate::harness::{bytes, now, pause};

/// A munged of the test's own, in a folder that all users can look into.
pub struct Munged {
    pub folder: PathBuf,
    child: Child,
}

impl Munged {
    /// Starts it; says what is missing where it cannot.
    pub fn start(name: &str) -> Result<Self, String> {
        // SAFETY: cannot fail.
        if unsafe { libc::geteuid() } != 0 {
            return Err("acting as another user needs root".to_owned());
        }
        let here =
            |program: &str| ["/usr/sbin", "/usr/bin", "/sbin"].map(|p| Path::new(p).join(program));
        let Some(program) = here("munged").into_iter().find(|path| path.exists()) else {
            return Err("munged (Debian: munge) is not installed".to_owned());
        };
        let folder = std::env::temp_dir().join(format!("bb-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder");
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).expect("mode");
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
        // SAFETY: prctl may be called between fork and exec.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        let child = command.spawn().expect("munged starts");
        let munged = Self { folder, child };
        let start = now();
        loop {
            match LibMunge::inline(Some(munged.socket())).check() {
                Ok(()) => return Ok(munged),
                Err(error) if start.elapsed() > Duration::from_secs(20) => {
                    let said = fs::read_to_string(munged.folder.join("output"));
                    panic!("munged does not work: {error}\n{}", said.unwrap_or_default());
                }
                Err(error) if error.to_string().contains("libmunge2") => {
                    return Err(error.to_string());
                }
                Err(_) => pause(20),
            }
        }
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.join("socket")
    }

    /// What `bb.conf` says of it.
    pub fn section(&self, key: &str) -> String {
        let (socket, folder) = (self.socket(), self.folder.display());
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

impl Drop for Munged {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.folder);
    }
}
