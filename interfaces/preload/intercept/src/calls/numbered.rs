//! syscall(2). Programs use it for calls that older C libraries lack, and to close a descriptor
//! without a cancellation point. All other calls go to the kernel.

use libc::c_long;

use super::{copy, descriptors, names, status};
use crate::boundary::{Text, finish, is_inside};
use crate::sys::{self, int_argument as int};
use crate::table;

export! {
    fn syscall(
        number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
    ) -> c_long {
        dispatch(number, [a, b, c, d, e, f])
    }
}

/// # Safety
/// As for that system call.
unsafe fn dispatch(number: c_long, arguments: [usize; 6]) -> c_long {
    let [a, b, c, d, e, f] = arguments;
    let unsigned = |word| int(word).cast_unsigned();
    // SAFETY: each function has the arguments and the requirements of its system call.
    unsafe {
        let text = |word: usize| Text::from_ptr(word as *const _);
        let offset = |word: usize| (word as *mut libc::off_t).as_mut();
        match number {
            libc::SYS_close if table::has(int(a)) => descriptors::close(int(a)).into(),
            libc::SYS_copy_file_range if table::has(int(a)) || table::has(int(c)) => {
                copy::copy_file_range(int(a), offset(b), int(c), offset(d), e, unsigned(f))
                    as c_long
            }
            libc::SYS_exit_group if !is_inside() => {
                finish(sys::call!(SYS_exit_group, crate::process::exit_status(int(a))).map(|_| 0))
            }
            libc::SYS_statx if !is_inside() => {
                status::statx(int(a), text(b), int(c), unsigned(d), e as *mut _).into()
            }
            libc::SYS_renameat2 if !is_inside() => {
                names::renameat2(int(a), text(b), int(c), text(d), unsigned(e)).into()
            }
            _ => {
                if matches!(number, libc::SYS_io_setup | libc::SYS_io_uring_setup) {
                    crate::process::note_unseen_io();
                }
                finish(sys::decode(sys::raw(number, arguments)).map(|result| result as c_long))
            }
        }
    }
}
