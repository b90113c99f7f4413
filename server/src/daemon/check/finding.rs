//! One result of `bbd check`.

use bb_runtime::errno_name;
use serde::Serialize;

use crate::daemon::{DaemonError, ErrorReport};

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The node can be neither formatted nor started as configured.
    Error,
    /// The node needs another step first, or does not behave as the file suggests.
    Warning,
    /// Information that needs no action.
    Note,
}

/// A problem or a remark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// The section or key that it is about, or `kernel` or `syntax`.
    pub subject: &'static str,
    /// The line of the configuration file, if known.
    pub line: Option<usize>,
    /// The message, errno and path.
    #[serde(flatten)]
    pub detail: ErrorReport,
    /// The exit status that an error causes, or 0.
    #[serde(skip)]
    pub exit_code: u8,
}

impl Finding {
    /// The error with which another command would fail.
    pub fn of(subject: &'static str, error: &DaemonError) -> Self {
        let (detail, exit_code) = (error.into(), error.exit_code());
        Self { severity: Severity::Error, subject, line: None, detail, exit_code }
    }

    /// An error in a device or in the node's stored state.
    pub(super) fn unusable(subject: &'static str, message: String) -> Self {
        Self { severity: Severity::Error, exit_code: 3, ..Self::note(subject, message) }
    }

    pub(super) fn warning(subject: &'static str, message: String) -> Self {
        Self::note(subject, message).into_warning()
    }

    pub(super) const fn note(subject: &'static str, message: String) -> Self {
        let detail = ErrorReport { message, errno: None, path: None };
        Self { severity: Severity::Note, subject, line: None, detail, exit_code: 0 }
    }

    pub(super) fn into_warning(self) -> Self {
        Self { severity: Severity::Warning, exit_code: 0, ..self }
    }

    pub(super) fn at(mut self, path: &impl ToString) -> Self {
        self.detail.path = Some(path.to_string());
        self
    }

    pub(super) fn with_errno(mut self, errno: Option<i32>) -> Self {
        self.detail.errno = errno.and_then(errno_name);
        self
    }
}
