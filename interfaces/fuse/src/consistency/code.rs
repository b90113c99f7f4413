//! The code that a process has mapped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

use bb_hosted::memory_map::{self, Mapping};
use bb_hosted::mpi;

/// A larger program counts as having a static MPI library.
const PROGRAM_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Program,
    Mpi,
    OtherLibrary,
}

/// The executable part of a program or library.
pub struct Object {
    pub addresses: Range<u64>,
    /// The address of its ELF header.
    pub base: u64,
    pub role: Role,
}

/// The layout of a stack frame at one instruction.
#[derive(Clone, Copy)]
pub struct Frame {
    pub bytes: usize,
    /// The position of the return address in the frame.
    pub return_at: usize,
}

/// A process's code at one time.
#[derive(Default)]
pub struct Code {
    /// The size of its libraries before they were listed.
    pub library_kib: u64,
    /// Sorted by address. Empty if the process has no shared MPI library.
    pub objects: Vec<Object>,
    pub has_static_mpi: bool,
    /// The frames that have been looked up, by instruction. `None` if the layout is unknown.
    pub frames: Mutex<BTreeMap<u64, Option<Frame>>>,
}

impl Code {
    pub fn of(thread: u32, library_kib: u64, is_rank: bool) -> io::Result<Self> {
        let maps = fs::read(format!("/proc/{thread}/maps"))?;
        let mut mappings: Vec<Mapping<'_>> = memory_map::parse(&maps).collect();
        let program = fs::read_link(format!("/proc/{thread}/exe"))?;
        let program = program.as_os_str().as_bytes();
        let objects = objects_in(&mappings, program);
        if objects.iter().any(|object| object.role == Role::Mpi) {
            return Ok(Self { library_kib, objects, ..Self::default() });
        }
        mappings.retain(|mapping| mapping.path == program);
        let has_static_mpi = is_rank && includes_mpi(thread, &mappings)?;
        Ok(Self { library_kib, has_static_mpi, ..Self::default() })
    }

    pub fn object_at(&self, address: u64) -> Option<&Object> {
        let index = self.objects.partition_point(|object| object.addresses.end <= address);
        self.objects.get(index).filter(|object| object.addresses.contains(&address))
    }
}

fn objects_in(mappings: &[Mapping<'_>], program: &[u8]) -> Vec<Object> {
    let mut objects = Vec::new();
    for parts in mappings.chunk_by(|one, next| one.path == next.path) {
        let base = parts[0].addresses.start as u64;
        let role = match parts[0].path {
            path if path == program => Role::Program,
            path if mpi::is_library(path) => Role::Mpi,
            _ => Role::OtherLibrary,
        };
        for part in parts.iter().filter(|part| part.is_executable) {
            let addresses = part.addresses.start as u64..part.addresses.end as u64;
            objects.push(Object { addresses, base, role });
        }
    }
    objects
}

/// Searches the program in the process's memory. Its file may be on this mount, and a mount that is
/// killed while it has one of its own files open can never exit.
fn includes_mpi(thread: u32, program: &[Mapping<'_>]) -> io::Result<bool> {
    let bytes: usize = program.iter().map(|mapping| mapping.addresses.len()).sum();
    if !(1..=PROGRAM_BYTES_MAX).contains(&bytes) {
        return Ok(true);
    }
    let mut memory = File::open(format!("/proc/{thread}/mem"))?;
    for mapping in program {
        memory.seek(SeekFrom::Start(mapping.addresses.start as u64))?;
        if mpi::is_linked_into((&memory).take(mapping.addresses.len() as u64))? {
            return Ok(true);
        }
    }
    Ok(false)
}
