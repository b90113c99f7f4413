//! The functions that set signal actions, and the start of a thread.

use std::cell::Cell;

use libc::{c_int, c_void, pthread_attr_t, pthread_t};

use crate::boundary::{finish, is_inside};
use crate::process;
use crate::signals::{actions, stack};

type Start = unsafe extern "C-unwind" fn(*mut c_void) -> *mut c_void;
type Create =
    unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Start, *mut c_void) -> c_int;

thread_local! {
    static IS_PASSING_ON: Cell<bool> = const { Cell::new(false) };
}

export! {
    fn sigaction | __sigaction(
        number: c_int, new: *const libc::sigaction, old: *mut libc::sigaction
    ) -> c_int {
        let new = new.as_ref().copied();
        finish(actions::exchange(number, new.as_ref()).map(|before| {
            if !old.is_null() {
                old.write(before);
            }
            0
        }))
    }
    fn signal | bsd_signal | ssignal(number: c_int, handler: usize) -> isize {
        set_handler(number, handler, || next!(bsd_signal(number, handler)))
    }
    fn sysv_signal | __sysv_signal(number: c_int, handler: usize) -> isize {
        set_handler(number, handler, || next!(sysv_signal(number, handler)))
    }
    fn sigset(number: c_int, handler: usize) -> isize {
        set_through(number, || next!(sigset(number, handler)))
    }
    fn siginterrupt(number: c_int, interrupts: c_int) -> c_int {
        actions::note_restart(number, interrupts == 0);
        next!(siginterrupt(number, interrupts))
    }

    fn pthread_create(
        thread: *mut pthread_t, attributes: *const pthread_attr_t, start: Start, argument: *mut c_void
    ) -> c_int {
        let create = |start: Start, argument: *mut c_void| -> c_int {
            next!(pthread_create(thread, attributes, start, argument))
        };
        if is_inside() && !IS_PASSING_ON.replace(true) {
            // The library's own call is bound to this function. A sanitizer in front of it must see
            // the thread too, or it reports the thread's memory as leaked.
            let first = libc::dlsym(libc::RTLD_DEFAULT, c"pthread_create".as_ptr());
            let status = match std::mem::transmute::<*mut c_void, Option<Create>>(first) {
                Some(first) => first(thread, attributes, start, argument),
                None => create(start, argument),
            };
            IS_PASSING_ON.set(false);
            return status;
        }
        if !is_inside() && !process::is_owner() {
            return create(start, argument);
        }
        let call = Box::into_raw(Box::new((start, argument)));
        let status = create(if is_inside() { start_inside } else { start_with_stack }, call.cast());
        if status != 0 {
            drop(Box::from_raw(call));
        }
        status
    }
}

fn set_through(number: c_int, set: impl FnOnce() -> isize) -> isize {
    actions::set_through(number, || set().cast_unsigned()).cast_signed()
}

fn set_handler(number: c_int, handler: usize, set: impl FnOnce() -> isize) -> isize {
    if handler != libc::SIG_DFL || !actions::is_fatal(number) {
        return set_through(number, set);
    }
    // The kernel must not have the default action even for a moment.
    let old = actions::exchange(number, Some(&actions::default_action()));
    finish(old.map(|old| old.sa_sigaction.cast_signed()))
}

/// A thread of the library stays inside it. If the client's call of libmunge waited for a layer, that
/// layer would in turn wait for the client.
unsafe extern "C-unwind" fn start_inside(call: *mut c_void) -> *mut c_void {
    crate::boundary::enter();
    // SAFETY: `pthread_create` has passed this box, with the thread's function and its argument.
    unsafe {
        let (start, argument) = *Box::from_raw(call.cast::<(Start, *mut c_void)>());
        start(argument)
    }
}

/// pthread_exit(3) unwinds through this function, so it holds no value with a destructor.
unsafe extern "C-unwind" fn start_with_stack(call: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has passed this box, with the program's function and its argument.
    unsafe {
        let (start, argument) = *Box::from_raw(call.cast::<(Start, *mut c_void)>());
        stack::provide();
        start(argument)
    }
}
