//! The files of `ADM_in_situ_ops` and `ADM_in_transit_ops`. docs/users/slurm-admire.md has the format.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bb_proto::bb_conf::{FILE_BYTES_MAX, has_variable};
use bb_staging::store::location::display_local;
use serde::Deserialize;

use super::request::{Request, Route, anchored};
use super::{Result, queue};
use crate::error::CommandError;
use crate::output::line;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    operation: Vec<Operation>,
}

#[derive(Deserialize, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// The origin of the inputs and outputs that it applies to. The default is all outputs.
    origin: Option<String>,
    command: Words,
    suffix: Option<String>,
    #[serde(alias = "strip-suffix")]
    strip_suffix: Option<String>,
    timeout: Option<String>,
}

#[derive(Deserialize, Debug, PartialEq, Eq)]
#[serde(untagged, expecting = "expected a command line, or a list of its words")]
enum Words {
    Line(String),
    List(Vec<String>),
}

impl Operation {
    /// The options of `bbctl transfer`. `place` is the one that takes the command.
    fn options(&self, place: &str) -> Vec<String> {
        let command = match &self.command {
            Words::Line(text) => text.clone(),
            // Only a NUL cannot be quoted, and the empty command is then refused.
            Words::List(words) => shlex::try_join(words.iter().map(|it| &**it)).unwrap_or_default(),
        };
        let values = [
            (place, Some(&command)),
            ("--suffix", self.suffix.as_ref()),
            ("--strip-suffix", self.strip_suffix.as_ref()),
            ("--operation-timeout", self.timeout.as_ref()),
        ];
        values
            .iter()
            .filter_map(|(option, value)| Some(format!("{option}={}", (*value)?)))
            .collect()
    }
}

fn parse(bytes: &[u8]) -> std::result::Result<Vec<Operation>, String> {
    let parsed: Contents = bb_transfer::tiers::parse_toml(bytes)
        .map_err(|why| format!("{why}; each operation starts with [[operation]]"))?;
    for (operation, number) in parsed.operation.iter().zip(1..) {
        let suffix = operation.suffix.as_deref().unwrap_or_default();
        if has_variable(suffix, '\\') || suffix.contains("%j") {
            return Err(format!("operation {number}: variables in a suffix are not expanded"));
        }
    }
    if parsed.operation.is_empty() {
        return Err("the file has no [[operation]]".to_owned());
    }
    Ok(parsed.operation)
}

fn check(options: &[String]) -> Result<()> {
    let route = Route { origin: "/a".into(), target: "/b".into(), operations: options.to_vec() };
    queue::transfer(&route).map(drop)
}

/// The operations of one place.
pub struct OperationFile {
    name: String,
    place: &'static str,
    operations: Vec<Operation>,
}

/// Reads and checks the files that a request names.
pub fn read(request: &Request, directory: &Path) -> Result<Vec<OperationFile>> {
    let read_one = |path: &Path, place| -> Result<Vec<Operation>> {
        let mut bytes = Vec::new();
        File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        let operations = parse(&bytes)?;
        for (operation, number) in operations.iter().zip(1..) {
            let checked = check(&operation.options(place));
            checked.map_err(|why| why.context(format_args!("operation {number}")))?;
        }
        Ok(operations)
    };
    let named = [(&request.in_situ_file, "--in-situ"), (&request.in_transit_file, "--in-transit")];
    let files = named.into_iter().filter_map(|(path, place)| {
        let path = directory.join(path.as_ref()?);
        let name = display_local(&path);
        let operations = read_one(&path, place).map_err(|why| why.context(&name));
        Some(operations.map(|operations| OperationFile { name, place, operations }))
    });
    files.collect()
}

/// Adds the operations to the routes of an anchored request.
pub fn attach(request: &mut Request, job: u32, directory: &Path) -> Result<()> {
    let (instance, inputs) = (request.instance(job), request.inputs.len());
    for OperationFile { name, place, operations } in read(request, directory)? {
        let wrong = |why: String| CommandError::from(why).context(&name);
        for operation in operations {
            let origin = operation.origin.as_ref().map(|it| anchored(it, &instance, directory));
            let applies = |index: usize, route: &Route| match &origin {
                Some(origin) => origin.trim_end_matches('/') == route.origin.trim_end_matches('/'),
                None => index >= inputs,
            };
            let routes = request.inputs.iter_mut().chain(&mut request.outputs).enumerate();
            let routes: Vec<_> = routes.filter(|(index, route)| applies(*index, route)).collect();
            if routes.is_empty() {
                return Err(wrong(match &operation.origin {
                    Some(text) => format!("no input or output has the origin '{}'", line(text)),
                    None => "the job has no output; set `origin` to that of an input".to_owned(),
                }));
            }
            for (_, route) in routes {
                add(route, operation.options(place), place).map_err(wrong)?;
            }
        }
    }
    Ok(())
}

/// A transfer has one operation in each place, and one value of each other option.
fn add(route: &mut Route, options: Vec<String>, place: &str) -> std::result::Result<(), String> {
    for option in options {
        let (key, value) = option.split_once('=').unwrap_or_default();
        let has_key = |other: &&mut String| other.split('=').next() == Some(key);
        match route.operations.iter_mut().find(has_key) {
            None => route.operations.push(option),
            Some(suffix) if key == "--suffix" => suffix.push_str(value),
            Some(other) if key != place && *other == option => {}
            Some(_) => return Err(format!("two operations give {key} to the transfer of {route}")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_in_a_suffix_is_refused() {
        let error = parse(b"[[operation]]\ncommand = gzip\nsuffix = .$SLURM_JOB_ID").unwrap_err();
        assert!(error.starts_with("operation 1: variables"), "{error}");
    }

    #[test]
    fn command_is_a_line_or_a_list_that_no_shell_expands() {
        let options = |text: &str| parse(text.as_bytes()).unwrap()[0].options("--in-situ");
        let typed = "\u{feff}[[operation]]\r\ncommand = gzip -c\r\nsuffix = .gz\r\n";
        assert_eq!(options(typed), ["--in-situ=gzip -c", "--suffix=.gz"]);
        let list = options("[[operation]]\ncommand = ['echo', '$(id) a', '{input}']");
        let words = shlex::split(list[0].strip_prefix("--in-situ=").unwrap()).unwrap();
        assert_eq!(words, ["echo", "$(id) a", "{input}"]);
    }

    #[test]
    fn mistakes_name_their_line() {
        for (text, reason) in [
            ("", "missing field `operation`"),
            ("command = 'a'", "line 1: unknown field `command`"),
            ("[[operation]]\ncommand = 'a'\nsufix = '.b'", "line 3: unknown field `sufix`"),
            ("[[operation]]\nsuffix = '.b'", "missing field `command`"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn suffixes_of_both_places_add_up_and_a_second_command_is_refused() {
        let (mut route, words) = (Route::default(), |text| shlex::split(text).unwrap());
        add(&mut route, words("--in-situ=a --suffix=.tar"), "--in-situ").unwrap();
        add(&mut route, words("--in-transit=b --suffix=.gz"), "--in-transit").unwrap();
        assert_eq!(route.operations, ["--in-situ=a", "--suffix=.tar.gz", "--in-transit=b"]);
        assert!(add(&mut route, words("--in-situ=a"), "--in-situ").is_err());
    }

    bb_fuzz::parser!(
        fuzz_operation_files,
        ["[[operation]]\ncommand = gzip -c\nsuffix = .gz\n"],
        |bytes: bytes| {
            parse(bytes).is_ok_and(|all| all.iter().all(|it| !it.options("--in-situ").is_empty()))
        }
    );
}
