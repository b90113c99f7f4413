//! The grammar of a dataset's name: `[HOSTS[]TIER[]]:PATH[@OPTION]`.

use std::ops::Range;

use bb_hosted::host_file;
use bb_instances::options::SERVERS_MAX;
use bb_proto::bb_conf::parse_size;

/// The tier of a plain path.
pub const FILE_TIER: &str = "file";
const RANGES_MAX: usize = 1_024;
const PATH_BYTES_MAX: usize = 4_095;
const TIER_BYTES_MAX: usize = 160;

/// A name whose tier has not been looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The hosts, if the name has any.
    pub hosts: Vec<String>,
    /// The tier, as written.
    pub tier: String,
    /// The path, as written.
    pub path: Vec<u8>,
    /// The selected bytes, or empty for all.
    pub ranges: Vec<Range<u64>>,
}

/// Whether `text` can be the name of a tier.
pub fn is_tier(text: &str) -> bool {
    text.len() <= TIER_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

impl Name {
    /// Checks the grammar. The error is a message that includes the name.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        Self::split(text).map_err(|why| {
            let shown = bb_client::config::excerpt(&String::from_utf8_lossy(text));
            format!("invalid name '{shown}': {why}")
        })
    }

    fn split(text: &[u8]) -> Result<Self, String> {
        let first = text.split(|byte| *byte == b'/').next().unwrap_or_default();
        let (hosts, tier, rest) = if !text.is_empty() && matches!(first, b"" | b"." | b"..") {
            (Vec::new(), FILE_TIER, text)
        } else {
            let colon = first.iter().position(|byte| *byte == b':');
            let colon = colon.ok_or("expected TIER:/path, or a path that starts with / or ./")?;
            let (hosts, tier) = prefix(str::from_utf8(&text[..colon]).unwrap_or_default())?;
            (hosts, tier, text[colon + 1..].trim_ascii_start())
        };
        let (path, ranges) = option(rest)?;
        if path.is_empty() {
            return Err("the path is empty; the root is /".to_owned());
        }
        if path.len() > PATH_BYTES_MAX || path.contains(&0) {
            return Err(format!("a path has at most {PATH_BYTES_MAX} bytes, and no NUL"));
        }
        Ok(Self { hosts, tier: tier.to_owned(), path: path.to_vec(), ranges })
    }
}

fn prefix(text: &str) -> Result<(Vec<String>, &str), String> {
    let (hosts, tier) = match text.trim().strip_suffix(']').and_then(|it| it.rsplit_once('[')) {
        Some((hosts, tier)) => (host_file::parse(hosts)?, tier.trim()),
        None => (Vec::new(), text.trim()),
    };
    if hosts.len() > SERVERS_MAX.into() {
        return Err(format!("a name has at most {SERVERS_MAX} hosts"));
    }
    if !is_tier(tier) {
        return Err("expected TIER or HOST[TIER] before the colon".to_owned());
    }
    Ok((hosts, tier))
}

fn option(text: &[u8]) -> Result<(&[u8], Vec<Range<u64>>), String> {
    let Some(at) = text.iter().rposition(|byte| *byte == b'@') else {
        return Ok((text, Vec::new()));
    };
    let option = String::from_utf8_lossy(&text[at + 1..]).to_ascii_lowercase();
    let (word, rest) = option.split_at(option.find(['=', '(']).unwrap_or(option.len()));
    match (word.trim(), rest.strip_prefix('=')) {
        _ if option.is_empty() => Ok((&text[..at], Vec::new())),
        ("slice", _) => {
            Err("@slice selects parts of dataClay's objects, which no tier has; use @range".into())
        }
        ("range" | "ranges", Some(list)) => {
            if list.matches(',').count() >= RANGES_MAX {
                return Err(format!("a name has at most {RANGES_MAX} ranges"));
            }
            Ok((&text[..at], list.split(',').map(range).collect::<Result<_, _>>()?))
        }
        _ => Ok((text, Vec::new())),
    }
}

fn range(text: &str) -> Result<Range<u64>, &'static str> {
    let size = |text: &str| parse_size(text.trim()).ok();
    let parsed = text.split_once('+').and_then(|(offset, length)| {
        let start = size(offset)?;
        Some(start..start.checked_add(size(length)?)?)
    });
    parsed
        .filter(|range| !range.is_empty() && i64::try_from(range.end).is_ok())
        .ok_or("expected ranges as OFFSET+LENGTH, such as 0+4096, with a length above 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> (String, String, String, Vec<(u64, u64)>) {
        let Name { hosts, tier, path, ranges } = Name::parse(text.as_bytes()).unwrap();
        let ranges = ranges.iter().map(|range| (range.start, range.end)).collect();
        (hosts.join(" "), tier, String::from_utf8(path).unwrap(), ranges)
    }

    #[test]
    fn names_have_the_forms_of_admire() {
        for (text, hosts, tier, path, ranges) in [
            ("lustre: /path/to/file", "", "lustre", "/path/to/file", vec![]),
            ("gekkofs:/f@range=0+4096", "", "gekkofs", "/f", vec![(0, 4096)]),
            (
                "a:/f@ranges=8192+8192, 1MiB+1",
                "",
                "a",
                "/f",
                vec![(8192, 16384), (1 << 20, 1_048_577)],
            ),
            ("node84[tmp]: /f", "node84", "tmp", "/f", vec![]),
            ("n[01-02],m[tmp]:/a:b", "n01 n02 m", "tmp", "/a:b", vec![]),
            ("bb:/me@example.org", "", "bb", "/me@example.org", vec![]),
            ("bb:/f@range=0+1@", "", "bb", "/f@range=0+1", vec![]),
            ("./a:b", "", "file", "./a:b", vec![]),
            ("/a:b", "", "file", "/a:b", vec![]),
        ] {
            assert_eq!(parse(text), (hosts.into(), tier.into(), path.into(), ranges), "{text}");
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_reason() {
        let many = format!("a:/f@ranges={}", ["0+1"; RANGES_MAX + 1].join(","));
        for (text, reason) in [
            ("", "expected TIER:/path"),
            ("results/a:b", "expected TIER:/path"),
            ("bb:", "empty"),
            (":/a", "before the colon"),
            ("-x[tmp]:/a", "-x"),
            ("n[1-2000][tmp]:/a", "at most"),
            ("dataclay: mathlib.matrix.Block/b01_12@slice([:2, :2])", "@slice"),
            ("a:/f@range=0-4096", "OFFSET+LENGTH"),
            ("a:/f@range=5+0", "OFFSET+LENGTH"),
            ("a:/f@range=18446744073709551615+1", "OFFSET+LENGTH"),
            (&many, "at most"),
        ] {
            let error = Name::parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    bb_fuzz::parser!(
        fuzz_tier_names,
        ["bb:/a/b", "n1[tmp]:/a", "bfs:/a@range=0+9"],
        |bytes: bytes| Name::parse(bytes).is_ok()
    );
}
