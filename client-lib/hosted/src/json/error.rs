//! The errors of `bbctl` and `bbadm`.

use serde::{Deserialize, Serialize};

/// A line that reports an error. A summary has the same key beside its results.
#[derive(Serialize, Deserialize)]
pub struct ErrorLine {
    pub error: ErrorReport,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct ErrorReport {
    /// `None` if an older `bbctl` has printed the error.
    pub kind: Option<ErrorKind>,
    pub message: String,
    /// The name of the errno, such as `ENOENT`.
    pub errno: Option<String>,
    pub path: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The command has rejected its arguments, and exits with status 2.
    Usage,
    /// The command could not connect to a cluster.
    Connection,
    /// Any other error. A kind of a later release also reads as this one.
    #[serde(other)]
    Failure,
}

impl ErrorReport {
    /// Whether the command has rejected its arguments. Without a kind, only the parser's prefix on
    /// the command's standard error shows that.
    pub fn is_usage(&self, stderr: &[u8]) -> bool {
        match self.kind {
            Some(kind) => kind == ErrorKind::Usage,
            None => self.errno.is_none() && stderr.starts_with(b"error: "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> ErrorReport {
        serde_json::from_str::<ErrorLine>(line).unwrap().error
    }

    #[test]
    fn kind_decides_whatever_the_text_says() {
        assert!(parse(r#"{"error": {"kind": "usage", "message": "m"}}"#).is_usage(b"warning\n"));
        assert!(!parse(r#"{"error": {"kind": "failure", "message": "m"}}"#).is_usage(b"error: m"));
    }

    #[test]
    fn usage_error_without_a_kind_is_recognized_by_its_prefix() {
        let error = parse(r#"{"error": {"errno": null, "message": "m", "path": null}}"#);
        assert!(error.is_usage(b"error: m"));
        assert!(!error.is_usage(b"bbctl: m"));
        assert!(!parse(r#"{"error": {"errno": "EIO", "message": "m"}}"#).is_usage(b"error: m"));
    }

    #[test]
    fn unknown_kind_is_a_failure() {
        let error = parse(r#"{"files": 1, "error": {"kind": "new", "message": "m", "hint": 1}}"#);
        assert_eq!(error.kind, Some(ErrorKind::Failure));
    }
}
