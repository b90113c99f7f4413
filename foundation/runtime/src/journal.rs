//! Priorities for log lines that go to the systemd journal through standard error.

use std::io::{self, Write};

use tracing::Level;

/// Whether standard error is connected to the journal. A child with a redirected standard error
/// still inherits `JOURNAL_STREAM`, so the variable alone does not tell.
pub fn is_stderr() -> bool {
    let Ok(stat) = rustix::fs::fstat(io::stderr()) else { return false };
    let own = format!("{}:{}", stat.st_dev, stat.st_ino);
    std::env::var_os("JOURNAL_STREAM").is_some_and(|stream| stream == own.as_str())
}

/// The syslog priority of a level.
pub const fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// Writes whole messages to standard error, with a priority before each line. A line break in a
/// file name therefore cannot start a line with another priority.
pub struct Writer(pub Level);

impl Write for Writer {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(&with_priority(self.0, message)).map(|()| message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn with_priority(level: Level, message: &[u8]) -> Vec<u8> {
    let prefix = [b'<', b'0' + priority(level), b'>'];
    // The journal also ends a line at a NUL byte.
    let lines = message.split_inclusive(|byte| matches!(byte, b'\n' | 0));
    lines.flat_map(|line| prefix.iter().chain(line)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_gets_the_priority() {
        assert_eq!(with_priority(Level::WARN, b"a\n<0>b\0<1>\n"), b"<4>a\n<4><0>b\0<4><1>\n");
        assert_eq!(with_priority(Level::TRACE, b""), b"");
    }
}
