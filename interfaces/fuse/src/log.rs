//! The log. It goes to the file that `log_file` names. Without one, it goes to standard error, and
//! to syslog once the program is in the background. The journal gets the priority of each line.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bb_client::config::LogSettings;
use bb_runtime::{journal, log_level};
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
        let console = Console::new(program);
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

/// Reports the error that ends the program. It never goes to the log file.
pub fn print_error(program: &str, message: &str) {
    print(program, Level::ERROR, message);
}

/// Reports a mistake in the configuration to the user who starts the mount.
pub fn print_warning(program: &str, message: &str) {
    print(program, Level::WARN, message);
}

fn print(program: &str, level: Level, message: &str) {
    let console = Console::new(program);
    let _ = Message { console: &console, level }.write(format!("{message}\n").as_bytes());
}

struct Console {
    program: String,
    is_journal: bool,
}

impl Console {
    fn new(program: &str) -> Self {
        Self { program: program.to_owned(), is_journal: journal::is_stderr() }
    }
}

/// Writes one message.
struct Message<'a> {
    console: &'a Console,
    level: Level,
}

impl<'a> MakeWriter<'a> for Console {
    type Writer = Message<'a>;

    fn make_writer(&'a self) -> Message<'a> {
        Message { console: self, level: Level::INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Message<'a> {
        Message { console: self, level: *metadata.level() }
    }
}

impl Write for Message<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let has_terminal = HAS_TERMINAL.load(Ordering::Relaxed);
        if has_terminal && self.console.is_journal {
            journal::Writer(self.level).write_all(text)?;
        } else if has_terminal {
            io::stderr().write_all(&[self.console.program.as_bytes(), b": ", text].concat())?;
        } else if let Ok(text) = CString::new(text.trim_ascii()) {
            let priority = libc::LOG_DAEMON | libc::c_int::from(journal::priority(self.level));
            // SAFETY: the format takes one C string.
            unsafe { libc::syslog(priority, c"%s".as_ptr(), text.as_ptr()) };
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
