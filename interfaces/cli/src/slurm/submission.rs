//! The checks at submission. They use no network, because slurmctld holds its locks meanwhile.

use std::io::Read;
use std::path::Path;

use super::directives::{self, Directive};
use super::request::Request;
use super::{Result, operations, print};

/// The SPANK plugin appends a line `NAME VALUE` for each option.
pub const OPTIONS_VARIABLE: &str = "BB_ADM_OPTIONS";
/// Slurm's own default limit is 4 MiB.
const SCRIPT_BYTES_MAX: u64 = 64 << 20;

/// The symbols have no values yet.
fn read(script: &[u8]) -> Result<Vec<Directive>> {
    let symbol = |letter| Ok([&b"/%"[usize::from(letter != b'd')..], &[letter]].concat());
    Ok(directives::read(script, &symbol)?)
}

/// `bbctl slurm check`
pub fn check(directory: Option<&Path>) -> Result<()> {
    let mut script = Vec::new();
    std::io::stdin().take(SCRIPT_BYTES_MAX).read_to_end(&mut script)?;
    let mut request = Request::new(&read(&script)?)?;
    if let Some(directory) = directory {
        request.anchor(0, directory);
        operations::attach(&mut request, 0, directory)?;
    }
    print(&format!("{request:#?}\n"))
}

/// Converts the options. As with sbatch's own options, the last value counts, but inputs and outputs
/// add up.
fn as_directives(options: &str) -> Vec<String> {
    let mut lines: Vec<(&str, String)> = Vec::new();
    for (name, value) in options.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))) {
        let is_list = matches!(name, "ADM_input" | "ADM_output" | "ADM_inout");
        let quote = match name.ends_with("_ops") {
            true if value.contains('\'') => "\"",
            true => "'",
            false => "",
        };
        let line = format!("#BB_LUA {name} {quote}{value}{quote}\n");
        lines.retain(|(other, text)| *other != name || is_list && *text != line);
        lines.push((name, line));
    }
    lines.into_iter().map(|(_, line)| line).collect()
}

/// `bbctl slurm options`. The script can have further directives, so the controller checks the
/// combination. Only this host sees the user's files and, before Slurm 23.02, the number of nodes.
pub fn options(nodes: usize, directory: &Path) -> Result<()> {
    let options = std::env::var(OPTIONS_VARIABLE).map_err(|_| "an ADM_ option must be UTF-8")?;
    let script = as_directives(&options).concat();
    let request = Request::collect(&read(script.as_bytes())?)?;
    request.check_nodes(nodes)?;
    let mut files = [&request.in_situ_file, &request.in_transit_file].into_iter().flatten();
    if !files.any(|path| path.contains('%')) {
        operations::read(&request, directory)?;
    }
    print(&script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_value_counts_but_inputs_add_up() {
        let options = "ADM_adhoc_nodes 1\nADM_input a b\nADM_input c d\nADM_adhoc_nodes 2\n\
                       ADM_input c d\nADM_in_situ_ops it's here\n";
        let lines = as_directives(options).concat().replace("#BB_LUA ADM_", "");
        assert_eq!(lines, "input a b\nadhoc_nodes 2\ninput c d\nin_situ_ops \"it's here\"\n");
    }
}
