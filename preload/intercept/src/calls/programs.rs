//! Starting and ending programs. Buffered writes are sent first.

use std::ffi::CStr;

use libc::{c_int, pid_t};

use crate::boundary::{Text, errno, inside, set_errno};
use crate::file_system::Ending;
use crate::{handover, process, table};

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
        process::end(Ending::Exec);
        if table::descriptors().next().is_some() && process::is_usable() {
            let _ = inside(|| handover::prepare(program.get()?, &strings(environment)));
        }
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

/// # Safety
/// `list` is null, or ends with a null element.
unsafe fn strings<'a>(list: *const Text<'a>) -> Vec<&'a CStr> {
    // SAFETY: the caller's guarantee.
    let element = |index| unsafe { list.add(index).read() }.get().ok();
    if list.is_null() { Vec::new() } else { (0..).map_while(element).collect() }
}

/// Exports functions that run `$hook`, and then jump to the next definition with all arguments in
/// place. Rust cannot pass on the variable arguments of `execl`.
macro_rules! export_with_hook {
    ($hook:expr; $($name:ident)*) => {$(
        const _: () = {
            extern "C" fn prepare() -> usize {
                let before = errno();
                $hook;
                set_errno(before);
                match next_address!($name) {
                    0 => (missing as *const ()).expose_provenance(),
                    address => address,
                }
            }

            #[unsafe(naked)]
            #[unsafe(no_mangle)]
            pub unsafe extern "C" fn $name() {
                #[cfg(target_arch = "x86_64")]
                std::arch::naked_asm!(
                    "push rdi", "push rsi", "push rdx", "push rcx", "push r8", "push r9",
                    "push rax", "call {prepare}", "mov r11, rax", "pop rax",
                    "pop r9", "pop r8", "pop rcx", "pop rdx", "pop rsi", "pop rdi",
                    "jmp r11",
                    prepare = sym prepare,
                );
                #[cfg(target_arch = "aarch64")]
                std::arch::naked_asm!(
                    "stp x29, x30, [sp, -80]!", "stp x0, x1, [sp, 16]", "stp x2, x3, [sp, 32]",
                    "stp x4, x5, [sp, 48]", "stp x6, x7, [sp, 64]",
                    "bl {prepare}", "mov x16, x0",
                    "ldp x0, x1, [sp, 16]", "ldp x2, x3, [sp, 32]", "ldp x4, x5, [sp, 48]",
                    "ldp x6, x7, [sp, 64]", "ldp x29, x30, [sp], 80",
                    "br x16",
                    prepare = sym prepare,
                );
            }
        };
    )*};
}

export_with_hook! {
    process::end(Ending::Exec);
    execvp execvpe execl execlp execle fexecve execveat
}
export_with_hook!(process::prepare_for_child(); system popen);
export_with_hook!(crate::signals::note_abort(); abort __assert_fail);

/// Stands in for a function that this C library lacks.
extern "C" fn missing() -> c_int {
    crate::boundary::fail(libc::ENOSYS)
}
