//! The error of a command. `Error` alone is that of the client in many files.

pub use bb_staging::error::Error as CommandError;
