//! Finds and reads the configuration file.

use std::ffi::CString;

use super::syntax::{FileValues, parse};
use crate::process;

/// The default configuration files, in search order.
const DEFAULT_PATHS: [&str; 2] = ["/etc/ddn/ime/ime.conf", "/etc/burstbay/bb.conf"];

/// Reads the given file, or else the first default file that exists. Returns its values and its
/// path.
///
/// # Errors
/// A message that names the file.
pub fn read(named: Option<&str>) -> Result<(FileValues, String), String> {
    if let Some(path) = named.filter(|path| !path.is_empty()) {
        return match contents(path) {
            Ok(Some(text)) => values(path, &text),
            Ok(None) => Err(format!("{path}: configuration file not found")),
            Err(error) => Err(error),
        };
    }
    for path in DEFAULT_PATHS {
        if let Some(text) = contents(path)? {
            return values(path, &text);
        }
    }
    Ok(Default::default())
}

fn contents(path: &str) -> Result<Option<String>, String> {
    let name = CString::new(path).map_err(|_| format!("{path}: path contains a NUL byte"))?;
    match process::read_file(&name, 16 << 20) {
        Ok(bytes) => String::from_utf8(bytes)
            .map(Some)
            .map_err(|_| format!("{path}: file is not valid UTF-8")),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            Ok(None)
        }
        Err(error) => Err(format!("{path}: {error}")),
    }
}

fn values(path: &str, text: &str) -> Result<(FileValues, String), String> {
    let mut values = parse(text).map_err(|error| format!("{path}: {error}"))?;
    // ime-fuse.conf, a shell fragment in the same directory, may supply the mount points.
    if let Some((directory, _)) = path.rsplit_once('/')
        && let Some(fragment) = contents(&format!("{directory}/ime-fuse.conf"))?
    {
        for (name, variable) in [("mount_point", "BFSDIR"), ("fuse_mount_point", "MNTDIR")] {
            if let Some(value) = shell_value(&fragment, variable) {
                values.entry(name).or_insert(value);
            }
        }
    }
    Ok((values, path.to_owned()))
}

/// The last assignment of a variable.
fn shell_value(fragment: &str, variable: &str) -> Option<String> {
    let assigned = |line: &str| {
        let line = line.trim();
        let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
        let value = line.strip_prefix(variable)?.strip_prefix('=')?;
        let value = match value.chars().next() {
            Some(quote @ ('\'' | '"')) => value[1..].split(quote).next(),
            _ => value.split([' ', '\t', '#', ';']).next(),
        };
        value.map(str::to_owned)
    };
    fragment.lines().filter_map(assigned).next_back()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_fragment_is_parsed() {
        let text = "# BFSDIR=/no\nBFSDIR=/mnt/bfs # here\nexport MNTDIR='/ime mount'\nBFSDIRX=/x\n";
        assert_eq!(shell_value(text, "BFSDIR").as_deref(), Some("/mnt/bfs"));
        assert_eq!(shell_value(text, "MNTDIR").as_deref(), Some("/ime mount"));
        assert_eq!(shell_value(text, "NONE"), None);
    }

    #[test]
    fn ime_fuse_conf_supplies_missing_mount_points() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let directory = scratch.path();
        let path = directory.join("ime.conf");
        std::fs::write(&path, "ime_bfs { mount_point: /from/conf; }\n").expect("a file");
        std::fs::write(directory.join("ime-fuse.conf"), "BFSDIR=/b\nMNTDIR='/m'\n")
            .expect("a file");
        let (values, _) = read(path.to_str()).expect("good");
        assert_eq!(values["mount_point"], "/from/conf");
        assert_eq!(values["fuse_mount_point"], "/m");
    }
}
