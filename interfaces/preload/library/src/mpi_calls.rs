//! Observes the collective calls of MPI-IO. Fortran's bindings and profilers use the `PMPI_` names.
//!
//! A file handle is a pointer in every MPI library. The other handles are integers or pointers, and
//! are passed on as whole registers.

use std::ffi::CStr;
use std::mem::{MaybeUninit, transmute};

use bb_hosted::mpi::loaded_libraries;
use bb_interpose::{export, export_with_hook, missing, next_address};
use libc::c_int;

use crate::consistency;
use crate::mount::BUFFER;

const SUCCESS: c_int = 0;
/// `MPI_MODE_UNIQUE_OPEN` in the ABIs of MPICH and Open MPI.
const UNIQUE_OPEN: c_int = 32;

type OpenCall = unsafe extern "C-unwind" fn(usize, usize, c_int, usize, *mut usize) -> c_int;
type ResizeCall = unsafe extern "C-unwind" fn(usize, i64) -> c_int;
type SizeCall = unsafe extern "C-unwind" fn(usize, *mut c_int) -> c_int;

export! {
    fn MPI_File_open(group: usize, name: usize, mode: c_int, info: usize, out: *mut usize) -> c_int {
        open(next_address!(MPI_File_open, find_local), group, name, mode, info, out)
    }
    fn PMPI_File_open(group: usize, name: usize, mode: c_int, info: usize, out: *mut usize) -> c_int {
        open(next_address!(PMPI_File_open, find_local), group, name, mode, info, out)
    }
    fn MPI_File_set_size(handle: usize, size: i64) -> c_int {
        resize(next_address!(MPI_File_set_size, find_local), handle, size)
    }
    fn PMPI_File_set_size(handle: usize, size: i64) -> c_int {
        resize(next_address!(PMPI_File_set_size, find_local), handle, size)
    }
}

// From these calls on, one rank may read or write for another. A view counts even without gaps,
// because the view of another rank may have some.
export_with_hook!(consistency::end_buffering, find_local;
    MPI_File_set_view PMPI_File_set_view
    MPI_File_set_atomicity PMPI_File_set_atomicity
    MPI_File_preallocate PMPI_File_preallocate
    MPI_File_seek_shared PMPI_File_seek_shared
    MPI_File_read_all PMPI_File_read_all MPI_File_read_all_c PMPI_File_read_all_c
    MPI_File_read_at_all PMPI_File_read_at_all MPI_File_read_at_all_c PMPI_File_read_at_all_c
    MPI_File_read_ordered PMPI_File_read_ordered MPI_File_read_ordered_c PMPI_File_read_ordered_c
    MPI_File_read_all_begin PMPI_File_read_all_begin
    MPI_File_read_all_begin_c PMPI_File_read_all_begin_c
    MPI_File_read_at_all_begin PMPI_File_read_at_all_begin
    MPI_File_read_at_all_begin_c PMPI_File_read_at_all_begin_c
    MPI_File_read_ordered_begin PMPI_File_read_ordered_begin
    MPI_File_read_ordered_begin_c PMPI_File_read_ordered_begin_c
    MPI_File_iread_all PMPI_File_iread_all MPI_File_iread_all_c PMPI_File_iread_all_c
    MPI_File_iread_at_all PMPI_File_iread_at_all MPI_File_iread_at_all_c PMPI_File_iread_at_all_c
    MPI_File_write_all PMPI_File_write_all MPI_File_write_all_c PMPI_File_write_all_c
    MPI_File_write_at_all PMPI_File_write_at_all MPI_File_write_at_all_c PMPI_File_write_at_all_c
    MPI_File_write_ordered PMPI_File_write_ordered
    MPI_File_write_ordered_c PMPI_File_write_ordered_c
    MPI_File_write_all_begin PMPI_File_write_all_begin
    MPI_File_write_all_begin_c PMPI_File_write_all_begin_c
    MPI_File_write_at_all_begin PMPI_File_write_at_all_begin
    MPI_File_write_at_all_begin_c PMPI_File_write_at_all_begin_c
    MPI_File_write_ordered_begin PMPI_File_write_ordered_begin
    MPI_File_write_ordered_begin_c PMPI_File_write_ordered_begin_c
    MPI_File_iwrite_all PMPI_File_iwrite_all MPI_File_iwrite_all_c PMPI_File_iwrite_all_c
    MPI_File_iwrite_at_all PMPI_File_iwrite_at_all
    MPI_File_iwrite_at_all_c PMPI_File_iwrite_at_all_c
);
export_with_hook!(consistency::synchronize, find_local; MPI_File_sync PMPI_File_sync);
export_with_hook!(before_close, find_local; MPI_File_close PMPI_File_close);

/// Libraries pass a barrier before they close the descriptor, and programs rely on that barrier.
fn before_close(pointer: usize) {
    // SAFETY: the argument of `MPI_File_close` is null or points to a handle.
    if let Some(handle) = unsafe { (pointer as *const usize).as_ref() } {
        consistency::synchronize(*handle);
    }
}

/// # Safety
/// `address` is 0 or that of `MPI_File_open`, and the other arguments are valid for that function.
unsafe fn open(
    address: usize,
    group: usize,
    name: usize,
    mode: c_int,
    info: usize,
    out: *mut usize,
) -> c_int {
    if address == 0 {
        return missing();
    }
    let opening = consistency::Opening::begin();
    // SAFETY: the caller's guarantee.
    let status = unsafe { transmute::<usize, OpenCall>(address)(group, name, mode, info, out) };
    // SAFETY: the call has stored a handle if it has succeeded.
    let handle = if status == SUCCESS { unsafe { out.read() } } else { 0 };
    if opening.finish(handle) && status == SUCCESS && !is_unique(mode) && !has_all_ranks(group) {
        // Other ranks may open the file too, and this process would not see their calls.
        consistency::end_buffering(handle);
    }
    status
}

/// One rank truncates for all. The file stays buffered, because IOR and others call this after each
/// open.
///
/// # Safety
/// `address` is 0 or that of `MPI_File_set_size`, and `handle` is valid for that function.
unsafe fn resize(address: usize, handle: usize, size: i64) -> c_int {
    if address == 0 {
        return missing();
    }
    consistency::synchronize(handle);
    // SAFETY: the caller's guarantee.
    let status = unsafe { transmute::<usize, ResizeCall>(address)(handle, size) };
    consistency::learn_size(handle);
    status
}

/// True if the program has promised that the file is not open elsewhere.
fn is_unique(mode: c_int) -> bool {
    // The standard ABI of MPI 5 gives the bit another meaning.
    mode & UNIQUE_OPEN != 0
        && !loaded_libraries().iter().any(|path| path.to_string_lossy().contains("libmpi_abi"))
}

fn has_all_ranks(communicator: usize) -> bool {
    let address = next_address!(PMPI_Comm_size, find_local);
    let mut size = 0;
    if address != 0 {
        // SAFETY: this is the function's type, and the open has accepted the communicator.
        unsafe { transmute::<usize, SizeCall>(address)(communicator, &raw mut size) };
    }
    size > 1 && u64::try_from(size) == Ok(BUFFER.launched_ranks)
}

/// Finds a function of a library that was loaded with `RTLD_LOCAL`, as Python loads its modules.
fn find_local(name: &CStr) -> usize {
    let mut own = MaybeUninit::<libc::Dl_info>::uninit();
    // SAFETY: the address is in this library, so the call fills `own`, and the name stays valid.
    let own_path = unsafe {
        libc::dladdr(find_local as *const libc::c_void, own.as_mut_ptr());
        CStr::from_ptr(own.assume_init().dli_fname)
    };
    for path in loaded_libraries().iter().skip_while(|path| ***path != *own_path).skip(1) {
        // SAFETY: both are C strings. The library that has the function is never closed, so that
        // the address stays valid.
        unsafe {
            let library = libc::dlopen(path.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
            if library.is_null() {
                continue;
            }
            match libc::dlsym(library, name.as_ptr()) as usize {
                0 => libc::dlclose(library),
                address => return address,
            };
        }
    }
    0
}
