//! The choice between `io_uring` and epoll.

use std::str::FromStr;

/// The environment variable that selects a client's driver.
const VARIABLE: &str = "BB_IO_DRIVER";

/// The kernel interface behind a [`Uring`](super::Uring) handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoDriver {
    /// `io_uring` if it works, and otherwise epoll.
    Auto,
    /// `io_uring`, or an error.
    IoUring,
    /// epoll.
    Epoll,
}

/// A value of `BB_IO_DRIVER` that names no driver.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{VARIABLE}: '{0}' is not an I/O driver; use auto, io_uring or epoll")]
pub struct UnknownDriver(String);

impl IoDriver {
    /// The driver's name in settings and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }

    /// The driver that `BB_IO_DRIVER` selects. It is [`Self::Auto`] if that is unset or empty.
    ///
    /// # Errors
    /// The variable has another value.
    pub fn from_environment() -> Result<Self, UnknownDriver> {
        std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy().parse()
    }
}

impl FromStr for IoDriver {
    type Err = UnknownDriver;

    fn from_str(text: &str) -> Result<Self, UnknownDriver> {
        match text.trim().to_ascii_lowercase().as_str() {
            "" | "auto" => Ok(Self::Auto),
            "io_uring" | "io-uring" => Ok(Self::IoUring),
            "epoll" => Ok(Self::Epoll),
            _ => Err(UnknownDriver(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_ignore_letter_case_and_mistakes_list_the_choices() {
        let parsed = ["", "Auto", "IO_URING", " ePoll "].map(|text| text.parse().expect("valid"));
        assert_eq!([IoDriver::Auto, IoDriver::Auto, IoDriver::IoUring, IoDriver::Epoll], parsed);
        assert_eq!(
            "poll".parse::<IoDriver>().expect_err("unknown").to_string(),
            "BB_IO_DRIVER: 'poll' is not an I/O driver; use auto, io_uring or epoll"
        );
    }
}
