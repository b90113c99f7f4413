//! Gives each thread an alternate signal stack, without which a stack overflow cannot be caught.

use std::cell::Cell;

use crate::sys::{self, call};

/// The program's own `SA_ONSTACK` handlers run here too. Unused pages take no memory.
const STACK_BYTES: usize = 256 << 10;
/// Less than any signal frame needs.
const FRAME_BYTES_MIN: u64 = 1_024;

/// The address of the thread's mapping, or 0. Its first page is a guard.
struct Stack(Cell<usize>);

thread_local! {
    static STACK: Stack = const { Stack(Cell::new(0)) };
}

const DISABLED: libc::stack_t =
    libc::stack_t { ss_sp: std::ptr::null_mut(), ss_flags: libc::SS_DISABLE, ss_size: 0 };

fn current() -> libc::stack_t {
    let mut stack = DISABLED;
    let _ = call!(SYS_sigaltstack, 0, &raw mut stack);
    stack
}

fn set(stack: &libc::stack_t) -> bool {
    call!(SYS_sigaltstack, std::ptr::from_ref(stack), 0).is_ok()
}

/// True if this thread runs on an alternate stack.
pub fn is_in_use() -> bool {
    current().ss_flags & libc::SS_ONSTACK != 0
}

/// Gives this thread a stack, unless it has one. The program may replace it.
pub fn provide() {
    if current().ss_flags & libc::SS_DISABLE == 0 {
        return;
    }
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_STACK;
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let Ok(start) = call!(SYS_mmap, 0, STACK_BYTES, protection, flags, -1, 0) else { return };
    let guard_bytes = sys::page_bytes();
    let _ = call!(SYS_mprotect, start, guard_bytes, libc::PROT_NONE);
    STACK.with(|stack| stack.0.set(start));
    let ss_sp = std::ptr::with_exposed_provenance_mut(start + guard_bytes);
    set(&libc::stack_t { ss_sp, ss_flags: 0, ss_size: STACK_BYTES - guard_bytes });
}

impl Drop for Stack {
    fn drop(&mut self) {
        let start = self.0.get();
        // The stack cannot be disabled if a handler that runs on it has called exit(3).
        if current().ss_sp.addr() != start + sys::page_bytes() || set(&DISABLED) {
            let _ = call!(SYS_munmap, start, STACK_BYTES);
        }
    }
}

/// True if the interrupted code has no room left on its stack.
///
/// # Safety
/// `context` is the argument of the running handler.
pub unsafe fn has_overflowed(context: *const libc::ucontext_t) -> bool {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: the caller's guarantee.
    let pointer = unsafe { (*context).uc_mcontext.gregs[libc::REG_RSP as usize] }.cast_unsigned();
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    let pointer = unsafe { (*context).uc_mcontext.sp };
    // The kernel reads the mask before it rejects the operation.
    let read = call!(SYS_rt_sigprocmask, -1, pointer.wrapping_sub(FRAME_BYTES_MIN), 0, 8);
    read == Err(crate::Errno(libc::EFAULT))
}
