//! The numbers of Linux that messages and log records carry. They are those of x86-64, whatever the
//! host's architecture.

/// The bits that `O_DIRECT`, `O_LARGEFILE`, `O_DIRECTORY` and `O_NOFOLLOW` share. Their order
/// depends on the architecture.
const PERMUTED: i32 = 0o740_000;
/// The kernel's `O_LARGEFILE` on this host. A 64-bit C library defines it as 0.
pub const O_LARGEFILE: i32 = PERMUTED & !(libc::O_DIRECT | libc::O_DIRECTORY | libc::O_NOFOLLOW);

const HOST: [i32; 4] = [libc::O_DIRECT, O_LARGEFILE, libc::O_DIRECTORY, libc::O_NOFOLLOW];
const WIRE: [i32; 4] = [0o40_000, 0o100_000, 0o200_000, 0o400_000];

pub(crate) fn open_flags_to_wire(flags: i32) -> i32 {
    permute(flags, HOST, WIRE)
}

pub(crate) fn open_flags_from_wire(flags: i32) -> i32 {
    permute(flags, WIRE, HOST)
}

fn permute(flags: i32, from: [i32; 4], to: [i32; 4]) -> i32 {
    let set = from.into_iter().zip(to).filter(|(bit, _)| flags & bit != 0);
    set.fold(flags & !PERMUTED, |all, (_, bit)| all | bit)
}

/// Stops the build for an architecture, such as MIPS or SPARC, that would need more translation.
macro_rules! untranslated {
    ($($name:ident = $wire:literal)*) => {$(
        const _: () =
            assert!(libc::$name == $wire, concat!(stringify!($name), " differs from the protocol"));
    )*};
}

const _: () = assert!(O_LARGEFILE.count_ones() == 1, "the open flags differ from the protocol");

// Errors up to 34, file modes, and the flags of access, renameat2 and setxattr are equal on all
// architectures.
untranslated! {
    O_CREAT = 0o100 O_EXCL = 0o200 O_NOCTTY = 0o400 O_TRUNC = 0o1_000 O_APPEND = 0o2_000
    O_NONBLOCK = 0o4_000 O_DSYNC = 0o10_000 O_NOATIME = 0o1_000_000 O_CLOEXEC = 0o2_000_000
    O_SYNC = 0o4_010_000 O_PATH = 0o10_000_000
    EAGAIN = 11 EDEADLK = 35 ENAMETOOLONG = 36 ENOLCK = 37 ENOSYS = 38 ENOTEMPTY = 39 ELOOP = 40
    ENODATA = 61 EOVERFLOW = 75 EOPNOTSUPP = 95 ENOTCONN = 107 ETIMEDOUT = 110 ESTALE = 116
    EDQUOT = 122 ECANCELED = 125 EHWPOISON = 133
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_aarch64_keep_their_meaning_on_the_wire() {
        let arm = [0o200_000, 0o400_000, 0o40_000, 0o100_000];
        // O_NOFOLLOW | O_CREAT, O_DIRECT | O_RDWR, O_TMPFILE, and all bits.
        for (host, wire) in
            [(0o100_100, 0o400_100), (0o200_002, 0o40_002), (0o20_040_000, 0o20_200_000), (-1, -1)]
        {
            assert_eq!((permute(host, arm, WIRE), permute(wire, WIRE, arm)), (wire, host));
        }
    }
}
