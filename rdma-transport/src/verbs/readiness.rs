//! Waits for rdma-core's event descriptors in the executor's driver, so that an idle process sleeps.

use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::time::Duration;

use bb_runtime::Rt;
use bb_runtime::uring::Uring;

use super::library::check;

const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Makes `fd` non-blocking, and starts a task that calls `take_event` for each of its events. The
/// task lives as long as the reactor, unless the descriptor fails, as it does when its adapter is
/// removed or the program closes it. `take_event` keeps the descriptor's owner alive.
pub(super) fn watch(
    rt: &Rt,
    uring: &Uring,
    fd: RawFd,
    take_event: impl Fn() -> io::Result<()> + 'static,
) -> io::Result<()> {
    // SAFETY: the descriptor is open during this call.
    let fd = unsafe {
        check("fcntl", libc::fcntl(fd, libc::F_SETFL, libc::O_NONBLOCK))?;
        uring.adopt_private(BorrowedFd::borrow_raw(fd).try_clone_to_owned()?)?
    };
    let (timers, uring) = (rt.clone(), uring.clone());
    rt.spawn(async move {
        let error = loop {
            let events = match uring.poll_fd(&fd, libc::POLLIN).await {
                Ok(events) => events,
                Err(error) => break error,
            };
            let Some(error) = std::iter::repeat_with(&take_event).find_map(Result::err) else {
                continue;
            };
            if events & (libc::POLLERR | libc::POLLHUP) != 0
                || error.raw_os_error() == Some(libc::EIO)
                || error.kind() == io::ErrorKind::ConnectionAborted
            {
                break error;
            }
            if error.kind() != io::ErrorKind::WouldBlock {
                // The descriptor stays readable, so retrying at once would spin.
                timers.sleep(ERROR_BACKOFF).await;
            }
        };
        tracing::warn!(%error, "an RDMA event channel has failed");
    });
    Ok(())
}
