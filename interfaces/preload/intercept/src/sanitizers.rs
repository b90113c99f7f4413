//! Lets programs run that were built with a sanitizer.

use std::ffi::CStr;
use std::sync::OnceLock;

use libc::c_char;

use crate::signals::rescue;

export! {
    // AddressSanitizer insists on being the first library, so that no other replaces `malloc`.
    // This one does not.
    fn __asan_default_options() -> *const c_char {
        c"verify_asan_link_order=0".as_ptr()
    }
}

/// Has the files written back after a sanitizer's report, which ends with a raw system call.
pub fn watch_for_death() {
    extern "C" fn write_back() {
        rescue::run();
    }
    // SAFETY: this is the function's type.
    let set = unsafe { find::<extern "C" fn(extern "C" fn())>(c"__sanitizer_set_death_callback") };
    set.inspect(|set_callback| set_callback(write_back));
}

/// The function that makes LeakSanitizer search a range of memory, if the program has it.
pub fn root_registration() -> Option<extern "C" fn(usize, usize)> {
    static FOUND: OnceLock<Option<extern "C" fn(usize, usize)>> = OnceLock::new();
    // SAFETY: this is the function's type.
    *FOUND.get_or_init(|| unsafe { find(c"__lsan_register_root_region") })
}

/// # Safety
/// `F` is a pointer to a function of that name.
unsafe fn find<F>(name: &CStr) -> Option<F> {
    // SAFETY: the caller's guarantee.
    unsafe {
        let found = libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr());
        // The program must not find an error that it has not caused.
        libc::dlerror();
        (!found.is_null()).then(|| std::mem::transmute_copy(&found))
    }
}
