//! The format of `~/.aws/config` and `~/.aws/credentials`.
//!
//! It is INI with one level of nesting, which general INI parsers do not support:
//!
//! ```text
//! [profile lab]
//! s3 =
//!   addressing_style = path
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use bb_proto::bb_conf::{FILE_BYTES_MAX, decode_lossy};

use crate::Error;

/// Values by lower-case name. A nested value has a name such as `s3.addressing_style`.
pub(crate) type Section = BTreeMap<String, String>;
pub(crate) type Sections = BTreeMap<String, Section>;

/// Reads a file. A missing file has no sections.
pub(crate) fn read(path: &Path) -> Result<Sections, Error> {
    let name = path.display();
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(_) => {
            // A comment in a legacy encoding is harmless.
            let text =
                decode_lossy(&bytes).map_err(|why| Error::invalid(format!("{name}: {why}")))?;
            parse(&text)
                .map_err(|(line, cause)| Error::invalid(format!("{name}, line {line}: {cause}")))
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Sections::new())
        }
        Err(error) => Err(Error::new(
            error.raw_os_error().unwrap_or(libc::EIO),
            format!("cannot read {name}: {error}"),
        )),
    }
}

/// An error has the line's number but not its text, which may be a secret.
fn parse(text: &str) -> Result<Sections, (usize, &'static str)> {
    let mut sections = Sections::new();
    let mut current = None;
    // The name and indentation of the last setting without a value.
    let mut parent: Option<(String, usize)> = None;
    for (raw, number) in text.lines().zip(1..) {
        let line = without_comment(raw).trim();
        if line.is_empty() {
            continue;
        }
        if let Some(header) = line.strip_prefix('[') {
            let (name, _) =
                header.split_once(']').ok_or((number, "the section lacks its \"]\""))?;
            (current, parent) = (Some(sections.entry(section_name(name)).or_default()), None);
            continue;
        }
        let (name, value) = line.split_once(['=', ':']).ok_or((number, "expected NAME = VALUE"))?;
        let section = current.as_mut().ok_or((number, "expected a section, such as [default]"))?;
        let (mut name, value) = (name.trim().to_ascii_lowercase(), value.trim());
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err((number, "expected NAME = VALUE, with a name of one word"));
        }
        let indentation = raw.len() - raw.trim_start().len();
        match &parent {
            Some((parent, outer)) if indentation > *outer => name = format!("{parent}.{name}"),
            _ => parent = value.is_empty().then(|| (name.clone(), indentation)),
        }
        let value = unquoted(value);
        if !value.is_empty() && section.insert(name, value.into()).is_some_and(|old| old != value) {
            return Err((number, "the section already has another value for this setting"));
        }
    }
    Ok(sections)
}

/// A comment starts a line or follows white space.
fn without_comment(line: &str) -> &str {
    let starts_comment =
        |at: &usize| line[..*at].chars().next_back().is_none_or(char::is_whitespace);
    let start = line.match_indices(['#', ';']).map(|(at, _)| at).find(starts_comment);
    &line[..start.unwrap_or(line.len())]
}

/// Spells `[ profile  "a b" ]` as `profile a b`.
fn section_name(header: &str) -> String {
    match header.trim().split_once(char::is_whitespace) {
        Some((kind, name)) => format!("{kind} {}", unquoted(name.trim())),
        None => header.trim().to_owned(),
    }
}

fn unquoted(text: &str) -> &str {
    let inner = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_from_powershell_is_read() {
        let text = "\u{feff}[default]\r\nregion = x\r\n".encode_utf16();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text.flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert_eq!(read(file.path()).unwrap()["default"]["region"], "x");
    }
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(
        fuzz_profiles,
        ["[profile a]\nregion = x\ns3 =\n  endpoint_url = y\n"],
        |text: text| parse(text).is_ok()
    );
}
