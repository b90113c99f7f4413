//! An error with a message for users, and the details that programs need.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fmt, io};

use bb_hosted::json::error::{ErrorKind, ErrorReport};
use bb_runtime::errno_name;

use crate::text;

/// A message for the user, with its errno and the path that it concerns, if there are any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    errno: Option<i32>,
    path: Option<Vec<u8>>,
}

impl Error {
    /// An error with its own message.
    pub fn new(errno: i32, message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Failure, message: message.into(), errno: Some(errno), path: None }
    }

    /// An error with the strerror(3) text of `errno`.
    pub fn from_errno(errno: i32) -> Self {
        Self::new(errno, text::errno_text(errno))
    }

    /// An error for a cluster that the command could not connect to.
    pub fn connection(errno: i32, message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Connection, ..Self::new(errno, message) }
    }

    /// Marks an error after which the command exits with the status of a usage error.
    #[must_use]
    pub fn into_usage(self) -> Self {
        Self { kind: ErrorKind::Usage, ..self }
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
        self.context(format_args!("cannot {doing} '{}'", text::path(path))).at(path)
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
    pub fn to_report(&self) -> ErrorReport {
        ErrorReport {
            kind: Some(self.kind),
            message: self.message.clone(),
            errno: self.errno.and_then(errno_name).map(str::to_owned),
            path: self.path.as_deref().map(text::json_path),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self { kind: ErrorKind::Failure, message, errno: None, path: None }
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<&bb_client::Error> for Error {
    fn from(error: &bb_client::Error) -> Self {
        Self::new(error.errno(), text::client_error(error))
    }
}

impl From<bb_client::Error> for Error {
    fn from(error: bb_client::Error) -> Self {
        Self::from(&error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self { errno: error.raw_os_error(), ..text::local_error(&error).into() }
    }
}

/// The result of most calls.
pub type Result<T> = std::result::Result<T, Error>;

/// An error with `EINVAL`.
pub fn invalid(message: impl Into<String>) -> Error {
    Error::new(libc::EINVAL, message)
}

/// Turns an I/O error into a message such as "cannot read 'x': ...".
pub fn cannot(doing: &str, path: &Path) -> impl Fn(std::io::Error) -> Error {
    move |error| Error::from(error).cannot(doing, path.as_os_str().as_bytes())
}

/// Prefers the server's reason to the text of the errno.
pub fn explain(error: bb_client::Error) -> Error {
    match error {
        bb_client::Error::Errno { errno, detail } if !detail.is_empty() => {
            Error::new(errno, text::line(&detail))
        }
        error => error.into(),
    }
}

/// The server's own reason for a refusal.
pub fn explain_refusal(error: &bb_client::Error) -> Error {
    let text = match error {
        bb_client::Error::Refused(failure) if !failure.detail.is_empty() => failure.detail.clone(),
        other => text::client_error(other),
    };
    Error::new(error.errno(), text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_has_the_errno_name_and_the_unescaped_path() {
        let error = Error::from_errno(libc::ENOENT).cannot("stat", b"/a\n");
        let message = "cannot stat '/a\\n': No such file or directory";
        assert_eq!(
            json!(error.to_report()),
            json!({"kind": "failure", "message": message, "errno": "ENOENT", "path": "/a\n"})
        );
        assert_eq!(
            json!(Error::from("text").to_report()),
            json!({"kind": "failure", "message": "text", "errno": null, "path": null})
        );
    }

    #[test]
    fn kind_survives_added_context() {
        let error = Error::connection(libc::ETIMEDOUT, "text").cannot("read", b"/a");
        assert_eq!(json!(error.to_report())["kind"], "connection");
        let error = invalid("text").into_usage().context("option");
        assert_eq!(json!(error.to_report())["kind"], "usage");
    }
}
