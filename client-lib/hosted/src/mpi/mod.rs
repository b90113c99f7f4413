//! Recognizes MPI libraries, for the faults of ROMIO's IME driver and for the tracer's cache.

mod this_process;

use std::io::{self, Read};

pub use this_process::is_caller;

/// The file names of MPI libraries and of Open MPI's components start with one of these.
const LIBRARY_PREFIXES: [&str; 7] =
    ["libmpi", "libpmpi", "libompi", "libmvapich", "libromio", "libmca_", "mca_"];

/// A launcher sets one of these in each rank.
const RANK_VARIABLES: [&str; 8] = [
    "PMI_RANK",
    "PMI_ID",
    "PMIX_RANK",
    "OMPI_COMM_WORLD_RANK",
    "MV2_COMM_WORLD_RANK",
    "PALS_RANKID",
    "ALPS_APP_PE",
    "SLURM_STEP_ID",
];

/// A hint that the standard reserves. ROMIO and OMPIO contain this text even after `strip`.
const MARKER: &[u8] = b"cb_buffer_size";
const CHUNK_BYTES: u64 = 256 << 10;

/// True if `path` names a part of an MPI library.
fn is_library(path: &[u8]) -> bool {
    let name = memchr::memrchr(b'/', path).map_or(path, |slash| &path[slash + 1..]);
    LIBRARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// True if the bytes of a program may include a statically linked implementation of MPI-IO.
///
/// # Errors
/// The error of a read.
fn is_linked_into(mut program: impl Read) -> io::Result<bool> {
    let mut window = Vec::new();
    while program.by_ref().take(CHUNK_BYTES).read_to_end(&mut window)? > 0 {
        if memchr::memmem::find(&window, MARKER).is_some() {
            return Ok(true);
        }
        window.drain(..window.len().saturating_sub(MARKER.len()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_the_file_name_counts() {
        for path in ["/lib/libmpich.so.12 (deleted)", "libmpi_gnu_91.so", "/o/mca_fs_ufs.so"] {
            assert!(is_library(path.as_bytes()), "{path}");
        }
        for path in ["/opt/libmpi/libz.so", "/lib/libhdf5_mpich.so", ""] {
            assert!(!is_library(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn marker_is_found_across_the_end_of_a_chunk() {
        for start in CHUNK_BYTES - 20..=CHUNK_BYTES {
            let padding = || io::repeat(0).take(start);
            assert!(is_linked_into(padding().chain(MARKER)).unwrap());
            assert!(!is_linked_into(padding().chain(&MARKER[1..])).unwrap());
        }
    }
}
