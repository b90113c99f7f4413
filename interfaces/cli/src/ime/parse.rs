//! Parses a command line so that a wrong option does not hide the other arguments. Each option is
//! first checked alone, and left out if clap rejects it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command, Parser};

use crate::output;
use crate::report::usage_message;

/// Parses the words after the program's name. Returns the arguments, unless they are unusable even
/// without the wrong options, and a message for each mistake. Exits after a request for help or
/// for the version.
pub fn leniently<C: Parser>(words: &[OsString]) -> (Option<C>, Vec<String>) {
    let command = C::command();
    let name = OsStr::new(command.get_name());
    let (mut accepted, mut mistakes, mut rest) = (vec![name], Vec::new(), words);
    while let Some(word) = rest.first() {
        if word == "-hh" {
            // Standard output may be closed.
            let _ = command.clone().print_long_help();
            std::process::exit(0);
        }
        let is_option = word != "--" && word.len() > 1 && word.as_bytes().starts_with(b"-");
        let count = match is_option {
            true => 1 + usize::from(takes_next_word(&command, &word.to_string_lossy())),
            false if word == "--" => rest.len(),
            false => 1,
        };
        let (group, later) = rest.split_at(count.min(rest.len()));
        rest = later;
        let group = group.iter().map(OsString::as_os_str);
        let alone = [name, OsStr::new("PATH")].into_iter().chain(group.clone());
        match is_option.then(|| command.clone().try_get_matches_from(alone)) {
            Some(Err(error)) => mistakes.push(describe(&error, word)),
            _ => accepted.extend(group),
        }
    }
    let parsed = C::try_parse_from(accepted);
    (parsed.map_err(|error| mistakes.push(describe(&error, name))).ok(), mistakes)
}

/// Whether the value of an option, or of the last of several short ones, is the following word.
fn takes_next_word(command: &Command, word: &str) -> bool {
    let mut valued = command.get_arguments().filter(|option| option.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        return valued.any(|option| option.get_long() == Some(long));
    }
    let letters: Vec<char> = valued.filter_map(Arg::get_short).collect();
    word.find(&letters[..]).is_some_and(|at| at + 1 == word.len())
}

/// The message for an error in `word`. Exits if the error is a request for help or the version.
fn describe(error: &clap::Error, word: &OsStr) -> String {
    if !error.use_stderr() {
        error.exit();
    }
    let message = match (error.kind(), error.get(ContextKind::SuggestedArg)) {
        (ErrorKind::UnknownArgument, None) => format!("unknown option '{}'", word.display()),
        (ErrorKind::UnknownArgument, Some(similar)) => {
            format!("unknown option '{}' (did you mean '{similar}'?)", word.display())
        }
        _ => usage_message(error),
    };
    output::line(&message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ime::arguments::Sync;

    fn parse(line: &str) -> (Option<Sync>, Vec<String>) {
        leniently(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn wrong_options_are_left_out_with_their_values() {
        let (sync, mistakes) = parse("a -L 9 --blok -rx -bc conf -L2 b -l");
        let sync = sync.expect("usable");
        assert_eq!(sync.common.paths, ["a", "b"]);
        assert_eq!((sync.common.config, sync.common.log_level), (Some("conf".into()), Some(2)));
        assert!(sync.transfer.block && !sync.transfer.recursive);
        assert_eq!(mistakes.len(), 4, "{mistakes:?}");
        assert_eq!(mistakes[1], "unknown option '--blok' (did you mean '--block'?)");
    }

    #[test]
    fn words_after_two_dashes_are_paths() {
        let (sync, mistakes) = parse("-b -b - -- -x -hh");
        assert_eq!(sync.expect("usable").common.paths, ["-", "-x", "-hh"]);
        assert!(mistakes.is_empty(), "{mistakes:?}");
    }

    #[test]
    fn mistakes_contain_no_control_characters() {
        let (sync, mistakes) = parse("--\x1b[2J -L \x07");
        assert!(sync.is_none() && mistakes.len() == 3, "{mistakes:?}");
        assert!(!mistakes.concat().contains(char::is_control), "{mistakes:?}");
    }
}
