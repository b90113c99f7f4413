//! Reads `ime-fuse.conf`, a shell fragment beside the client's configuration file. It is parsed and
//! never run.

use std::io::ErrorKind;
use std::path::PathBuf;

use bb_client::config::Overrides;

use crate::options::{Options, split};

const NAME: &str = "ime-fuse.conf";
const DEFAULT_DIRECTORIES: [&str; 2] = ["/etc/ddn/ime", "/etc/burstbay"];
const FLAGS: [&str; 4] = ["--pgeom", "--network_device", "--network_stack", "-o"];

/// Applies the file beside `config_file` or `IM_CLIENT_CFG_FILE`, or else the default one.
pub fn apply(config_file: Option<PathBuf>, options: &mut Options) -> Result<(), String> {
    let variable = || std::env::var_os("IM_CLIENT_CFG_FILE").filter(|path| !path.is_empty());
    let paths = match config_file.or_else(|| variable().map(PathBuf::from)) {
        Some(path) => vec![path.with_file_name(NAME)],
        None => DEFAULT_DIRECTORIES.map(|directory| PathBuf::from(directory).join(NAME)).to_vec(),
    };
    for path in paths {
        let applied = match std::fs::read(&path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                continue;
            }
            Err(error) => Err(error.to_string()),
            Ok(bytes) => apply_text(&decode(&bytes), options),
        };
        return applied.map_err(|message| format!("{}: {message}", path.display()));
    }
    Ok(())
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and converts the line ends.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&rest.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn apply_text(text: &str, options: &mut Options) -> Result<(), String> {
    let words = shlex::split(text).ok_or("a quotation mark is not closed")?;
    for (name, value) in words.iter().filter_map(|word| word.split_once('=')) {
        let value = value.trim_end_matches(';');
        match name {
            _ if value.is_empty() => {}
            "MNTDIR" => options.mount_point = Some(value.into()),
            _ if name.starts_with("IM_") || name.starts_with("BB_") => {
                // Others may be meant for IME's own programs.
                if Overrides::new().set(name, None).is_ok() {
                    options.settings.set(name, Some(value))?;
                }
            }
            _ => apply_flags(value, options)?,
        }
    }
    Ok(())
}

/// Applies the flags in the value of any variable, because sites name those variables freely.
fn apply_flags(value: &str, options: &mut Options) -> Result<(), String> {
    let mut words = shlex::split(value).unwrap_or_default().into_iter();
    while let Some(word) = words.next() {
        let (flag, inline) = word.split_once('=').map_or((&*word, None), |(a, b)| (a, Some(b)));
        if !FLAGS.contains(&flag) {
            continue;
        }
        let value = inline.map(str::to_owned).or_else(|| words.next());
        let value = value.ok_or_else(|| format!("{flag} needs a value"))?;
        match flag {
            "-o" => split(&value).iter().try_for_each(|item| options.apply(item, true))?,
            _ => options.apply_flag(flag, &value)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_flags_and_variables_are_read() {
        let text = "\u{feff}# it's a comment\r\nexport MNTDIR='/ime mount' # here\r\nOTHER=1\r\n\
                    FUSE_OPTS=\"-o allow_other,max_read=1 --pgeom 4+1 \\\r\n --network_device=ib0-verbs\"\r\n\
                    IM_CLIENT_ENTRY_TIMEOUT=1.5;\r\nIM_UNKNOWN=1\r\n";
        let mut options = Options::new();
        apply_text(&decode(text.as_bytes()), &mut options).unwrap();
        assert_eq!((options.mount_point, options.allow_other), (Some("/ime mount".into()), true));
        let shown = bb_client::config::Config::load(&options.settings).show();
        for expected in ["pgeom = 4+1", "net_if = ib0-verbs", "entry_timeout = 1.5"] {
            assert!(shown.contains(expected), "{expected} in {shown}");
        }
    }

    #[test]
    fn mistakes_are_errors() {
        for (text, named) in
            [("A='x", "quotation"), ("A=--pgeom=x", "--pgeom"), ("A=--pgeom", "value")]
        {
            let message = apply_text(text, &mut Options::new()).unwrap_err();
            assert!(message.contains(named), "{message}");
        }
    }
}
