//! Finds, reads and decodes the configuration file.

use std::collections::BTreeMap;
use std::ffi::CString;

use bb_proto::bb_conf::{FILE_BYTES_MAX, decode_lossy};

use super::fuse_conf::{self, FuseConf};
use super::{ConfigError, Origin, abridged, keys, syntax};
use crate::connection::process;

/// The default configuration files, in search order.
pub const DEFAULT_PATHS: [&str; 2] = ["/etc/ddn/ime/ime.conf", "/etc/burstbay/bb.conf"];

/// The settings of a configuration file.
#[derive(Debug, Default)]
pub struct Contents {
    /// The text, file and line of each setting.
    pub values: BTreeMap<&'static str, (String, Origin)>,
    pub warnings: Vec<String>,
    pub unused_lines: Vec<String>,
}

/// Reads the file `named`, or if that is empty, the first of `defaults` that exists.
pub fn read(named: &str, defaults: &[&str]) -> Result<Contents, ConfigError> {
    if !named.is_empty() {
        let missing = || ConfigError::invalid(format!("{named}: configuration file not found"));
        return guarded(named, &text(named)?.ok_or_else(missing)?);
    }
    for path in defaults {
        if let Some(text) = text(path)? {
            return guarded(path, &text);
        }
    }
    Ok(Contents::default())
}

/// Like [`contents`]. The tools can ignore a file that has a mistake, and would then send clear
/// text. If the file seems to require encryption, its mistake therefore counts as one in that setting.
fn guarded(path: &str, text: &str) -> Result<Contents, ConfigError> {
    contents(path, text).map_err(|error| {
        let requires = |line: &str| line.contains("encrypt") && line.contains("requi");
        let text = text.to_ascii_lowercase();
        let is_required = text.lines().filter_map(|line| line.split('#').next()).any(requires);
        ConfigError { setting: is_required.then_some("encryption").or(error.setting), ..error }
    })
}

/// The text of a file, or `None` if the file does not exist.
pub fn text(path: &str) -> Result<Option<String>, ConfigError> {
    let invalid = |reason: &str| ConfigError::invalid(format!("{path}: {reason}"));
    let name = CString::new(path).map_err(|_| invalid("path contains a NUL byte"))?;
    let limit = usize::try_from(FILE_BYTES_MAX + 1).unwrap_or(usize::MAX);
    let bytes = match process::read_file(&name, limit) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(None);
        }
        Err(error) => return Err(ConfigError::system(path, &error)),
    };
    // Invalid bytes are harmless in a comment, and are rejected in the value of a setting. Text
    // from a web page can have spaces of zero width.
    Ok(Some(decode_lossy(&bytes).map_err(invalid)?.replace(['\u{feff}', '\u{200b}'], "")))
}

/// Parses the text of the file `path`.
pub fn contents(path: &str, text_of_file: &str) -> Result<Contents, ConfigError> {
    let assigned = syntax::parse(text_of_file).and_then(|document| keys::assign(&document));
    let assigned = assigned.map_err(|error| ConfigError::invalid(format!("{path}: {error}")))?;
    let origin = |path: &str, line| Origin::File { path: path.to_owned(), line };
    let values = assigned.values.into_iter();
    let mut values: BTreeMap<_, _> =
        values.map(|(name, (text, line))| (name, (text, origin(path, line)))).collect();
    let warnings = assigned.warnings.iter().map(|warning| format!("{path}: {warning}")).collect();
    let mut warnings = abridged(path, warnings);
    // ime-fuse.conf, a shell fragment in the same directory, may supply the mount points.
    let beside = format!("{}/{}", super::directory_of(path), fuse_conf::NAME);
    let FuseConf { variables, problems } = FuseConf::read(&beside)?.unwrap_or_default();
    for variable in variables {
        let name = match variable.name.as_str() {
            "BFSDIR" => "mount_point",
            "MNTDIR" => "fuse_mount_point",
            _ => continue,
        };
        values.entry(name).or_insert((variable.value, origin(&beside, variable.line)));
    }
    // The mount reports the other problems once, instead of every process of a job.
    let problems = problems.into_iter().filter(|problem| problem.concerns_mount_points);
    warnings.extend(abridged(&beside, problems.map(|problem| problem.message).collect()));
    let unused = |(line, key)| format!("{path}: line {line}: '{key}' has no effect");
    Ok(Contents {
        values,
        warnings,
        unused_lines: assigned.unused.into_iter().map(unused).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    bb_fuzz::parser!(
        fuzz_client_files,
        [
            "client { servers: a:1; }\nime_bfs { mount_point: \"/b\"; }",
            "[client]\nservers = [\"n[1-3]\"]\n"
        ],
        |text: text| contents("ime.conf", text).is_ok()
    );
}
