//! Finds out whether an MPI library of this process has made the current call.

use std::ffi::CStr;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use libc::{c_int, c_void, dl_phdr_info};

use super::{RANK_VARIABLES, is_library, is_linked_into};

/// The results of an unwinder's callback: `_URC_NO_REASON` and `_URC_NORMAL_STOP`.
const CONTINUE: c_int = 0;
const STOP: c_int = 4;

// The unwinder that Rust's panics use.
unsafe extern "C" {
    fn _Unwind_Backtrace(
        visit: extern "C" fn(*mut c_void, *mut c_void) -> c_int,
        argument: *mut c_void,
    ) -> c_int;
    fn _Unwind_GetIP(frame: *mut c_void) -> usize;
}

/// The program or a library.
struct Object<'a>(&'a dl_phdr_info);

impl Object<'_> {
    /// The path, which is empty for the program.
    fn path(&self) -> &CStr {
        // SAFETY: the loader provides a C string.
        unsafe { CStr::from_ptr(self.0.dlpi_name) }
    }

    /// The addresses of the segments that are mapped read-only.
    fn constant_segments(&self) -> impl Iterator<Item = Range<u64>> {
        // SAFETY: the loader provides this many headers.
        let headers =
            unsafe { std::slice::from_raw_parts(self.0.dlpi_phdr, self.0.dlpi_phnum.into()) };
        let constant = headers.iter().filter(|header| {
            header.p_type == libc::PT_LOAD
                && header.p_flags & (libc::PF_R | libc::PF_W) == libc::PF_R
        });
        constant.map(|header| {
            let start = self.0.dlpi_addr + header.p_vaddr;
            start..start + header.p_memsz
        })
    }
}

/// Visits the loaded objects. It visits none in a child that was forked during such a walk, because
/// glibc's lock stays held there.
fn for_each_object(mut visit: &mut dyn FnMut(Object<'_>)) {
    static WALKS: AtomicU32 = AtomicU32::new(0);
    static WALKING_PROCESS: AtomicU32 = AtomicU32::new(0);
    unsafe extern "C" fn call(info: *mut dl_phdr_info, _: usize, visit: *mut c_void) -> c_int {
        // SAFETY: the loader passes a valid description, and the argument given below.
        unsafe { (*visit.cast::<&mut dyn FnMut(Object<'_>)>())(Object(&*info)) };
        0
    }
    let pid = std::process::id();
    if WALKS.load(SeqCst) > 0 && WALKING_PROCESS.load(SeqCst) != pid {
        return;
    }
    WALKING_PROCESS.store(pid, SeqCst);
    WALKS.fetch_add(1, SeqCst);
    // SAFETY: `visit` outlives the call.
    unsafe { libc::dl_iterate_phdr(Some(call), (&raw mut visit).cast()) };
    WALKS.fetch_sub(1, SeqCst);
}

/// True if an MPI library is on the calling thread's stack. In a rank whose MPI library is linked
/// statically, every call counts.
pub fn is_caller() -> bool {
    /// The loader's count of loaded objects when none of them was an MPI library.
    static LOADS_WITHOUT_MPI: AtomicU64 = AtomicU64::new(0);
    let examined = LOADS_WITHOUT_MPI.load(SeqCst);
    let mut loads = examined;
    let mut code = Vec::new();
    for_each_object(&mut |object| {
        loads = object.0.dlpi_adds;
        if loads != examined && is_library(object.path().to_bytes()) {
            code.extend(object.constant_segments());
        }
    });
    if code.is_empty() {
        LOADS_WITHOUT_MPI.store(loads, SeqCst);
        return is_static_rank();
    }
    is_on_stack(&code)
}

fn is_on_stack(code: &[Range<u64>]) -> bool {
    struct Search<'a> {
        code: &'a [Range<u64>],
        is_found: bool,
    }
    extern "C" fn visit(frame: *mut c_void, search: *mut c_void) -> c_int {
        // SAFETY: this is the argument given below.
        let search = unsafe { &mut *search.cast::<Search<'_>>() };
        // SAFETY: the unwinder has passed the frame.
        let address = unsafe { _Unwind_GetIP(frame) } as u64;
        search.is_found = search.code.iter().any(|range| range.contains(&address));
        if search.is_found { STOP } else { CONTINUE }
    }
    let mut search = Search { code, is_found: false };
    // SAFETY: `search` outlives the call.
    unsafe { _Unwind_Backtrace(visit, (&raw mut search).cast()) };
    search.is_found
}

/// The result is kept without a lock, which a fork could leave held.
fn is_static_rank() -> bool {
    static IS_KNOWN: AtomicBool = AtomicBool::new(false);
    static RESULT: AtomicBool = AtomicBool::new(false);
    if !IS_KNOWN.load(SeqCst) {
        let is_rank = RANK_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
        RESULT.store(is_rank && program_includes_mpi(), SeqCst);
        IS_KNOWN.store(true, SeqCst);
    }
    RESULT.load(SeqCst)
}

fn program_includes_mpi() -> bool {
    let mut segments = Vec::new();
    for_each_object(&mut |object| {
        if object.path().is_empty() {
            segments.extend(object.constant_segments());
        }
    });
    segments.into_iter().any(|segment| {
        let len = usize::try_from(segment.end - segment.start).unwrap_or(0);
        // SAFETY: the program's read-only segments stay mapped and unchanged.
        let bytes = unsafe { std::slice::from_raw_parts(segment.start as *const u8, len) };
        is_linked_into(bytes).unwrap_or(true)
    })
}
