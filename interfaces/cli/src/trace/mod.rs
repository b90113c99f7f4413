//! `bbctl trace`, and its other names `iot`, `llfie` and `ipsctl` (decision 62).
//!
//! | module | job |
//! |---|---|
//! | `arguments` | the command lines |
//! | `launch`, `program` | running a program under the tracer and the layers |
//! | `collect` | the collector's access to programs and to the cluster |
//! | `show` | reports, exports, the receiver and extent maps |
//! | `proxies` | the instances of the layer `proxy` |

pub mod arguments;
mod collect;
mod launch;
mod program;
mod proxies;
mod show;

use std::path::Path;
use std::process::ExitCode;

use self::arguments::{Iot, Ipsctl, Launch, Llfie, Tool, Trace};
use crate::connection::ConnectionArgs;
use crate::documents::main_with_documents;
use crate::error::CommandError;
use crate::report::status_of;

type Result<T> = std::result::Result<T, CommandError>;

/// Runs the command that the program's name selects. Returns `None` if that is not one of these.
pub fn main() -> Option<ExitCode> {
    let options = |json| ConnectionArgs { json, ..ConnectionArgs::default() };
    Some(match Path::new(&std::env::args_os().next()?).file_name()?.to_str()? {
        "iot" => main_with_documents("iot", |it: &Iot| run(&options(it.json), &it.trace)),
        "llfie" => main_with_documents("llfie", |it: &Llfie| {
            status_of(show::extents(&it.extents, it.json))
        }),
        "ipsctl" => main_with_documents("ipsctl", |it: &Ipsctl| {
            status_of(proxies::run(it.command.as_ref(), &options(it.json)))
        }),
        _ => return None,
    })
}

/// Runs `bbctl trace`.
pub fn run(options: &ConnectionArgs, trace: &Trace) -> ExitCode {
    status_of(match &trace.tool {
        None => return launch::run(options, &trace.launch),
        Some(_) if trace.launch != Launch::default() => {
            let mistake = "these options apply to a program; put -- before one with this name";
            return ExitCode::from(crate::report::usage_error(mistake));
        }
        Some(Tool::Report(what)) => show::report(what, options.json),
        Some(Tool::Export(what)) => show::export(what, options.json),
        Some(Tool::Listen(what)) => show::listen(what, options.json),
        Some(Tool::Extents(what)) => show::extents(what, options.json),
        Some(Tool::Proxies { command }) => proxies::run(command.as_ref(), options),
        Some(Tool::Collect { launched }) => collect::run(*launched),
    })
}
