//! Socket addresses in the C library's form.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

/// A socket address for a system call.
pub(crate) struct RawAddress {
    storage: libc::sockaddr_storage,
    bytes: usize,
}

impl RawAddress {
    pub(crate) fn new(address: SocketAddr) -> Self {
        // SAFETY: all-zero bytes are a valid `sockaddr_storage`, which is large enough and aligned
        // for both families.
        unsafe {
            let mut storage: libc::sockaddr_storage = std::mem::zeroed();
            let (family, bytes) = match address {
                SocketAddr::V4(address) => {
                    let raw = &mut *(&raw mut storage).cast::<libc::sockaddr_in>();
                    raw.sin_port = address.port().to_be();
                    raw.sin_addr.s_addr = address.ip().to_bits().to_be();
                    (libc::AF_INET, size_of_val(raw))
                }
                SocketAddr::V6(address) => {
                    let raw = &mut *(&raw mut storage).cast::<libc::sockaddr_in6>();
                    raw.sin6_port = address.port().to_be();
                    raw.sin6_addr.s6_addr = address.ip().octets();
                    raw.sin6_scope_id = address.scope_id();
                    (libc::AF_INET6, size_of_val(raw))
                }
            };
            storage.ss_family = family.try_into().expect("a small constant");
            Self { storage, bytes }
        }
    }

    pub(crate) const fn as_ptr(&self) -> *const libc::sockaddr {
        (&raw const self.storage).cast()
    }

    pub(crate) fn bytes(&self) -> libc::socklen_t {
        self.bytes.try_into().expect("the size of a small structure")
    }
}

/// The address behind `raw`, if it is IPv4 or IPv6.
///
/// # Safety
/// `raw` is null, or points to an address that is as long as its family says.
pub(crate) unsafe fn from_raw(raw: *const libc::sockaddr) -> Option<SocketAddr> {
    // SAFETY: the caller's guarantee.
    unsafe {
        match i32::from(raw.as_ref()?.sa_family) {
            libc::AF_INET => {
                let raw = raw.cast::<libc::sockaddr_in>().read_unaligned();
                let ip = Ipv4Addr::from_bits(u32::from_be(raw.sin_addr.s_addr));
                Some((ip, u16::from_be(raw.sin_port)).into())
            }
            libc::AF_INET6 => {
                let raw = raw.cast::<libc::sockaddr_in6>().read_unaligned();
                Some((Ipv6Addr::from(raw.sin6_addr.s6_addr), u16::from_be(raw.sin6_port)).into())
            }
            _ => None,
        }
    }
}
