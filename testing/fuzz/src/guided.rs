//! Runs a target under libFuzzer, which keeps the mutations that reach new code.

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int};
use std::hash::{DefaultHasher, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, Instant};

use crate::Target;

/// An input that takes longer counts as a failure. The instrumented build is slow.
const INPUT_TIME_MAX: Duration = Duration::from_secs(20);

type Callback = extern "C" fn(*const u8, usize) -> c_int;

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        count: *mut c_int,
        words: *mut *const *const c_char,
        run: Callback,
    ) -> c_int;
}

thread_local! {
    static TARGET: Cell<*const Target<'static>> = const { Cell::new(std::ptr::null()) };
}

// The crate needs an entry point, although the driver gets its own.
libfuzzer_sys::fuzz_target!(|_bytes: &[u8]| {});

fn store(directory: &Path, prefix: &str, bytes: &[u8]) {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    let path = directory.join(format!("{prefix}-{:016x}", hasher.finish()));
    std::fs::create_dir_all(directory)
        .and_then(|()| std::fs::write(&path, bytes))
        .expect("a writable directory");
}

#[expect(clippy::disallowed_methods, reason = "a slow input is measured in real time")]
extern "C" fn run_input(data: *const u8, len: usize) -> c_int {
    // SAFETY: libFuzzer passes its input, on the thread that waits in `run_if_asked`.
    let (target, mut bytes) =
        unsafe { (&*TARGET.get(), std::slice::from_raw_parts(data, len).to_vec()) };
    // The hook of libfuzzer-sys would abort before the input is in the corpus.
    static DEFAULT_HOOK: Once = Once::new();
    DEFAULT_HOOK.call_once(|| drop(std::panic::take_hook()));
    // One length in eight keeps its wrong checksums.
    if let Some(repair) = target.repair.filter(|_| len % 8 != 7) {
        repair(&mut bytes);
    }
    let began = Instant::now();
    let result = catch_unwind(AssertUnwindSafe(|| target.run_one("libFuzzer".to_owned(), &bytes)));
    if result.is_err() || began.elapsed() > INPUT_TIME_MAX {
        store(&target.corpus_dir(), "found", &bytes);
        println!("the failing input is now in {}", target.corpus_dir().display());
        std::process::abort();
    }
    0
}

/// If `./x fuzz` has asked for it, fuzzes from `inputs` and the saved corpus, and exits.
pub(crate) fn run_if_asked(target: &Target<'_>, inputs: &[Vec<u8>]) {
    let (Ok(seconds), Ok(directory)) =
        (std::env::var("BB_FUZZ_SECONDS"), std::env::var("BB_FUZZ_DIRECTORY"))
    else {
        return;
    };
    let grown = Path::new(&directory).join(target.name);
    inputs.iter().for_each(|bytes| store(&grown, "seed", bytes));
    let words = [
        "fuzz".to_owned(),
        format!("-max_total_time={seconds}"),
        format!("-max_len={}", inputs.iter().map(Vec::len).fold(4_096, usize::max)),
        format!("-artifact_prefix={directory}/{}-", target.name),
        "-use_value_profile=1".to_owned(),
        grown.display().to_string(),
    ];
    let words = words.map(|word| CString::new(word).expect("no NUL"));
    let pointers = words.each_ref().map(|word| word.as_ptr());
    let (mut count, mut first) = (c_int::try_from(pointers.len()).expect("few"), pointers.as_ptr());
    TARGET.set(std::ptr::from_ref(target).cast());
    // SAFETY: the words and the target outlive the call.
    std::process::exit(unsafe { LLVMFuzzerRunDriver(&raw mut count, &raw mut first, run_input) });
}
