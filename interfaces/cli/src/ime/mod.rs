//! IME's commands. They are other names of `bbctl`, which looks at the name it was started under.
//!
//! | module | purpose |
//! |---|---|
//! | `arguments` | the command lines of the commands that connect by themselves |
//! | `parse` | parsing that continues after a wrong option |
//! | `connect` | their settings, log and session |
//! | `transfer` | `ime-sync`, `ime-prestage`, `ime-release` and `ime-pin` |
//! | `inspect` | `ime-frag-stat`, `ime-stat`, `ime-file-to-fid` and `ime-lsfiles` |
//! | `ctl` | `ime-ctl`, which uses a mount's connections |
//! | `stage` | `ime-stage-in` and `ime-stage-out` |
//! | `traffic` | `ime-traffic-monitor` |
//! | `walk` | finding files through symbolic links |
//! | `forms` | the output that `ime-ctl` and the other commands share |

mod arguments;
mod connect;
pub(crate) mod ctl;
mod forms;
mod inspect;
mod parse;
pub(crate) mod stage;
mod traffic;
mod transfer;
mod walk;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use self::arguments::{Cat, Remove};
use self::connect::with_session;
use crate::namespace::Rm;
use crate::{FAILED, USAGE, documents, list, namespace, report};

/// One of IME's commands.
trait Tool: clap::Parser {
    /// The name under which the program runs this command.
    const NAME: &'static str;

    /// Whether the command can destroy data of which there is no other copy.
    fn is_destructive(&self) -> bool {
        false
    }

    /// Whether a wrong option prevents the command, instead of being left out.
    fn stops_at_mistakes(&self) -> bool {
        false
    }

    /// Messages about options that do not fit the others.
    fn mistakes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Runs the command. Returns the number of failures, which have all been reported.
    fn run(&self) -> u64;

    /// Whether the run has found and reported mistakes in the command's input files.
    fn found_mistakes(&self) -> bool {
        false
    }
}

/// Runs the command that the program's name selects. Returns `None` if that is not one of IME's.
pub fn main() -> Option<ExitCode> {
    use self::arguments::{FileToFid, FragStat, Lsfiles, Pin, Prestage, Release, Stat, Sync};
    let mut words = std::env::args_os();
    let program = words.next()?;
    let start = match Path::new(&program).file_name()?.to_str()? {
        ctl::Ctl::NAME => start::<ctl::Ctl>,
        Cat::NAME => start::<Cat>,
        FileToFid::NAME => start::<FileToFid>,
        FragStat::NAME => start::<FragStat>,
        Lsfiles::NAME => start::<Lsfiles>,
        Pin::NAME => start::<Pin>,
        Prestage::NAME => start::<Prestage>,
        Release::NAME => start::<Release>,
        Remove::NAME => start::<Remove>,
        stage::StageIn::NAME => start::<stage::StageIn>,
        stage::StageOut::NAME => start::<stage::StageOut>,
        Stat::NAME => start::<Stat>,
        Sync::NAME => start::<Sync>,
        traffic::NAME => traffic::start,
        _ => return None,
    };
    Some(start(&words.collect::<Vec<_>>()))
}

fn start<T: Tool>(words: &[OsString]) -> ExitCode {
    report::set_program(T::NAME);
    let shell = |name: &OsString| name.to_str()?.parse().ok();
    match words {
        [option] if option == "--man" => return documents::man::<T>(),
        [option, name] if option == "--completions" => {
            if let Some(shell) = shell(name) {
                return documents::completions::<T>(shell, T::NAME);
            }
        }
        _ => {}
    }
    let (tool, mut mistakes) = parse::leniently::<T>(words);
    mistakes.extend(tool.iter().flat_map(T::mistakes));
    for mistake in &mistakes {
        report::error(format!("{mistake}; see {} --help", T::NAME));
    }
    let Some(tool) = tool else { return ExitCode::from(USAGE) };
    if !mistakes.is_empty() && tool.is_destructive() {
        // The mistyped option may have been the one that protects data.
        report::error("nothing was changed, because this command can destroy unsynced data");
        return ExitCode::from(USAGE);
    }
    if !mistakes.is_empty() && tool.stops_at_mistakes() {
        return ExitCode::from(USAGE);
    }
    match (tool.run(), mistakes.is_empty() && !tool.found_mistakes()) {
        (0, true) => ExitCode::SUCCESS,
        (_, true) => ExitCode::from(FAILED),
        _ => ExitCode::from(USAGE),
    }
}

impl Tool for Cat {
    const NAME: &'static str = "ime-cat";

    fn run(&self) -> u64 {
        with_session(Self::NAME, &self.common, async |session| {
            list::cat(session, &self.common.paths).await;
        })
    }
}

impl Tool for Remove {
    const NAME: &'static str = "ime-rm";

    fn is_destructive(&self) -> bool {
        true
    }

    fn run(&self) -> u64 {
        let rm = Rm { recursive: self.recursive, force: false, paths: self.common.paths.clone() };
        with_session(Self::NAME, &self.common, async |session| {
            namespace::rm(session, &rm).await;
        })
    }
}
