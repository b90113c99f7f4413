//! The error of every operation.

use std::fmt;

/// A failure that retries did not overcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The closest errno. `ESTALE` means that the object has changed.
    pub errno: i32,
    /// Names the object and the cause. It never contains a secret or a signed URL.
    pub message: String,
}

impl Error {
    pub(crate) fn new(errno: i32, message: impl Into<String>) -> Self {
        Self { errno, message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(libc::EINVAL, message)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// Escapes control characters, so that foreign text cannot forge a log line or drive a terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}
