//! Turns a file as an editor saved it into plain text, and into TOML. Line numbers are preserved.

use std::net::Ipv6Addr;

/// The largest configuration file. A reader stops one byte later, because the path may name a
/// device or a device file by mistake.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// DOS editors end a file with this byte.
const CTRL_Z: u8 = 0x1A;
/// Word processors put these in place of `"` and `'`.
const CURLY_QUOTES: [char; 5] = ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'];

/// Undoes an editor's choices: converts UTF-16 with a byte-order mark to UTF-8, and all line ends to
/// LF. Other encodings pass unchanged, because file names are bytes.
///
/// # Errors
/// A message without the file's name, if the file is damaged UTF-16.
pub fn plain_text(bytes: &[u8]) -> Result<Vec<u8>, &'static str> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        let text = text.ok().filter(|_| matches!(odd, [] | [b'\n' | CTRL_Z]));
        text.ok_or("the file is not valid UTF-16; save it as UTF-8")
    };
    let converted = match bytes {
        [0xFF, 0xFE, rest @ ..] => Some(utf16(rest, u16::from_le_bytes)?),
        [0xFE, 0xFF, rest @ ..] => Some(utf16(rest, u16::from_be_bytes)?),
        _ => None,
    };
    let mut rest = converted.as_ref().map_or(bytes, String::as_bytes);
    while let [start @ .., CTRL_Z] = rest {
        rest = start;
    }
    let mut text = Vec::with_capacity(rest.len());
    loop {
        rest = match rest {
            [] => return Ok(text),
            // Concatenated files have several byte-order marks.
            [0xEF, 0xBB, 0xBF, tail @ ..] if matches!(text.last(), None | Some(b'\n')) => tail,
            [b'\r', b'\n', tail @ ..] | [b'\r', tail @ ..] => {
                text.push(b'\n');
                tail
            }
            [byte, tail @ ..] => {
                text.push(*byte);
                tail
            }
        };
    }
}

/// The [`plain_text`] of a configuration file. Invalid bytes become U+FFFD.
///
/// # Errors
/// A message without the file's name, if the file is too large or is not text.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, &'static str> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("the file is larger than 1 MiB, so it is not a configuration file");
    }
    let text = plain_text(bytes)?;
    if text.contains(&0) {
        return Err("the file contains NUL bytes, so it is not a configuration file");
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Like [`decode_lossy`], but only comments may have invalid bytes.
///
/// # Errors
/// A message without the file's name, if the file is too large or is not text.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = decode_lossy(bytes)?;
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
    // TOML rejects the comments of other languages. In quotes, they would become part of a path.
    let has_remark =
        value.split_whitespace().skip(1).any(|word| word.starts_with("//")) || value.contains("/*");
    if has_remark
        || rest.trim_start().starts_with(['"', '\'', '{'])
        || value.contains(['"', '\'', ';'])
    {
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
            let items = super::hosts::items(inner);
            let items: Vec<String> = items.map(|item| format!("'{item}'")).collect();
            format!("{key} = [{}]", items.join(", "))
        }
        None => format!("{key} = '{value}'"),
    })
}

/// Splits before the first `#` that follows white space.
pub fn split_comment(line: &str) -> (&str, &str) {
    let is_comment = |at: &usize| line[..*at].ends_with(char::is_whitespace);
    line.split_at(line.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(line.len()))
}

/// Whether `text` has a `$NAME`, `${NAME}` or `$(COMMAND)` that does not follow `escape`.
pub fn has_variable(text: &str, escape: char) -> bool {
    let starts_name = |character: char| character.is_alphanumeric() || "_{(".contains(character);
    text.match_indices('$')
        .any(|(at, _)| !text[..at].ends_with(escape) && text[at + 1..].starts_with(starts_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_and_line_ends_are_normalized() {
        let text = "\u{feff}a = 'é'\r\n\u{feff}b = 2\r\u{1a}";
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
            ("join = [a[1,3], b]", "join = ['a[1,3]', 'b']"),
            ("path = \u{201c}/a\u{201d}", "path = \"/a\""),
        ] {
            assert_eq!(quote_bare_values(line), format!("{quoted}\n"));
        }
        let kept =
            "[log]\n# a = b\nid = 2\nx = true\np = \"/a #b\" # c\njoin = [\n\"a\"]\nq = /a;\n";
        for text in [kept, "p = /a /* b */\nq = /a // b\n"] {
            assert_eq!(quote_bare_values(text), text);
        }
    }
}
