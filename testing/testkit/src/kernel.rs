//! Makes a process see an older or a restricted kernel, with a seccomp filter.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, c_long};

/// The first system call after Linux 4.18. From here on, all architectures use the same numbers.
const FIRST_CALL_AFTER_4_18: c_long = 424;
/// `MADV_COLD`, the first advice after Linux 4.18.
const FIRST_ADVICE_AFTER_4_18: c_long = 20;

/// The kernel that a cluster's processes see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kernel {
    /// The machine's own.
    Host,
    /// Linux 4.18 without backports: no `io_uring`, `openat2`, `faccessat2` or `close_range`.
    Rhel8,
    /// `io_uring` is disabled.
    Rhel9,
}

impl Kernel {
    /// The kernel that `BB_TEST_KERNEL` names: `host`, `rhel8` or `rhel9`.
    ///
    /// # Panics
    /// If the variable has another value.
    pub fn from_environment() -> Self {
        match std::env::var("BB_TEST_KERNEL").unwrap_or_default().as_str() {
            "" | "host" => Self::Host,
            "rhel8" => Self::Rhel8,
            "rhel9" => Self::Rhel9,
            other => panic!("BB_TEST_KERNEL: '{other}' is unknown; use host, rhel8 or rhel9"),
        }
    }

    /// The filter that imitates this kernel.
    pub fn filter(self) -> CallFilter {
        match self {
            Self::Host => CallFilter(Vec::new()),
            Self::Rhel9 => CallFilter::forbidding(libc::SYS_io_uring_setup, libc::EPERM),
            Self::Rhel8 => {
                let empty_path = (argument(3), BPF_JSET, c_long::from(libc::AT_EMPTY_PATH));
                let new_advice = (argument(2), BPF_JGE, FIRST_ADVICE_AFTER_4_18);
                CallFilter::of(&[
                    rule(&[(CALL, BPF_JGE, FIRST_CALL_AFTER_4_18)], libc::ENOSYS),
                    rule(&[(CALL, BPF_JEQ, libc::SYS_utimensat), empty_path], libc::EINVAL),
                    rule(&[(CALL, BPF_JEQ, libc::SYS_madvise), new_advice], libc::EINVAL),
                ])
            }
        }
    }
}

/// A seccomp program that makes some system calls fail.
pub struct CallFilter(Vec<libc::sock_filter>);

impl CallFilter {
    /// Makes one system call fail with `errno`.
    pub fn forbidding(call: c_long, errno: i32) -> Self {
        Self::of(&[rule(&[(CALL, BPF_JEQ, call)], errno)])
    }

    fn of(rules: &[Vec<libc::sock_filter>]) -> Self {
        let mut program = rules.concat();
        program.push(instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0));
        Self(program)
    }

    /// Restricts the calling thread for good, and the threads and processes that it starts.
    pub fn install(&self) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let len = u16::try_from(self.0.len()).expect("a short program");
        let program = libc::sock_fprog { len, filter: self.0.as_ptr().cast_mut() };
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        // SAFETY: the kernel copies the program, which lives through the call.
        let set = || unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) == 0 };
        // An ordinary user must first give up setuid programs.
        let is_set = set() || (rustix::thread::set_no_new_privs(true).is_ok() && set());
        if is_set { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Restricts the process of `command`.
    pub fn apply(self, command: &mut Command) -> &mut Command {
        // SAFETY: the closure only makes system calls, and does not allocate.
        unsafe { command.pre_exec(move || self.install()) }
    }
}

/// The offset of the call's number in `seccomp_data`.
const CALL: u32 = 0;

/// The offset of an argument's low half, on a little-endian machine.
const fn argument(index: u32) -> u32 {
    16 + 8 * index
}

/// Returns `errno` if all conditions hold. Each has an offset, a comparison and a value.
fn rule(conditions: &[(u32, u32, c_long)], errno: i32) -> Vec<libc::sock_filter> {
    let mut program = Vec::new();
    for (index, &(offset, comparison, value)) in conditions.iter().enumerate() {
        let rest = u8::try_from(2 * (conditions.len() - index) - 1).expect("a short rule");
        let value = u32::try_from(value).expect("a small number");
        program.push(instruction(BPF_LD | BPF_W | BPF_ABS, offset, 0));
        program.push(instruction(BPF_JMP | comparison, value, rest));
    }
    program.push(instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | errno.unsigned_abs(), 0));
    program
}

fn instruction(code: u32, k: u32, skip_if_false: u8) -> libc::sock_filter {
    libc::sock_filter { code: u16::try_from(code).expect("an opcode"), jt: 0, jf: skip_if_false, k }
}
