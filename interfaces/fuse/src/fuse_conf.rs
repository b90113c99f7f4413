//! Applies the variables of `ime-fuse.conf` to the options of a mount. An unknown name causes only
//! a warning, because the file may have been written for IME's own mount.

use std::path::PathBuf;

use bb_client::config::fuse_conf::{DASHES, FuseConf, NAME, Variable};
use bb_client::config::{Overrides, abridged, excerpt};

use crate::options::{Options, split};

const DEFAULT_DIRECTORIES: [&str; 2] = ["/etc/ddn/ime", "/etc/burstbay"];
const FLAGS: [&str; 4] = ["--pgeom", "--network_device", "--network_stack", "-o"];

/// Applies the file beside `config_file` or `IM_CLIENT_CFG_FILE`, or else the default one.
pub fn apply(config_file: Option<PathBuf>, options: &mut Options) -> Result<(), String> {
    let variable = || std::env::var_os("IM_CLIENT_CFG_FILE").filter(|path| !path.is_empty());
    let paths = match config_file.or_else(|| variable().map(PathBuf::from)) {
        Some(path) => vec![std::path::absolute(&path).unwrap_or(path).with_file_name(NAME)],
        None => DEFAULT_DIRECTORIES.map(|directory| PathBuf::from(directory).join(NAME)).to_vec(),
    };
    for path in paths.iter().map(|path| path.to_string_lossy()) {
        if let Some(file) = FuseConf::read(&path).map_err(|error| error.message)? {
            return apply_file(&path, file, options);
        }
    }
    Ok(())
}

fn apply_file(path: &str, file: FuseConf, options: &mut Options) -> Result<(), String> {
    if let Some(error) = file.problems.iter().find(|problem| problem.is_error) {
        return Err(error.message.clone());
    }
    let mut warnings: Vec<_> = file.problems.into_iter().map(|problem| problem.message).collect();
    for variable in &file.variables {
        let located = |message: String| format!("{path}: line {}: {message}", variable.line);
        let ignored = apply_variable(path, variable, options).map_err(located)?;
        // The variable that includes this one reports the same words.
        warnings.extend(ignored.into_iter().filter(|_| !variable.is_referenced).map(located));
    }
    options.warnings = abridged(path, warnings);
    Ok(())
}

/// Returns a warning for each part that has no effect.
fn apply_variable(
    path: &str,
    variable: &Variable,
    options: &mut Options,
) -> Result<Vec<String>, String> {
    let (name, value) = (variable.name.as_str(), variable.value.trim());
    let is_setting = name.starts_with("IM_") || name.starts_with("BB_");
    match name {
        _ if value.is_empty() => {}
        // The client's configuration reads this one.
        "BFSDIR" => {}
        "MNTDIR" => options.mount_point = Some(PathBuf::from(path).with_file_name(value)),
        _ if is_setting && Overrides::new().set(name, None).is_ok() => {
            options.settings.set(name, Some(value))?;
        }
        // Sites name the variables for flags freely.
        _ if value
            .split_whitespace()
            .any(|word| word.trim_matches(['"', '\'']).starts_with(DASHES)) =>
        {
            return apply_flags(value, options);
        }
        _ => {
            let why = "it is not MNTDIR, BFSDIR or a client setting, and its value has no flag";
            return Ok(vec![format!("{} is ignored: {why}", excerpt(name))]);
        }
    }
    Ok(Vec::new())
}

/// One of [`FLAGS`], and its value if the word includes that.
fn flag_of(word: &str) -> Option<(&'static str, Option<&str>)> {
    let after_dash = word.strip_prefix(DASHES)?;
    if let Some(list) = after_dash.strip_prefix('o') {
        return Some(("-o", (!list.is_empty()).then(|| list.trim_start_matches('='))));
    }
    let long = after_dash.trim_start_matches(DASHES);
    let (name, value) = long.split_once('=').map_or((long, None), |(a, b)| (a, Some(b)));
    let name = format!("--{}", name.replace('-', "_"));
    FLAGS.into_iter().find(|flag| *flag == name).map(|flag| (flag, value))
}

fn apply_flags(value: &str, options: &mut Options) -> Result<Vec<String>, String> {
    // Text from a web page has no-break spaces.
    let value = value.replace(|c: char| c.is_whitespace() && !c.is_ascii(), " ");
    let mut words = shlex::split(&value).ok_or("a quotation mark is not closed")?.into_iter();
    let mut warnings = Vec::new();
    while let Some(word) = words.next() {
        let Some((flag, inline)) = flag_of(&word) else {
            let (word, flags) = (excerpt(&word), FLAGS.join(", "));
            warnings.push(format!("'{word}' is ignored; the flags in this file are {flags}"));
            continue;
        };
        let value = inline.map(str::to_owned).or_else(|| words.next());
        let value = value.ok_or_else(|| format!("{flag} needs a value"))?;
        if flag != "-o" {
            options.apply_flag(flag, &value)?;
            continue;
        }
        for item in split(&value) {
            if options.apply(&item, false).is_err() {
                // This fails too if the option is known and its value is invalid.
                options.apply(&item, true)?;
                warnings.push(format!("unknown mount option '{}' is ignored", excerpt(&item)));
            }
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use fuser::MountOption;

    use super::*;

    fn applied(text: &str) -> Result<Options, String> {
        let mut options = Options::new();
        apply_file("/d/f", FuseConf::parse("/d/f", text), &mut options).map(|()| options)
    }

    #[test]
    fn mount_point_flags_and_variables_are_read() {
        let text = "TOP=/ime\nexport MNTDIR=$TOP\\ mount # here\n\
                    FUSE_OPTS=\"-o allow_other \u{2013}\u{2013}pgeom 4+1 \\\n --network-device=ib0-verbs\"\n\
                    IM_CLIENT_ENTRY_TIMEOUT = 1.5;\n";
        let options = applied(text).unwrap();
        assert_eq!(options.warnings, [""; 0]);
        assert_eq!((options.mount_point, options.allow_other), (Some("/ime mount".into()), true));
        let shown = bb_client::config::Config::load(&options.settings).show();
        for expected in ["pgeom = 4+1", "net_if = ib0-verbs", "entry_timeout = 1.5"] {
            assert!(shown.contains(expected), "{expected} in {shown}");
        }
        assert_eq!(applied("MNTDIR=m").unwrap().mount_point, Some("/d/m".into()));
    }

    #[test]
    fn every_spelling_of_ro_applies() {
        for text in [
            "A=(-o ro)",
            "A=-oro",
            "A=-o ro",
            "A=-o clients=2,ro",
            "A = \"-o ro\"",
            "A='\u{2013}o\u{a0}ro'",
            "-o ro",
            "A='-o ro'\nA=\"$A --pgeom=2+1\"",
            "A='-o ro'\n;A='-o rw'",
            "A='-o ro'\nB='-o rw'\nB=",
        ] {
            let Options { kernel, warnings, .. } = applied(text).expect(text);
            assert_eq!((kernel, warnings), (vec![MountOption::RO], vec![]), "{text}");
        }
    }

    #[test]
    fn words_without_effect_are_reported_with_their_line() {
        for text in ["A=--pgoem=2+1", "A='-o r0'", "A='-o exec, ro'", "A=ro", "IM_X=1", "ro"] {
            let warning = applied(&format!("\n{text}")).expect(text).warnings.concat();
            assert!(warning.starts_with("/d/f: line 2: "), "{text}: {warning}");
        }
        assert_eq!(applied(&"x\n".repeat(50)).unwrap().warnings[20..], ["/d/f: 30 more warnings"]);
    }

    #[test]
    fn mistakes_are_errors() {
        for (text, named) in [
            ("A='x", "quotation"),
            ("A=\"-o 'ro\"", "quotation"),
            ("A=--pgeom=x", "--pgeom"),
            ("A=-opgeom=x", "pgeom"),
            ("A=--pgeom", "value"),
        ] {
            let message = applied(text).err().expect(text);
            assert!(message.starts_with("/d/f: line 1: ") && message.contains(named), "{message}");
        }
    }
}
