//! Finds, reads and decodes the configuration file.

use std::collections::BTreeMap;
use std::ffi::CString;

use bb_proto::bb_conf::{FILE_BYTES_MAX, decode_lossy};

use super::fuse_conf::{self, FuseConf};
use super::{ConfigError, Origin, abridged, key_files, keys, syntax};
use crate::connection::process;

/// The default configuration files, in search order.
pub const DEFAULT_PATHS: [&str; 2] = ["/etc/ddn/ime/ime.conf", "/etc/burstbay/bb.conf"];

/// The default of `server_key_file`, if it exists beside the configuration file.
const SERVER_KEY_NAME: &str = "server.pub";

/// The settings of a configuration file.
#[derive(Debug, Default)]
pub struct Contents {
    /// The text, file and line of each setting.
    pub values: BTreeMap<&'static str, (String, Origin)>,
    pub warnings: Vec<String>,
    pub unused_lines: Vec<String>,
}

/// The settings that protect a client's traffic, each with its values from the weakest on. Values
/// that are not listed count as the strongest.
const SECURITY: [(&str, &[&str]); 6] = [
    ("auth", &["none", "auto"]),
    ("encryption", &["off", "preferred"]),
    ("key_file", &[]),
    ("server_key_file", &[]),
    ("munge_socket", &[]),
    ("server_uid", &[]),
];

/// Reads the file `named`, or if that is empty, the first of `defaults` that exists. The last of
/// `defaults` is the site's bb.conf.
pub fn read(named: &str, defaults: &[&str]) -> Result<Contents, ConfigError> {
    let candidates = if named.is_empty() { defaults } else { &[named] };
    for path in candidates {
        let Some(text) = text(path)? else { continue };
        let mut found = contents(path, &text)?;
        if let Some(site) = defaults.last().filter(|site| *site != path)
            && path.ends_with("/ime.conf")
        {
            keep_security(&mut found, site)?;
        }
        return Ok(found);
    }
    if named.is_empty() {
        return Ok(Contents::default());
    }
    Err(ConfigError::invalid(format!("{named}: configuration file not found")))
}

/// An ime.conf replaces the site's bb.conf, and must not weaken it. Of each setting that concerns
/// security, the stricter value applies, and otherwise that of bb.conf.
fn keep_security(ime: &mut Contents, site_path: &str) -> Result<(), ConfigError> {
    let Some(text) = text(site_path)? else { return Ok(()) };
    let mut site = contents(site_path, &text)?;
    // If bb.conf is silent, it asks for the secure defaults.
    let is_open = site.values.get("auth").is_some_and(|(text, _)| is_one_of(text, &["none"]));
    ime.values.retain(|name, (text, _)| match *name {
        "auth" => !is_one_of(text, &["none"]),
        "encryption" => is_open || !is_one_of(text, &["off", "preferred"]),
        "server_uid" => false,
        _ => true,
    });
    for (name, weak_values) in SECURITY {
        let strength = |value: &str| {
            let is_value = |weak: &&str| is_one_of(value, &[weak]);
            weak_values.iter().position(is_value).unwrap_or(weak_values.len())
        };
        let Some(of_site) = site.values.remove(name).filter(|(text, _)| !text.is_empty()) else {
            continue;
        };
        if ime.values.get(name).is_none_or(|(text, _)| strength(text) <= strength(&of_site.0)) {
            ime.values.insert(name, of_site);
        }
    }
    Ok(())
}

fn is_one_of(text: &str, values: &[&str]) -> bool {
    values.iter().any(|value| value.eq_ignore_ascii_case(text.trim()))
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
    let text = decode_lossy(&bytes).map_err(|why| invalid(&why))?;
    Ok(Some(text.replace(['\u{feff}', '\u{200b}'], "")))
}

/// Parses the text of the file `path`.
pub fn contents(path: &str, text_of_file: &str) -> Result<Contents, ConfigError> {
    let assigned = syntax::parse(text_of_file).and_then(|document| keys::assign(&document));
    let assigned = assigned.map_err(|error| ConfigError::invalid(format!("{path}: {error}")))?;
    let origin = |path: &str, line| Origin::File { path: path.to_owned(), line };
    let values = assigned.values.into_iter();
    let mut values: BTreeMap<_, _> =
        values.map(|(name, (text, line))| (name, (text, origin(path, line)))).collect();
    // Without a method, a server uses its key unless it runs as root. Only its user can read that.
    if let Some((key, line)) = assigned.implied_key
        && process::credentials(0).uid != 0
        && let Ok(key) = super::absolute(&key, &origin(path, line))
        && key_files::read_cluster_key(&key).is_ok()
    {
        values.entry("key_file").or_insert((key, origin(path, line)));
    }
    // This needs no line in the file, which programs of release 0.5 would reject.
    let server_key = format!("{}/{SERVER_KEY_NAME}", super::directory_of(path));
    if !values.contains_key("server_key_file") && text(&server_key)?.is_some() {
        values.insert("server_key_file", (server_key.clone(), origin(&server_key, 1)));
    }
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

    #[test]
    fn ime_conf_does_not_weaken_bb_conf() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let directory = scratch.path().to_str().expect("UTF-8");
        let ime = format!("{directory}/ime.conf");
        let site = format!("{directory}/bb.conf");
        let effective = |of_ime: &str, of_site: &str, name| {
            std::fs::write(&ime, format!("client {{ {of_ime} }}")).expect("a file");
            std::fs::write(&site, format!("[client]\n{of_site}")).expect("a file");
            let [found, named] = ["", &ime].map(|named| {
                read(named, &[&ime, &site])
                    .map(|mut file| file.values.remove(name).map(|entry| entry.0))
            });
            assert_eq!(found, named);
            found.map(Option::unwrap_or_default)
        };
        for (of_ime, of_site, name, expected) in [
            ("", "auth = 'munge'", "auth", "munge"),
            ("auth: None;", "auth = 'auto'", "auth", "auto"),
            ("auth: munge;", "auth = 'none'", "auth", "munge"),
            ("encryption: off;", "encryption = 'required'", "encryption", "required"),
            ("encryption: required;", "encryption = 'preferred'", "encryption", "required"),
            ("server_key_file: /a;", "server_key_file = '/b'", "server_key_file", "/b"),
            ("", "servers = 'a'", "servers", ""),
            ("auth: none;", "", "auth", ""),
            ("auth: none;", "[auth]\nmethod = 'munge'", "auth", ""),
            ("encryption: off;", "auth = 'auto'", "encryption", ""),
            ("encryption: off;", "auth = 'none'", "encryption", "off"),
            ("server_uid: 5;", "", "server_uid", ""),
        ] {
            assert_eq!(effective(of_ime, of_site, name).as_deref(), Ok(expected), "{of_site}");
        }
        let server_key = format!("{directory}/server.pub");
        std::fs::write(&server_key, "").expect("a file");
        assert_eq!(effective("", "", "server_key_file"), Ok(server_key));
        assert_eq!(effective("", "[auth]\nmethod = 'none'", "auth").as_deref(), Ok("none"));
        for invalid in ["auht = 'munge'", "[auth]\nmethod = 'nnone'", "[auth]\nmethd = 'none'"] {
            assert!(effective("", invalid, "auth").is_err(), "{invalid}");
        }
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
