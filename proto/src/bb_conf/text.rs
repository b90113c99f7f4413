//! Turns a file as an editor saved it into TOML. Line numbers are preserved.

use std::net::Ipv6Addr;

/// The largest configuration file. A reader stops one byte later, because the path may name a
/// device or a device file by mistake.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// Word processors put these in place of `"` and `'`.
const CURLY_QUOTES: [char; 5] = ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'];

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and converts all line ends to LF. Lines that
/// are comments may have any encoding.
///
/// # Errors
/// A message without the file's name, if the file is too large or is not text.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("the file is larger than 1 MiB, so it is not a configuration file".to_owned());
    }
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    if text.contains('\0') {
        return Err("the file contains NUL bytes, so it is not a configuration file".to_owned());
    }
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    let is_damaged = |line: &str| {
        !line.trim_start().starts_with('#')
            && split_comment(line).0.contains(char::REPLACEMENT_CHARACTER)
    };
    match text.lines().position(is_damaged) {
        Some(at) => Err(format!("line {} is not valid UTF-8; save the file as UTF-8", at + 1)),
        None => Ok(text),
    }
}

/// Quotes the values that TOML does not allow without quotes, as in `size = 1.5TiB` or
/// `restart = yes`. Apply it only to text that is not valid TOML, because it does not recognize
/// strings that span lines.
pub fn quote_bare_values(text: &str) -> String {
    // Text that was copied from a web page has no-break spaces, which TOML rejects.
    text.lines()
        .map(|line| quote_line(line).unwrap_or_else(|| line.trim().to_owned()) + "\n")
        .collect()
}

fn quote_line(line: &str) -> Option<String> {
    let (key, rest) = line.split_once('=')?;
    let key = key.trim();
    if !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        return None;
    }
    let value = split_comment(rest).0.trim();
    if rest.trim_start().starts_with(['"', '\'', '{']) || value.contains(['"', '\'', ';']) {
        return Some(format!("{key} = {}", rest.trim()));
    }
    if value.contains(CURLY_QUOTES) {
        return Some(format!("{key} = {}", value.replace(CURLY_QUOTES, "\"")));
    }
    let is_toml = ["true", "false"].contains(&value)
        || value.starts_with("0x")
        || value.parse::<i64>().is_ok_and(|number| number.to_string() == value)
        || value.starts_with('[') && !value.contains(']');
    let list = value.strip_prefix('[').and_then(|inner| inner.strip_suffix(']'));
    Some(match list.filter(|inner| inner.parse::<Ipv6Addr>().is_err()) {
        _ if is_toml => format!("{key} = {value}"),
        Some(inner) => {
            let items = inner.split(',').map(str::trim).filter(|item| !item.is_empty());
            let items: Vec<String> = items.map(|item| format!("'{item}'")).collect();
            format!("{key} = [{}]", items.join(", "))
        }
        None => format!("{key} = '{value}'"),
    })
}

/// Splits before the first `#` that follows white space.
fn split_comment(line: &str) -> (&str, &str) {
    let is_comment = |at: &usize| line[..*at].ends_with(char::is_whitespace);
    line.split_at(line.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(line.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_and_line_ends_are_normalized() {
        let text = "\u{feff}a = 'é'\r\nb = 2\r";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &little, &big] {
            assert_eq!(decode(bytes).as_deref(), Ok("a = 'é'\nb = 2\n"));
        }
    }

    #[test]
    fn only_comments_may_have_another_encoding() {
        assert!(decode(b"# caf\xE9\na = 1 # caf\xE9\n").is_ok());
        assert!(decode(b"\npath = '/caf\xE9'\n").is_err_and(|why| why.contains("line 2")));
        assert!(decode(&[0; 9]).is_err_and(|why| why.contains("NUL")));
    }

    #[test]
    fn bare_values_are_quoted_and_others_are_kept() {
        for (line, quoted) in [
            ("size=1.5 TiB  # big", "size = '1.5 TiB'"),
            ("\u{a0}path\u{a0}= /a#b", "path = '/a#b'"),
            ("size =", "size = ''"),
            ("listen = [::1]", "listen = '[::1]'"),
            ("listen = [::1]:7", "listen = '[::1]:7'"),
            ("join = [a:1, [::1]:2,]", "join = ['a:1', '[::1]:2']"),
            ("path = \u{201c}/a\u{201d}", "path = \"/a\""),
        ] {
            assert_eq!(quote_bare_values(line), format!("{quoted}\n"));
        }
        let kept =
            "[log]\n# a = b\nid = 2\nx = true\np = \"/a #b\" # c\njoin = [\n\"a\"]\nq = /a;\n";
        assert_eq!(quote_bare_values(kept), kept);
    }
}
