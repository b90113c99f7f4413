//! Ends the process with the program's last thread, although this library has threads too.

use crate::boundary::{inside, leave};
use crate::process::is_usable;
use crate::signals::rescue;
use crate::sys::{self, call};

/// Called when a thread calls pthread_exit(3). If that is the main thread, the watch begins.
pub fn note_thread_exit() {
    if !is_usable() || call!(SYS_gettid) != call!(SYS_getpid) {
        return;
    }
    let watch = || {
        // This thread runs the program's exit handlers.
        leave(false);
        while inside(|| Ok(has_program_thread())) != Ok(false) {
            rescue::sleep(std::time::Duration::from_millis(20));
        }
        // SAFETY: the last thread of a process does the same.
        unsafe { libc::exit(0) }
    };
    let thread = || std::thread::Builder::new().name("burstbay-exit".into());
    let _ = inside(|| Ok(sys::without_signals(|| thread().spawn(watch))));
}

/// A thread may start another and exit during a listing, so two listings must agree.
fn has_program_thread() -> bool {
    let list = || -> Option<Vec<_>> {
        std::fs::read_dir("/proc/self/task").ok()?.map(|it| Some(it.ok()?.path())).collect()
    };
    let Some(threads) = list() else { return true };
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).unwrap_or_default();
    let program = read("/proc/self/comm".into());
    let is_of_program = |thread: &std::path::PathBuf| {
        let name = read(thread.join("comm"));
        let is_own = name != program
            && ["burstbay", "bb-resolve", "iou-"].iter().any(|it| name.starts_with(it));
        !is_own && !read(thread.join("status")).contains("State:\tZ")
    };
    threads.iter().any(is_of_program) || list() != Some(threads)
}
