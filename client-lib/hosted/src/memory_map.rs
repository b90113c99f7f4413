//! Parses /proc/PID/maps.

use std::ops::Range;

/// One line.
#[derive(Debug, PartialEq, Eq)]
pub struct Mapping<'a> {
    /// The mapped addresses.
    pub addresses: Range<usize>,
    /// True for `MAP_SHARED`.
    pub is_shared: bool,
    /// True if it contains code.
    pub is_executable: bool,
    /// The file's inode number, or 0.
    pub inode: u64,
    /// The file's path. It may be empty.
    pub path: &'a [u8],
}

/// The mappings in the contents of the file.
pub fn parse(maps: &[u8]) -> impl Iterator<Item = Mapping<'_>> {
    maps.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.splitn(6, |byte| *byte == b' ');
        let (start, end) = str::from_utf8(fields.next()?).ok()?.split_once('-')?;
        let address = |text| usize::from_str_radix(text, 16).ok();
        let permissions = fields.next()?;
        Some(Mapping {
            addresses: address(start)?..address(end)?,
            is_shared: permissions.ends_with(b"s"),
            is_executable: permissions.contains(&b'x'),
            inode: str::from_utf8(fields.nth(2)?).ok()?.parse().ok()?,
            path: fields.next().unwrap_or_default().trim_ascii_start(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_may_have_spaces_or_be_missing() {
        let maps = b"1000-3000 rw-s 00000000 00:2f 77     /a b\n3000-4000 r-xp 00000000 00:00 0 \n";
        let expected = [
            Mapping {
                addresses: 0x1000..0x3000,
                is_shared: true,
                is_executable: false,
                inode: 77,
                path: b"/a b",
            },
            Mapping {
                addresses: 0x3000..0x4000,
                is_shared: false,
                is_executable: true,
                inode: 0,
                path: b"",
            },
        ];
        assert_eq!(parse(maps).collect::<Vec<_>>(), expected);
    }

    bb_fuzz::parser!(
        fuzz_memory_maps,
        ["1000-2000 rw-s 00000000 00:01 7 /a b\n"],
        |bytes: bytes| parse(bytes).count() > 0
    );
}
