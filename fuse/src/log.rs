//! The log. It goes to the file that `log_file` names. Without one, it goes to standard error, and
//! to syslog once the program is in the background.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bb_client::config::LogSettings;
use bb_runtime::log_level;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

static FILTER: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();
static HAS_TERMINAL: AtomicBool = AtomicBool::new(true);

/// Starts the log.
pub fn start(settings: &LogSettings, program: &str) -> Result<(), String> {
    let (filter, handle) = reload::Layer::new(log_level::filter(settings.level.into()));
    FILTER.get_or_init(|| handle);
    let (registry, output) =
        (tracing_subscriber::registry().with(filter), fmt::layer().with_target(false));
    if settings.file.is_empty() {
        let console = Console(program.to_owned());
        registry.with(output.without_time().with_level(false).with_writer(console)).init();
    } else {
        let path = settings.file.replace("%p", &std::process::id().to_string());
        let file = File::options().append(true).create(true).open(&path);
        let file = file.map_err(|error| format!("cannot open the log {path}: {error}"))?;
        registry.with(output.with_writer(file)).init();
    }
    Ok(())
}

/// Changes the level, from 0 (trace) to 5 (fatal).
pub fn set_level(level: u32) {
    // The reload fails only if the subscriber is gone, and it lives as long as the process.
    let _ = FILTER.get().map(|handle| handle.reload(log_level::filter(level)));
    tracing::info!("the log level is now {level}");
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
