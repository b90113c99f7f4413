//! The log. It goes to the file that `log_file` names. Without one, it goes to standard error, and
//! to syslog once the program is in the background.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use bb_client::config::LogSettings;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

static HAS_TERMINAL: AtomicBool = AtomicBool::new(true);

/// Starts the log.
pub fn start(settings: &LogSettings, program: &str) -> Result<(), String> {
    let level = match settings.level {
        0 => LevelFilter::TRACE,
        1 => LevelFilter::DEBUG,
        2 => LevelFilter::INFO,
        3 => LevelFilter::WARN,
        _ => LevelFilter::ERROR,
    };
    let builder = tracing_subscriber::fmt().with_max_level(level).with_target(false);
    if settings.file.is_empty() {
        builder.without_time().with_level(false).with_writer(Console(program.to_owned())).init();
    } else {
        let path = settings.file.replace("%p", &std::process::id().to_string());
        let file = File::options().append(true).create(true).open(&path);
        builder
            .with_writer(file.map_err(|error| format!("cannot open the log {path}: {error}"))?)
            .init();
    }
    Ok(())
}

/// Sends later messages to syslog instead of standard error.
pub fn leave_terminal() {
    HAS_TERMINAL.store(false, Ordering::Relaxed);
}

/// Holds the program's name.
struct Console(String);

/// Writes one message.
struct Message<'a> {
    program: &'a str,
    priority: libc::c_int,
}

impl<'a> MakeWriter<'a> for Console {
    type Writer = Message<'a>;

    fn make_writer(&'a self) -> Message<'a> {
        Message { program: &self.0, priority: libc::LOG_INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Message<'a> {
        let priority = match *metadata.level() {
            Level::ERROR => libc::LOG_ERR,
            Level::WARN => libc::LOG_WARNING,
            Level::INFO => libc::LOG_INFO,
            _ => libc::LOG_DEBUG,
        };
        Message { program: &self.0, priority }
    }
}

impl Write for Message<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if HAS_TERMINAL.load(Ordering::Relaxed) {
            io::stderr().write_all(&[self.program.as_bytes(), b": ", text].concat())?;
        } else if let Ok(text) = CString::new(text.trim_ascii()) {
            // SAFETY: the format takes one C string.
            unsafe {
                libc::syslog(libc::LOG_DAEMON | self.priority, c"%s".as_ptr(), text.as_ptr());
            };
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
