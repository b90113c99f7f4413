//! Tells the collector which programs start, so that it notices those that leave no trace.

use bb_interpose::{Text, export_with_hook};
use bb_spool::{Event, Operation};
use libc::{c_int, pid_t};

use crate::observe::tell_collector;
use crate::path::{self, Path};
use crate::spool::now_ns;

wrap! {
    fn execve | execvpe(program: Text<'_>, arguments: usize, environment: usize) -> c_int =
        |next| replace(program, next);
    fn execv | execvp(program: Text<'_>, arguments: usize) -> c_int = |next| replace(program, next);
    fn posix_spawn | posix_spawnp(
        pid: *mut pid_t, program: Text<'_>, actions: usize, attributes: usize, arguments: usize,
        environment: usize
    ) -> c_int = |next| {
        let start_ns = now_ns();
        let errno = next();
        if errno == 0 && !pid.is_null() {
            announce((*pid).cast_unsigned(), program.bytes().unwrap_or_default(), start_ns, 0);
        }
        errno
    };
}

export_with_hook! {
    // SAFETY: the first argument of these functions is a path.
    |program| announce_own(unsafe { Text::from_ptr(program as *const _) }, 0);
    execl execlp execle
}

#[inline(never)]
fn announce(pid: u32, program: &[u8], start_ns: u64, errno: u16) {
    let (before, mut path) = (bb_interpose::errno(), Path::new());
    // A name without a slash is looked up in `PATH`.
    let is_relative = program.contains(&b'/') && !program.starts_with(b"/");
    if is_relative {
        path.read_working_directory();
        path.join(program);
    }
    let event = Event {
        operation: Operation::Exec,
        errno,
        start_ns,
        offset: pid.into(),
        ..Event::default()
    };
    tell_collector(event, if is_relative { path.bytes() } else { program });
    bb_interpose::set_errno(before);
}

fn announce_own(program: Text<'_>, errno: u16) {
    announce(std::process::id(), path::argument(program, libc::EFAULT), now_ns(), errno);
}

fn replace(program: Text<'_>, call: impl FnOnce() -> c_int) -> c_int {
    announce_own(program, 0);
    let status = call();
    announce_own(program, u16::try_from(bb_interpose::errno()).unwrap_or(u16::MAX));
    status
}
