//! Asks the user to confirm a change that cannot be undone.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::error::CommandError;

/// Fails without a terminal, so that a question does not consume the input of a script.
pub fn require_terminal() -> Result<(), CommandError> {
    let text = "standard input is not a terminal; confirm with --yes";
    if io::stdin().is_terminal() { Ok(()) } else { Err(CommandError::new(libc::ECANCELED, text)) }
}

/// Asks on standard error, and blocks until standard input has a line. Fails unless it says yes.
pub fn ask(question: &str) -> Result<(), CommandError> {
    ask_on(io::stdin().lock(), io::stderr(), question)
}

fn ask_on(
    mut input: impl BufRead,
    mut out: impl Write,
    question: &str,
) -> Result<(), CommandError> {
    write!(out, "{question} [y/N] ")?;
    let mut answer = String::new();
    input.read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(libc::ECANCELED, "not confirmed; nothing was changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_on_the_first_line_confirms() {
        let errno = |answer: &str| {
            let mut shown = Vec::new();
            let result = ask_on(answer.as_bytes(), &mut shown, "Eject?");
            assert_eq!(shown, b"Eject? [y/N] ");
            result.map_err(|error| error.errno())
        };
        for answer in ["y\n", " YES \r\n", "Y"] {
            assert_eq!(errno(answer), Ok(()), "{answer:?}");
        }
        for answer in ["", "\ny\n", "n\n", "yes?\n"] {
            assert_eq!(errno(answer), Err(Some(libc::ECANCELED)), "{answer:?}");
        }
    }
}
