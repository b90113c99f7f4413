//! Turns a file as an editor saved it into plain text, and into TOML. Line numbers are preserved.

use std::io::Read;
use std::net::Ipv6Addr;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The largest configuration file. A reader stops one byte later, because the path may name a
/// device or a device file by mistake.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason to refuse a character for which [`is_typographic_quote`] is true.
pub const TYPOGRAPHIC_QUOTES: &str = "typographic quotes do not quote; use \" or '";

/// DOS editors end a file with this byte.
const CTRL_Z: u8 = 0x1A;

/// Word processors put these in place of `"` and `'`. Outside straight quotes they are refused,
/// because they would become part of a path.
pub const fn is_typographic_quote(character: char) -> bool {
    matches!(character, '\u{2018}'..='\u{201f}')
}

/// Undoes an editor's choices: converts UTF-16 with a byte-order mark to UTF-8, and all line ends to
/// LF. Other encodings pass unchanged, because file names are bytes.
///
/// # Errors
/// A message without the file's name, if the file is damaged UTF-16 or has a second byte-order mark.
pub fn plain_text(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut decoded = Vec::new();
    let mut reader =
        DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes);
    reader.read_to_end(&mut decoded).map_err(|error| error.to_string())?;
    // The reader replaces damaged characters, so a path would name another file.
    let has_replacement = |text: &[u8]| text.windows(3).any(|part| part == "\u{fffd}".as_bytes());
    if has_replacement(&decoded) && !has_replacement(bytes) {
        return Err("the file is not valid UTF-16; save it as UTF-8".into());
    }
    while decoded.pop_if(|byte| *byte == CTRL_Z).is_some() {}
    let lines = decoded
        .split(|byte| *byte == b'\n')
        .flat_map(|line| line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r'));
    let mut text = Vec::with_capacity(decoded.len());
    for (number, line) in (1_u64..).zip(lines) {
        if line.starts_with("\u{feff}".as_bytes()) {
            return Err(format!("line {number} starts with a stray byte-order mark; remove it"));
        }
        text.extend((number > 1).then_some(b'\n'));
        text.extend_from_slice(line);
    }
    Ok(text)
}

/// The [`plain_text`] of a configuration file. Invalid bytes become U+FFFD.
///
/// # Errors
/// A message without the file's name, if the file is too large or is not text.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("the file is larger than 1 MiB, so it is not a configuration file".into());
    }
    let text = plain_text(bytes)?;
    if text.contains(&0) {
        return Err("the file contains NUL bytes; if it is text, save it as UTF-8".into());
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Like [`decode_lossy`], but only comments may have invalid bytes, and typographic quotes are
/// refused in a value that has no straight ones.
///
/// # Errors
/// A message without the file's name.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = decode_lossy(bytes)?;
    let lines = (1_u64..).zip(text.lines()).filter(|(_, line)| !line.trim_start().starts_with('#'));
    for (number, line) in lines {
        let (statement, _) = split_comment(line);
        if statement.contains(char::REPLACEMENT_CHARACTER) {
            return Err(format!("line {number} is not valid UTF-8; save the file as UTF-8"));
        }
        let (_, value) = statement.split_once('=').unwrap_or_default();
        if value.contains(is_typographic_quote) && !value.contains(['"', '\'']) {
            return Err(format!("line {number}: {TYPOGRAPHIC_QUOTES}"));
        }
    }
    Ok(text)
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
        || value.contains(is_typographic_quote)
    {
        return Some(format!("{key} = {}", rest.trim()));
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

    /// Notepad's "UTF-8 with BOM", "UTF-16 LE" and "UTF-16 BE".
    fn with_byte_order_marks(text: &str) -> [Vec<u8>; 3] {
        let text = format!("\u{feff}{text}");
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        [text.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn byte_order_marks_and_line_ends_are_normalized() {
        // The text spans several of the reader's buffers.
        let long = "a = 'é😀'\n\nb = 2\n".repeat(2_000) + "c = 3";
        for plain in ["", "a", "a\n\nb", &long] {
            for (line_end, file_end) in [("\n", ""), ("\r\n", ""), ("\r", ""), ("\r\n", "\u{1a}")] {
                let text = plain.replace('\n', line_end) + file_end;
                assert_eq!(decode(text.as_bytes()).as_deref(), Ok(plain));
                for bytes in with_byte_order_marks(&text) {
                    assert_eq!(decode(&bytes).as_deref(), Ok(plain));
                }
            }
        }
    }

    #[test]
    fn names_in_other_encodings_keep_their_bytes() {
        let name = b"caf\xE9 \xFF\xFE \xEF\xBF\xBD \xEF\xBB\xBF";
        for start in [&b""[..], b"\xEF\xBB\xBF"] {
            assert_eq!(
                plain_text(&[start, name, b"\r\n"].concat()),
                Ok([&name[..], b"\n"].concat())
            );
        }
    }

    #[test]
    fn joined_and_damaged_files_are_refused_with_the_cause() {
        let cause = |bytes: &[u8]| decode(bytes).unwrap_err();
        for bytes in with_byte_order_marks("a = 1\r\n") {
            assert!(cause(&bytes.repeat(2)).starts_with("line 2 starts with a stray byte-order"));
        }
        for bytes in [&b"\xFF\xFEa\0b"[..], b"\xFF\xFEa\0\0\xD8", b"\xFE\xFF\xDC\0\0a"] {
            assert!(plain_text(bytes).unwrap_err().contains("not valid UTF-16"));
        }
        assert!(cause(b"a\0=\0b\0").contains("save it as UTF-8"));
    }

    #[test]
    fn typographic_quotes_need_straight_ones_or_a_comment() {
        for value in ["“/a”", "‘/a’", "„/a“", "[“a”, b]"] {
            let text = format!("[bfs]\npath = {value}\n");
            assert_eq!(decode(text.as_bytes()), Err(format!("line 2: {TYPOGRAPHIC_QUOTES}")));
            assert_eq!(quote_bare_values(&text), text);
        }
        assert!(decode("# a = “b”\npath = \"/“a”\"\nid = 1 # it’s\n".as_bytes()).is_ok());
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
