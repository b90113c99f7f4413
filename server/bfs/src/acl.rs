//! Reads the NFSv4 access control lists of GPFS and NFS. Every file there has one, even if it only
//! repeats the mode. RFC 7530, section 6.2.1, defines the encoding.

/// The extended attribute. A file system may have it without listing it.
pub const NFS4_ACL: &str = "system.nfs4_acl";

const ALLOW: u32 = 0;
const DENY: u32 = 1;
/// The flags that pass an entry on to new files and directories.
const INHERITABLE: u32 = 0x3;
const WRITE_DATA: u32 = 0x2;
/// Appending, and removing a directory's entries. A mode grants these together with writing.
const OTHER_WRITES: u32 = 0x44;
const DELETE: u32 = 0x1_0000;

/// True if an NFSv4 ACL is valid, and grants or denies nothing beyond what a mode can express.
pub fn is_trivial(mut acl: &[u8]) -> bool {
    let Some(count) = take_word(&mut acl) else { return false };
    (0..count).all(|_| Entry::take(&mut acl).is_some_and(|entry| entry.is_trivial()))
}

struct Entry<'a> {
    kind: u32,
    flags: u32,
    mask: u32,
    principal: &'a [u8],
}

impl<'a> Entry<'a> {
    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let kind = take_word(bytes)?;
        let flags = take_word(bytes)?;
        let mask = take_word(bytes)?;
        let len = take_word(bytes)? as usize;
        let padded = bytes.split_off(..len.next_multiple_of(4))?;
        Some(Self { kind, flags, mask, principal: &padded[..len] })
    }

    fn is_trivial(&self) -> bool {
        let is_class = matches!(self.principal, b"OWNER@" | b"GROUP@" | b"EVERYONE@");
        let is_partial = self.mask & OTHER_WRITES != 0 && self.mask & WRITE_DATA == 0;
        let fits_mode = match self.kind {
            ALLOW => true,
            DENY => self.mask & DELETE == 0 && !is_partial,
            _ => false,
        };
        is_class && fits_mode && self.flags & INHERITABLE == 0
    }
}

fn take_word(bytes: &mut &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An ACL with an entry for the owner, and this one.
    fn acl(kind: u32, flags: u32, mask: u32, principal: &str) -> Vec<u8> {
        let mut bytes = [2, ALLOW, 0, 0x16_01e7, 6].map(u32::to_be_bytes).concat();
        bytes.extend(b"OWNER@\0\0");
        let len = u32::try_from(principal.len()).unwrap();
        bytes.extend([kind, flags, mask, len].map(u32::to_be_bytes).concat());
        bytes.extend(principal.as_bytes());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn only_an_acl_that_repeats_the_mode_is_trivial() {
        let plain = acl(ALLOW, 0x40, 0x12_00a1, "GROUP@");
        assert!(is_trivial(&plain));
        assert!(is_trivial(&acl(DENY, 0x40, 0x67, "GROUP@")));
        assert!(!is_trivial(&acl(ALLOW, 0, 1, "1000")));
        assert!(!is_trivial(&acl(ALLOW, 1, 1, "EVERYONE@")));
        assert!(!is_trivial(&acl(DENY, 0, DELETE, "EVERYONE@")));
        assert!(!is_trivial(&acl(DENY, 0, 0x40, "EVERYONE@")));
        assert!((0..plain.len()).all(|len| !is_trivial(&plain[..len])));
    }

    bb_fuzz::parser!(fuzz_nfs4_acls, [acl(ALLOW, 0, 1, "GROUP@")], |bytes: bytes| {
        is_trivial(bytes)
    });
}
