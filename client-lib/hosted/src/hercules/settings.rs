//! The settings of `libimss_posix.so`: the `IMSS_*` variables, and the file `hercules.conf`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bb_proto::bb_conf::split_comment;

use crate::host_file::read_text;

pub const FILE_VARIABLE: &str = "IMSS_CONF";
const DEFAULT_FILES: [&str; 2] = ["/etc/hercules.conf", "hercules.conf"];
/// The keys that have an effect, each with the variable that overrides it.
const KEYS: [(&str, &str); 6] = [
    ("MOUNT_POINT", "IMSS_MOUNT_POINT"),
    ("METADATA_HOSTFILE", "IMSS_META_HOSTFILE"),
    ("METADATA_PORT", "IMSS_META_PORT"),
    ("DATA_HOSTFILE", "IMSS_HOSTFILE"),
    ("NUM_DATA_SERVERS", "IMSS_N_SERVERS"),
    ("STORAGE_SIZE", "IMSS_STORAGE_SIZE"),
];

/// By variable: the number of a line, and its value.
type Lines = BTreeMap<&'static str, (usize, String)>;

#[derive(Default)]
pub struct Settings {
    /// The absolute path of the file.
    pub file: Option<PathBuf>,
    lines: Lines,
}

pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

fn parse(text: &str) -> Result<Lines, String> {
    let mut lines = Lines::new();
    for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
        let line = split_comment(line).0.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (key, value) =
            line.split_once('=').ok_or_else(|| format!("line {number}: expected KEY = VALUE"))?;
        let value = value.trim().trim_matches(['"', '\'']);
        let key = key.trim_start_matches("export ").trim().to_ascii_uppercase();
        let known = KEYS.iter().find(|(known, variable)| key == *known || key == *variable);
        let Some((_, variable)) = known.filter(|_| !value.is_empty()) else { continue };
        if value.contains('$') || value.starts_with('~') {
            return Err(format!("line {number}: ~ and variables are not expanded; set {variable}"));
        }
        if value.contains([';', '"', '\u{201c}', '\u{201d}']) || value.contains(" //") {
            return Err(format!("line {number}: use plain quotes, and # for a comment"));
        }
        lines.insert(*variable, (number, value.to_owned()));
    }
    Ok(lines)
}

impl Settings {
    pub fn load() -> Result<Self, String> {
        let default = || DEFAULT_FILES.into_iter().map(PathBuf::from).find(|path| path.exists());
        let Some(path) = variable(FILE_VARIABLE).map(PathBuf::from).or_else(default) else {
            return Ok(Self::default());
        };
        let lines = read_text(&path).and_then(|text| parse(&text));
        let lines = lines.map_err(|why| format!("{}: {why}", path.display()))?;
        Ok(Self { file: Some(std::path::absolute(&path).unwrap_or(path)), lines })
    }

    pub fn text(&self, name: &str) -> Option<String> {
        variable(name).or_else(|| self.lines.get(name).map(|(_, value)| value.clone()))
    }

    /// An error names the variable or the line.
    pub fn parsed<T>(
        &self,
        name: &str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let line = self.lines.get(name).filter(|_| variable(name).is_none());
        self.text(name).as_deref().map(parse).transpose().map_err(|why| {
            match self.file.as_ref().zip(line) {
                Some((file, (number, _))) => format!("{}: line {number}: {why}", file.display()),
                None => format!("{name}: {why}"),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_has_keys_and_comments_and_an_error_has_its_line() {
        let lines = parse("# site\r\nURI = imss://\r\nSTORAGE_SIZE = 0 # no limit\r\n").unwrap();
        assert_eq!(lines, Lines::from([("IMSS_STORAGE_SIZE", (3, "0".to_owned()))]));
        let lines = parse("export IMSS_MOUNT_POINT=/mnt/a#1").unwrap();
        assert_eq!(lines["IMSS_MOUNT_POINT"].1, "/mnt/a#1");
        for wrong in
            ["\nMOUNT_POINT /mnt", "\nMOUNT_POINT = /mnt ; note", "\nMOUNT_POINT = /mnt/$USER"]
        {
            assert!(parse(wrong).unwrap_err().starts_with("line 2"), "{wrong}");
        }
    }

    bb_fuzz::parser!(fuzz_hercules_conf, ["METADATA_PORT = 7500 # comment\n"], |text: text| {
        parse(text).is_ok()
    });
}
