//! Encodes Lustre's layouts and lock advice. All fields have the byte order of the host.

use std::os::fd::BorrowedFd;

use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::ioctl;
use crate::BfsError;
use crate::posix::root::Root;

/// The size and the alignment of a sync's writes.
pub const STRIPE_BYTES: u32 = 4 << 20;
/// The default of `stripe_count` in `[bfs]`.
pub const STRIPE_COUNT_DEFAULT: u16 = 32;
/// Lustre's limit.
pub const STRIPE_COUNT_MAX: u16 = 2000;

/// Where each component of the default layout ends, and the most stripes that it has. One server
/// writes the first, which is a region of the default size.
const COMPONENTS: [(u64, u16); 3] = [(64 << 20, 1), (1 << 30, 4), (u64::MAX, STRIPE_COUNT_MAX)];

const PLAIN_MAGIC: u32 = 0x0bd1_0bd0;
const COMPOSITE_MAGIC: u32 = 0x0bd6_0bd0;
const HAS_OBJECTS: u32 = 0x10;
const RAID0: u32 = 1;
const ANY_TARGET: u16 = u16::MAX;
/// Marks the layout that an MDT reports if no directory has one.
const BUILT_IN_SEQUENCE: u64 = u64::MAX;

/// `LL_IOC_LADVISE`.
const ADVISE: libc::Ioctl = libc::_IOR::<[u8; 32]>(b'f' as u32, 250);
const ADVICE_MAGIC: u32 = 0x1adf_1ce0;
const NO_LOCK_EXPANSION: u16 = 3;
const WITHDRAW: u32 = 2;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Plain {
    magic: u32,
    pattern: u32,
    object: u64,
    sequence: u64,
    stripe_bytes: u32,
    stripe_count: u16,
    first_target: u16,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Component {
    id: u32,
    flags: u32,
    start: u64,
    end: u64,
    /// The place of its [`Plain`] in the [`Composite`].
    offset: u32,
    bytes: u32,
    reserved: [u8; 16],
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    magic: u32,
    bytes: u32,
    generation_and_flags: [u8; 6],
    count: u16,
    reserved: [u8; 16],
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Composite {
    header: Header,
    components: [Component; COMPONENTS.len()],
    layouts: [Plain; COMPONENTS.len()],
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Advice {
    magic: u32,
    count: u32,
    reserved: [u8; 24],
    kind: u16,
    unused: u16,
    flags: u32,
    arguments: [u8; 24],
}

/// A layout that adds stripes as the file grows, up to `stripe_count`. Lustre reduces each count to
/// the number of its object storage targets.
pub(super) fn progressive(stripe_count: u16) -> Vec<u8> {
    let word = |bytes: usize| u32::try_from(bytes).expect("a small structure");
    let mut layout = Composite::new_zeroed();
    layout.header.magic = COMPOSITE_MAGIC;
    layout.header.bytes = word(size_of::<Composite>());
    let mut start = 0;
    for (index, (end, count_max)) in COMPONENTS.into_iter().enumerate() {
        layout.components[index] = Component {
            start,
            end,
            offset: word(std::mem::offset_of!(Composite, layouts) + index * size_of::<Plain>()),
            bytes: word(size_of::<Plain>()),
            ..Component::new_zeroed()
        };
        layout.layouts[index] = Plain {
            magic: PLAIN_MAGIC,
            pattern: RAID0,
            stripe_bytes: STRIPE_BYTES,
            stripe_count: stripe_count.min(count_max),
            first_target: ANY_TARGET,
            ..Plain::new_zeroed()
        };
        layout.header.count += 1;
        start = end;
    }
    layout.as_bytes().to_vec()
}

/// The components of a file's layout that have objects. A plain layout is its only component.
pub(super) fn instantiated(layout: &[u8]) -> Vec<&[u8]> {
    let composite =
        Header::read_from_prefix(layout).ok().filter(|(header, _)| header.magic == COMPOSITE_MAGIC);
    let Some((header, rest)) = composite else { return vec![layout] };
    rest.chunks(size_of::<Component>())
        .take(header.count.into())
        .filter_map(|bytes| Component::read_from_bytes(bytes).ok())
        .filter(|component| component.flags & HAS_OBJECTS != 0)
        .filter_map(|component| {
            layout.get(component.offset as usize..)?.get(..component.bytes as usize)
        })
        .collect()
}

/// True for the single stripe that applies if neither a user nor the site has chosen a layout.
pub(super) fn is_built_in(layout: &[u8]) -> bool {
    Plain::read_from_prefix(layout).is_ok_and(|(plain, _)| {
        plain.magic == PLAIN_MAGIC && plain.sequence == BUILT_IN_SEQUENCE && plain.stripe_count <= 1
    })
}

/// Makes each write through `file` lock only its own range. Lustre would otherwise grant the whole
/// object, and revoke that lock when another server writes its region.
pub(in crate::posix) fn lock_exact_ranges(file: BorrowedFd<'_>) {
    advise(file, 0);
}

/// Runs a read or a write. A layout can keep the start of a file on the MDT, which refuses exact
/// locks. This then withdraws the advice, and repeats the call.
pub(in crate::posix) fn with_any_lock<T>(
    root: &Root,
    file: BorrowedFd<'_>,
    mut call: impl FnMut() -> Result<T, BfsError>,
) -> Result<T, BfsError> {
    match call() {
        Err(BfsError::Errno(libc::EOPNOTSUPP)) if root.identity.mount.is_lustre() => {
            advise(file, WITHDRAW);
            call()
        }
        result => result,
    }
}

fn advise(file: BorrowedFd<'_>, flags: u32) {
    let mut advice = Advice {
        magic: ADVICE_MAGIC,
        count: 1,
        kind: NO_LOCK_EXPANSION,
        flags,
        ..Advice::new_zeroed()
    };
    // SAFETY: the request reads a header, and the one advice that the header announces.
    if let Err(error) = unsafe { ioctl(file, ADVISE, advice.as_mut_bytes()) } {
        tracing::debug!(%error, "Lustre has refused the advice not to expand locks");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_components_with_objects_are_instantiated() {
        let mut layout = Composite::read_from_bytes(&progressive(8)).unwrap();
        assert!(instantiated(layout.as_bytes()).is_empty());
        layout.components[1].flags = HAS_OBJECTS;
        let plain = layout.layouts[1].as_bytes();
        assert_eq!(instantiated(layout.as_bytes()), [plain]);
        assert_eq!(instantiated(plain), [plain]);
    }

    bb_fuzz::parser!(fuzz_lustre_layouts, [progressive(8)], |bytes: bytes| {
        instantiated(bytes).is_empty() && !is_built_in(bytes)
    });
}
