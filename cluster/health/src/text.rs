//! Formats sizes, counts, UUIDs and paths for people.

use std::fmt::Write as _;

/// Formats a size with a binary unit.
pub fn bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}

/// Formats a count with its noun, as in "1 file" and "2 files".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a UUID in its canonical form. The result is empty unless there are 16 bytes.
pub fn uuid(bytes: &[u8]) -> String {
    uuid::Uuid::from_slice(bytes).map(|uuid| uuid.to_string()).unwrap_or_default()
}

/// Whether a character is invisible, or can change how a terminal shows the text around it.
fn is_unprintable(c: char) -> bool {
    let changes_direction = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    c.is_control()
        || changes_direction
        || matches!(c, '\u{200b}' | '\u{2028}' | '\u{2029}' | '\u{feff}')
}

/// Formats a message for display, escaping unprintable characters. Backslashes stay, because the
/// names in the message may be escaped already.
pub fn line(message: &str) -> String {
    let mut text = String::with_capacity(message.len());
    for c in message.chars() {
        if is_unprintable(c) {
            text.extend(c.escape_default());
        } else {
            text.push(c);
        }
    }
    text
}

/// Formats a path for display, escaping unprintable characters, backslashes and invalid UTF-8.
/// Different paths give different text.
pub fn path(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(&line(&chunk.valid().replace('\\', r"\\")));
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_escape_unprintable_bytes() {
        assert_eq!(path(b"a\nb\xffc\xc3\xa4"), "a\\nb\\xffc\u{e4}");
        let shown = path("a\\n\u{202e}".as_bytes());
        assert_eq!(shown, r"a\\n\u{202e}");
        assert_eq!(line(&shown), shown);
    }
}
