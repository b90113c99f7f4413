//! Fails all calls once the client's ad hoc instance has ended. Unlike a site's servers, its servers
//! will not return, so a mount or a surviving program must not wait for them.

use std::cell::Cell;
use std::ffi::CStr;
use std::io::ErrorKind;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::{Failure, Rail};
use bb_runtime::{Instant, Rt};
use bb_transport::auth::KEY_BYTES;
use bb_transport::encryption::Workers;
use bb_transport::{
    Account, Address, CallError, CallFuture, Caller, LinkProbe, LoadReport, Outgoing,
};

use super::process::read_file;

/// Limits the load on the shared directory while a server is unreachable.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An instance has ended when its key file is gone or has another key.
struct Watch {
    rt: Rt,
    key_file: &'static CStr,
    key: Option<Vec<u8>>,
    next_check: Cell<Instant>,
    has_ended: Cell<bool>,
}

impl Watch {
    fn check(&self) -> bool {
        if !self.has_ended.get() && self.rt.now() >= self.next_check.get() {
            self.next_check.set(self.rt.now() + CHECK_INTERVAL);
            self.has_ended.set(match read_file(self.key_file, KEY_BYTES) {
                Ok(found) => self.key.as_ref().is_some_and(|key| *key != found),
                Err(error) => error.kind() == ErrorKind::NotFound,
            });
        }
        self.has_ended.get()
    }
}

/// A transport that looks for the end of the instance whenever a server gives no reply.
pub(crate) struct UntilEnd {
    transport: bb_transport::Client,
    watch: Rc<Watch>,
}

impl UntilEnd {
    pub fn new(rt: Rt, transport: bb_transport::Client, key_file: &'static CStr) -> Self {
        let (key, next_check) = (read_file(key_file, KEY_BYTES).ok(), Cell::new(rt.now()));
        let watch = Watch { rt, key_file, key, next_check, has_ended: Cell::new(false) };
        Self { transport, watch: Rc::new(watch) }
    }

    fn watched(&self, call: CallFuture) -> CallFuture {
        let watch = self.watch.clone();
        Box::pin(async move {
            match call.await {
                Err(CallError::Disconnected { .. } | CallError::TimedOut) if watch.check() => {
                    let ended = Failure::errno(libc::ENOTCONN, "the instance has ended");
                    Err(CallError::Refused(ended, LoadReport::default()))
                }
                result => result,
            }
        })
    }
}

impl Caller for UntilEnd {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        self.watched(self.transport.call(to, request))
    }

    fn call_as(&self, to: &Address, request: Outgoing, account: Account) -> CallFuture {
        self.watched(self.transport.call_as(to, request, account))
    }

    fn set_rails(&self, servers: &[(&str, &[Rail])]) {
        self.transport.set_rails(servers);
    }

    fn set_cluster(&self, cluster: Vec<u8>) {
        self.transport.set_cluster(cluster);
    }

    fn set_workers(&self, workers: Weak<dyn Workers>) {
        self.transport.set_workers(workers);
    }

    fn write_peers_max(&self) -> Option<usize> {
        self.transport.write_peers_max()
    }

    fn sample_unresponsive(&self) -> Vec<Address> {
        self.transport.sample_unresponsive()
    }

    fn link_probe(&self, to: &Address) -> Option<LinkProbe> {
        self.transport.link_probe(to)
    }

    fn connect_error(&self, to: &Address) -> Option<String> {
        self.transport.connect_error(to)
    }
}
