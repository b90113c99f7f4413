//! An error of a command, with the details that `--json` reports.

use std::{fmt, io};

use bb_runtime::errno_name;
use serde_json::{Value, json};

use crate::output;

/// A message for the user, with its errno and the path that it concerns, if there are any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError {
    message: String,
    errno: Option<i32>,
    path: Option<Vec<u8>>,
}

impl CommandError {
    /// An error with its own message.
    pub fn new(errno: i32, message: impl Into<String>) -> Self {
        Self { message: message.into(), errno: Some(errno), path: None }
    }

    /// An error with the strerror(3) text of `errno`.
    pub fn from_errno(errno: i32) -> Self {
        Self::new(errno, output::errno_text(errno))
    }

    /// Sets the path.
    #[must_use]
    pub fn at(self, path: &[u8]) -> Self {
        Self { path: Some(path.to_vec()), ..self }
    }

    /// Prefixes the message with `context` and a colon.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Sets the path, and rewrites the message in the form "cannot stat 'x': ...".
    #[must_use]
    pub fn cannot(self, doing: &str, path: &[u8]) -> Self {
        self.context(format_args!("cannot {doing} '{}'", output::path(path))).at(path)
    }

    /// The errno, if there is one.
    pub const fn errno(&self) -> Option<i32> {
        self.errno
    }

    /// The path, if there is one.
    pub fn path(&self) -> Option<&[u8]> {
        self.path.as_deref()
    }

    /// The value of the JSON key `error`.
    pub fn to_json(&self) -> Value {
        json!({
            "message": self.message,
            "errno": self.errno.and_then(errno_name),
            "path": self.path.as_deref().map(output::json_path),
        })
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl From<String> for CommandError {
    fn from(message: String) -> Self {
        Self { message, errno: None, path: None }
    }
}

impl From<&str> for CommandError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<&bb_client::Error> for CommandError {
    fn from(error: &bb_client::Error) -> Self {
        Self::new(error.errno(), output::client_error(error))
    }
}

impl From<bb_client::Error> for CommandError {
    fn from(error: bb_client::Error) -> Self {
        Self::from(&error)
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self { message: output::local_error(&error), errno: error.raw_os_error(), path: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_the_errno_name_and_the_unescaped_path() {
        let error = CommandError::from_errno(libc::ENOENT).cannot("stat", b"/a\n");
        let message = "cannot stat '/a\\n': No such file or directory";
        assert_eq!(error.to_json(), json!({"message": message, "errno": "ENOENT", "path": "/a\n"}));
        let plain = CommandError::from("text").to_json();
        assert_eq!(plain, json!({"message": "text", "errno": null, "path": null}));
    }
}
