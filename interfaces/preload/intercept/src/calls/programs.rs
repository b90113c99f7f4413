//! Starting and ending programs. Buffered writes are sent first.

use libc::{c_int, pid_t};

use crate::boundary::Text;
use crate::file_system::Ending;
use crate::{loading, process};

unsafe extern "C" {
    static mut environ: *const Text<'static>;
}

export! {
    // The child of a real `vfork` would change its parent's descriptor table.
    fn vfork() -> pid_t {
        libc::fork()
    }
    fn execve(
        program: Text<'_>, arguments: *const Text<'_>, environment: *const Text<'_>
    ) -> c_int {
        if !loading::prepare(program) {
            return -1;
        }
        process::end_for_exec();
        next!(execve(program, arguments, environment))
    }
    fn execv(program: Text<'_>, arguments: *const Text<'_>) -> c_int {
        execve(program, arguments, environ)
    }
    // The parent of daemon(3) exits with a call that cannot be intercepted.
    fn daemon(keeps_directory: c_int, keeps_streams: c_int) -> c_int {
        process::end(Ending::Daemon);
        let status = next!(daemon(keeps_directory, keeps_streams));
        super::paths::changed(status)
    }
    fn _exit | _Exit(status: c_int) -> () {
        let (): () = next!(_exit(process::exit_status(status)));
    }
}

fn before_exec(program: usize) {
    loading::prepare_or_exit(program, "PATH");
    process::end_for_exec();
}

export_with_hook!(before_exec; execvp execvpe execl execlp execle);
export_with_hook!(|_| process::end_for_exec(); fexecve execveat);
export_with_hook!(|name| loading::prepare_or_exit(name, "LD_LIBRARY_PATH"); dlopen);
export_with_hook!(|_| process::prepare_for_child(); system popen);
export_with_hook!(|_| crate::signals::note_abort(); abort __assert_fail);
export_with_hook!(|_| crate::last_thread::note_thread_exit(); pthread_exit);
// These examine files without a replaceable function.
export_with_hook!(|_| process::settled(|| ()); ftw ftw64 nftw nftw64);
