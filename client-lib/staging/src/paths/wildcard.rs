//! Matches one file name against a shell pattern.

use std::ffi::CString;
use std::sync::OnceLock;

/// Whether `name` contains `*`, `?` or `[...]`.
pub fn is_pattern(name: &[u8]) -> bool {
    let mut from_bracket = name.iter().skip_while(|byte| **byte != b'[');
    name.contains(&b'*') || name.contains(&b'?') || from_bracket.any(|byte| *byte == b']')
}

/// Matches as a shell does: a leading dot needs a literal dot, and a backslash quotes the next
/// character. Names are compared by character if they are valid UTF-8, and otherwise by byte.
pub fn matches(pattern: &[u8], name: &[u8]) -> bool {
    let is_text = str::from_utf8(pattern).is_ok() && str::from_utf8(name).is_ok();
    let by_character = is_text && !(pattern.is_ascii() && name.is_ascii());
    let (Ok(pattern), Ok(name)) = (CString::new(pattern), CString::new(name)) else { return false };
    let locale = if by_character { utf8_locale() } else { std::ptr::null_mut() };
    // SAFETY: both strings end with NUL. The locale is never freed, and a null locale leaves the
    // thread's locale unchanged.
    unsafe {
        let previous = libc::uselocale(locale);
        let result = libc::fnmatch(pattern.as_ptr(), name.as_ptr(), libc::FNM_PERIOD);
        libc::uselocale(previous);
        result == 0
    }
}

/// The locale C.UTF-8, or null if it is not installed. The user's locale is not used, because it
/// would change which files a range such as `[a-z]` matches.
fn utf8_locale() -> libc::locale_t {
    static ADDRESS: OnceLock<usize> = OnceLock::new();
    let address = ADDRESS.get_or_init(|| {
        let name = c"C.UTF-8".as_ptr();
        // SAFETY: the name ends with NUL, and a null base is allowed.
        unsafe { libc::newlocale(libc::LC_CTYPE_MASK, name, std::ptr::null_mut()) as usize }
    });
    *address as libc::locale_t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_a_shell() {
        for (pattern, name, expected) in [
            ("*.dat", "a.dat", true),
            ("*.dat", "a.data", false),
            ("*", ".hidden", false),
            (".*", ".hidden", true),
            ("a?c", "a\nc", true),
            ("a?c", "a\u{e4}c", true),
            ("[a-c]", "B", false),
            ("[!a]", "a", false),
            ("[^a]", "b", true),
            ("[[:digit:]]", "7", true),
            ("a\\*", "a*", true),
            ("a\\*", "ab", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
        assert!(matches(b"a?", b"a\xff") && matches(b"*\xff", b"a\xff"));
        assert!(!matches(b"*\xfe", b"a\xff"));
    }

    #[test]
    fn unclosed_bracket_is_not_a_pattern() {
        assert!(is_pattern(b"a[1]") && !is_pattern(b"a]1[") && !is_pattern(b"a\\b"));
    }
}
