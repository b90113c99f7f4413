//! Names the contents of a device for the error message of `bbd format`.
//!
//! The result never decides whether a device is formatted. blkid(8) knows more formats, but cannot
//! read a namespace that a user-space driver has attached.

pub(super) const COMMIT_LOG: &str = "a Burstbay commit log";
pub(super) const DATA_DEVICE: &str = "a Burstbay data device";
const LVM: &str = "an LVM physical volume";
const GPT: &str = "a GPT partition table";

/// Byte offset, magic and description. The first match wins. Burstbay's own formats come last,
/// because some tools leave the first bytes of a device intact.
const SIGNATURES: &[(usize, &[u8], &str)] = &[
    (0, b"XFSB", "an XFS file system"),
    (0x1_0040, b"_BHRfS_M", "a btrfs file system"),
    // The label is in one of the first four sectors.
    (0, b"LABELONE", LVM),
    (512, b"LABELONE", LVM),
    (1024, b"LABELONE", LVM),
    (1536, b"LABELONE", LVM),
    // The header is in the second logical block, after a protective MBR.
    (512, b"EFI PART", GPT),
    (4096, b"EFI PART", GPT),
    // FAT and NTFS boot sectors end with these bytes too.
    (510, b"\x55\xAA", "an MBR partition table or a boot sector"),
    (0, &bb_commitlog::format::SUPERBLOCK_MAGIC, COMMIT_LOG),
    (0, b"BBDATA\r\n", DATA_DEVICE),
];

/// Describes the format whose signature is in `head`, the first bytes of a device.
pub(super) fn identify(head: &[u8]) -> Option<&'static str> {
    let known = SIGNATURES.iter().find(|(offset, magic, _)| has_magic(head, *offset, magic));
    known.map(|(_, _, description)| *description).or_else(|| identify_ext(head))
}

fn has_magic(head: &[u8], offset: usize, magic: &[u8]) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(magic))
}

/// ext2, ext3 and ext4 share one magic number, and differ in their feature flags.
fn identify_ext(head: &[u8]) -> Option<&'static str> {
    const HAS_JOURNAL: u32 = 0x04;
    /// `FILETYPE`, `RECOVER` and `META_BG`.
    const EXT3_INCOMPAT: u32 = 0x16;
    /// `SPARSE_SUPER`, `LARGE_FILE` and `BTREE_DIR`.
    const EXT3_RO_COMPAT: u32 = 0x07;

    let superblock = head.get(1024..)?;
    if !has_magic(superblock, 0x38, b"\x53\xEF") {
        return None;
    }
    let word = |offset: usize| Some(u32::from_le_bytes(*superblock.get(offset..)?.first_chunk()?));
    let (compat, incompat, ro_compat) = (word(0x5C)?, word(0x60)?, word(0x64)?);
    Some(if incompat & !EXT3_INCOMPAT != 0 || ro_compat & !EXT3_RO_COMPAT != 0 {
        "an ext4 file system"
    } else if compat & HAS_JOURNAL != 0 {
        "an ext3 file system"
    } else {
        "an ext2 file system"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(fields: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; 128 << 10];
        for (offset, bytes) in fields {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    #[test]
    fn known_signatures_are_named() {
        let assert_named = |fields: &[(usize, &[u8])], name: &str| {
            let found = identify(&head(fields));
            assert!(found.is_some_and(|found| found.contains(name)), "{name}: {found:?}");
        };
        assert_named(&[(1080, b"\x53\xEF"), (1116, b"\x38\0\0\0\x02\0\0\0\x03")], "ext2");
        assert_named(&[(1080, b"\x53\xEF"), (1116, b"\x3C\0\0\0\x02\0\0\0\x03")], "ext3");
        assert_named(&[(1080, b"\x53\xEF"), (1116, b"\x3C\0\0\0\xC2\x02\0\0\x6B\x04")], "ext4");
        assert_named(&[(0, b"XFSB")], "XFS");
        assert_named(&[(65_600, b"_BHRfS_M")], "btrfs");
        assert_named(&[(512, b"LABELONE")], "LVM");
        assert_named(&[(510, b"\x55\xAAEFI PART")], "GPT");
        assert_named(&[(0, b"BBDATA\r\n"), (510, b"\x55\xAA")], "MBR");
        assert_named(&[(0, b"BBLOGSB\0")], "commit log");
        assert_named(&[(0, b"BBDATA\r\n")], "data device");
    }

    #[test]
    fn unknown_or_truncated_data_has_no_name() {
        assert_eq!(identify(&[]), None);
        assert_eq!(identify(&[7; 4096]), None);
        assert_eq!(identify(&head(&[(1080, b"\x53\xEF")])[..1100]), None);
    }
}
