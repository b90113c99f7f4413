//! `bbfs --keeper`: keeps a mount for the processes of one job. See [`bb_hosted::job_mount`] and
//! decision 76.
//!
//! | module | purpose |
//! |---|---|
//! | `members` | answering the job's processes, and waiting for their end |
//! | `processes` | finding those processes |
//! | `namespace` | the private mount |
//! | `backing` | showing the backing file system through a private mount |
//! | `visible` | the mount that all processes of the host see |
//! | `service` | the keeper's child, which serves the mount |
//! | `witness` | refusing requests after the job's end |

mod backing;
mod members;
mod namespace;
mod processes;
mod service;
mod visible;
mod witness;

use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use bb_client::config::{Config, Overrides};
use bb_hosted::job_mount::job;
use bb_hosted::job_mount::message::{Message, cluster_key, tag};

use self::members::Members;
use self::namespace::Private;
use self::service::Service;
pub use self::service::{Served, serve};
use self::visible::Visible;
pub use self::witness::Witness;

/// A batch system sends these to all processes of a job, which may then still save a checkpoint.
const IGNORED_SIGNALS: [i32; 6] =
    [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2];

/// A mount in the kernel that is not served yet.
struct Prepared {
    /// The open /dev/fuse, unless another `bbfs` serves the mount.
    fuse: Option<OwnedFd>,
    /// The mount's device number, as MAJOR:MINOR.
    device: String,
    kind: Kind,
}

enum Kind {
    Private(Private),
    Visible(Visible),
}

/// Serves the socket on standard input until the job has ended. `bind` is a mount of the whole
/// buffer, which is then shown on `point` instead of a new one.
pub fn keep(point: &Path, bind: Option<&Path>) -> Result<(), String> {
    for signal in IGNORED_SIGNALS {
        // SAFETY: the call installs no handler.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // The keeper must survive `pkill bbfs`, in order to remove the mount.
    let _ = rustix::thread::set_name(c"burstbay-mount");
    let config = Config::load(&Overrides::new());
    // SAFETY: no other code of this process uses its standard input.
    let listener = unsafe { UnixListener::from_raw_fd(0) };
    let mut members = Members::new(listener, cluster_key(&config, point))?;
    let prepared = prepare(point, &config, bind).map_err(failure);
    let started = prepared.and_then(|prepared| start(point, prepared));
    // The job may want to remove its working directory.
    let _ = std::env::set_current_dir("/");
    match started {
        Err(refusal) => members.serve(refusal, &mut None, None),
        Ok((Kind::Private(private), mut service)) => {
            let descriptors = private.namespaces;
            let ready = Message { descriptors, ..Message::new(tag::MOUNTED, "") };
            members.serve(ready, &mut service, None);
        }
        Ok((Kind::Visible(mut visible), mut service)) => {
            visible.take_listener().map(|listener| members.listen(listener)).transpose()?;
            members.serve(Message::new(tag::MOUNTED, ""), &mut service, Some(&visible));
            // The sockets are still open, so that a new job waits for the end of this mount.
            drop(visible);
            service.inspect(Service::report_end);
        }
    }
    Ok(())
}

/// Tries the methods in the order of their side effects.
///
/// A user namespace disables setuid programs, so an ordinary user prefers a visible mount. But a
/// scheduler kills the keeper together with the job, and only a private mount then disappears.
fn prepare(point: &Path, config: &Config, bind: Option<&Path>) -> Result<Prepared, String> {
    if bind.is_none() {
        crate::address_space::prepare()?;
        open_fuse()?;
    }
    visible::remove_dead_mounts(point)?;
    let source = config.valid_settings().servers.first().cloned().unwrap_or_default();
    let private = || namespace::prepare(point, &source, bind, config);
    let visible = || visible::prepare(point, &source);
    let prefers_private = rustix::process::geteuid().is_root() || job::has_scheduler();
    let methods: [&dyn Fn() -> Result<Prepared, String>; 2] =
        if prefers_private { [&private, &visible] } else { [&visible, &private] };
    let mut reasons = Vec::new();
    for method in methods {
        match method() {
            Ok(prepared) => return Ok(prepared),
            Err(why) => reasons.push(why),
        }
    }
    Err(reasons.join("; "))
}

/// Returns when the mount answers requests.
fn start(point: &Path, prepared: Prepared) -> Result<(Kind, Option<Service>), Message> {
    let Prepared { fuse, device, mut kind } = prepared;
    let option = match &kind {
        Kind::Private(private) => private.has_user_namespace().then_some("--own-ids"),
        Kind::Visible(_) => Some("--visible"),
    };
    let service = fuse.map(|fuse| Service::start(point, fuse, &device, option)).transpose()?;
    if let Kind::Private(private) = &mut kind {
        private.await_backing().map_err(failure)?;
    }
    Ok((kind, service))
}

/// The reply if the host allows no mount.
fn failure(why: String) -> Message {
    Message::new(tag::FAILED, why)
}

/// Opens /dev/fuse.
fn open_fuse() -> Result<OwnedFd, String> {
    let device = crate::mount_point::DEVICE;
    let opened = std::fs::File::options().read(true).write(true).open(device);
    opened.map(OwnedFd::from).map_err(|error| format!("cannot open {device}: {error}"))
}
