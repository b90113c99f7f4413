//! Generates man pages and shell completions from the command-line definitions.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::CommandFactory;

/// Prints the program's man page, with a section for each command.
pub fn man<C: CommandFactory>() -> ExitCode {
    exit_code_of(render(&C::command(), &mut io::stdout().lock()))
}

/// Prints completions for `shell`.
pub fn completions<C: CommandFactory>(shell: clap_complete::Shell, name: &str) -> ExitCode {
    let mut out = Vec::new();
    clap_complete::generate(shell, &mut C::command(), name, &mut out);
    exit_code_of(io::stdout().lock().write_all(&out))
}

/// Runs a command under another name of `bbctl`, or prints its documents for `--man` and
/// `--completions SHELL`.
pub fn main_with_documents<C: clap::Parser>(
    name: &'static str,
    run: impl FnOnce(&C) -> ExitCode,
) -> ExitCode {
    let word = |at| std::env::args_os().nth(at).and_then(|word| word.into_string().ok());
    match (word(1).as_deref(), word(2).and_then(|shell| shell.parse().ok())) {
        (Some("--man"), _) => man::<C>(),
        (Some("--completions"), Some(shell)) => completions::<C>(shell, name),
        _ => crate::report::main(name, run),
    }
}

fn render(command: &clap::Command, out: &mut dyn Write) -> io::Result<()> {
    let section = if matches!(command.get_name(), "bbadm" | "ime-monitor") { "8" } else { "1" };
    clap_mangen::Man::new(command.clone()).section(section).render(out)?;
    sections(command, command.get_name(), out)
}

/// Writes a section for each subcommand, recursively.
fn sections(command: &clap::Command, path: &str, out: &mut dyn Write) -> io::Result<()> {
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let name = format!("{path} {}", sub.get_name());
        writeln!(out, ".SH \"{}\"", name.to_uppercase())?;
        let man = clap_mangen::Man::new(sub.clone().bin_name(&name));
        man.render_synopsis_section(out)?;
        man.render_description_section(out)?;
        man.render_options_section(out)?;
        if let Some(tables) = sub.get_after_long_help().or(sub.get_after_help()) {
            // No-fill mode keeps the columns aligned.
            writeln!(out, ".PP\n.nf\n{}\n.fi", tables.to_string().replace('-', "\\-"))?;
        }
        sections(sub, &name, out)?;
    }
    Ok(())
}

fn exit_code_of(result: io::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(crate::FAILED),
        Err(error) => {
            let error = crate::error::CommandError::from(error);
            crate::report::error(error.context("cannot write to standard output"));
            ExitCode::from(crate::FAILED)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::arguments::Bbadm;

    #[test]
    fn nested_subcommands_have_man_page_sections() {
        let mut page = Vec::new();
        render(&Bbadm::command(), &mut page).expect("written");
        let page = String::from_utf8(page).expect("UTF-8");
        for section in ["BBADM CLUSTER", "BBADM CLUSTER STATUS", "BBADM CLUSTER JOIN"] {
            assert!(page.contains(&format!(".SH \"{section}\"")), "{section}");
        }
        assert!(page.contains("Exit status:\n  0  healthy"), "{page}");
    }
}
