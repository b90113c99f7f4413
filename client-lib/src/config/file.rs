//! Finds, reads and decodes the configuration file.

use std::collections::BTreeMap;
use std::ffi::CString;

use super::{ConfigError, Origin, keys, syntax};
use crate::process;

/// The default configuration files, in search order.
pub const DEFAULT_PATHS: [&str; 2] = ["/etc/ddn/ime/ime.conf", "/etc/burstbay/bb.conf"];
const BYTES_MAX: usize = 1 << 20;

/// The settings of a configuration file.
#[derive(Debug, Default)]
pub struct Contents {
    /// The text, file and line of each setting.
    pub values: BTreeMap<&'static str, (String, Origin)>,
    pub warnings: Vec<String>,
}

/// Reads the file `named`, or if that is empty, the first of `defaults` that exists.
pub fn read(named: &str, defaults: &[&str]) -> Result<Contents, ConfigError> {
    if !named.is_empty() {
        let missing = || ConfigError::invalid(format!("{named}: configuration file not found"));
        return contents(named, &text(named)?.ok_or_else(missing)?);
    }
    for path in defaults {
        if let Some(text) = text(path)? {
            return contents(path, &text);
        }
    }
    Ok(Contents::default())
}

/// The text of a file, or `None` if the file does not exist.
fn text(path: &str) -> Result<Option<String>, ConfigError> {
    let invalid = |reason: &str| ConfigError::invalid(format!("{path}: {reason}"));
    let name = CString::new(path).map_err(|_| invalid("path contains a NUL byte"))?;
    let bytes = match process::read_file(&name, BYTES_MAX + 1) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(None);
        }
        Err(error) => return Err(ConfigError::system(path, &error)),
    };
    if bytes.len() > BYTES_MAX {
        return Err(invalid("the file is larger than 1 MiB, so it is not a configuration file"));
    }
    let text = decode(&bytes);
    if text.contains('\0') {
        return Err(invalid("the file contains NUL bytes, so it is not a configuration file"));
    }
    Ok(Some(text))
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and ends all lines with LF. Invalid bytes
/// become U+FFFD, which is harmless in a comment and is rejected in the value of a setting.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&rest.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    // Concatenated files have byte-order marks in the middle. DOS editors append Ctrl-Z.
    let text = text.trim_end_matches('\u{1a}').replace(['\u{feff}', '\u{200b}'], "");
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn contents(path: &str, text_of_file: &str) -> Result<Contents, ConfigError> {
    let assigned = syntax::parse(text_of_file).and_then(|document| keys::assign(&document));
    let assigned = assigned.map_err(|error| ConfigError::invalid(format!("{path}: {error}")))?;
    let origin = |path: &str, line| Origin::File { path: path.to_owned(), line };
    let values = assigned.values.into_iter();
    let mut values: BTreeMap<_, _> =
        values.map(|(name, (text, line))| (name, (text, origin(path, line)))).collect();
    // ime-fuse.conf, a shell fragment in the same directory, may supply the mount points.
    let beside = format!("{}/ime-fuse.conf", super::directory_of(path));
    if let Some(fragment) = text(&beside)? {
        for (name, variable) in [("mount_point", "BFSDIR"), ("fuse_mount_point", "MNTDIR")] {
            if let Some((value, line)) = shell_value(&fragment, variable) {
                values.entry(name).or_insert((value.to_owned(), origin(&beside, line)));
            }
        }
    }
    let warnings = assigned.warnings.iter().map(|warning| format!("{path}: {warning}")).collect();
    Ok(Contents { values, warnings })
}

/// The last assignment of a variable, and its line.
fn shell_value<'a>(fragment: &'a str, variable: &str) -> Option<(&'a str, usize)> {
    let assigned = |line: &'a str| {
        let line = line.trim();
        let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
        let value = line.strip_prefix(variable)?.strip_prefix('=')?;
        match value.chars().next() {
            Some(quote @ ('\'' | '"')) => value[1..].split(quote).next(),
            _ => value.split([' ', '\t', '#', ';']).next(),
        }
    };
    fragment.lines().zip(1..).filter_map(|(line, number)| Some((assigned(line)?, number))).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_fragment_is_parsed() {
        let text = "# BFSDIR=/no\nBFSDIR=/mnt/bfs # here\nexport MNTDIR='/ime mount'\nBFSDIRX=/x\n";
        assert_eq!(shell_value(text, "BFSDIR"), Some(("/mnt/bfs", 2)));
        assert_eq!(shell_value(text, "MNTDIR"), Some(("/ime mount", 3)));
        assert_eq!(shell_value(text, "NONE"), None);
    }

    #[test]
    fn only_a_missing_default_file_is_skipped() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let directory = scratch.path().to_str().expect("UTF-8");
        let (missing, present) = (format!("{directory}/missing"), format!("{directory}/present"));
        std::fs::write(&present, "def_pgeom: 2+1;").expect("a file");
        assert_eq!(read("", &[&missing, &present]).expect("good").values["pgeom"].0, "2+1");
        assert!(read("", &[&missing]).expect("good").values.is_empty());
        assert!(read("", &[directory, &present]).is_err());
    }
}
