//! An error with a message for users, and the details that programs need.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fmt, io};

use bb_runtime::errno_name;
use serde_json::{Value, json};

use crate::text;

/// A message for the user, with its errno and the path that it concerns, if there are any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: String,
    errno: Option<i32>,
    path: Option<Vec<u8>>,
}

impl Error {
    /// An error with its own message.
    pub fn new(errno: i32, message: impl Into<String>) -> Self {
        Self { message: message.into(), errno: Some(errno), path: None }
    }

    /// An error with the strerror(3) text of `errno`.
    pub fn from_errno(errno: i32) -> Self {
        Self::new(errno, text::errno_text(errno))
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
    pub fn to_json(&self) -> Value {
        json!({
            "message": self.message,
            "errno": self.errno.and_then(errno_name),
            "path": self.path.as_deref().map(text::json_path),
        })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self { message, errno: None, path: None }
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
        Self { message: text::local_error(&error), errno: error.raw_os_error(), path: None }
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
    use super::*;

    #[test]
    fn json_has_the_errno_name_and_the_unescaped_path() {
        let error = Error::from_errno(libc::ENOENT).cannot("stat", b"/a\n");
        let message = "cannot stat '/a\\n': No such file or directory";
        assert_eq!(error.to_json(), json!({"message": message, "errno": "ENOENT", "path": "/a\n"}));
        let plain = Error::from("text").to_json();
        assert_eq!(plain, json!({"message": "text", "errno": null, "path": null}));
    }
}
