//! Unwinds the stack of a thread that waits in a system call, to find the library that made it.
//!
//! The thread owns all the memory that is read here, so no value in it is trusted.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use gimli::{
    BaseAddresses, CfaRule, EhFrame, EhFrameHdr, LittleEndian, Register, RegisterRule,
    UnwindContext, UnwindSection,
};
use libc::{Elf64_Ehdr, Elf64_Phdr};

use super::code::{Code, Frame, Role};
use crate::mount::lock;

/// The frames between an MPI library and its system call belong to libc and to preloaded
/// libraries, and are much smaller than this.
const STACK_BYTES: u64 = 64 << 10;
const HEADERS_BYTES: u64 = 4 << 10;
const TABLES_BYTES_MAX: u64 = 16 << 20;
/// The most frames to unwind for one open, and to cache for one thread.
const FRAMES_MAX: usize = 64;
/// The longest pause for a caller that has sent its request and is not yet asleep.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// On arm64, the upper bits of a return address may hold a signature.
const ADDRESS_MASK: u64 = (1 << 48) - 1;
const STACK_POINTER: Register =
    if cfg!(target_arch = "aarch64") { gimli::AArch64::SP } else { gimli::X86_64::RSP };

struct Registers {
    stack: u64,
    instruction: u64,
}

/// True if an MPI library may have made the thread's current call. If a frame cannot be unwound,
/// any word in the rest of the stack counts as a return address.
pub fn has_mpi_caller(thread: u32, code: &Code) -> io::Result<bool> {
    let registers = registers_of(thread)?;
    let memory = File::open(format!("/proc/{thread}/mem"))?;
    let stack = read(&memory, registers.stack, STACK_BYTES)?;
    let role_at = |address| code.object_at(address & ADDRESS_MASK).map(|object| object.role);
    let mut rest = &stack[..];
    let mut instruction = registers.instruction;
    for _ in 0..FRAMES_MAX {
        if role_at(instruction) != Some(Role::OtherLibrary) {
            break;
        }
        // The address follows the call, and may belong to the next function.
        let call = (instruction & ADDRESS_MASK).saturating_sub(1);
        let Some(frame) = frame_at(&memory, code, call) else { break };
        let Some(outer) = rest.get(frame.bytes..) else { break };
        let Some(caller) = word_at(rest, frame.return_at) else { break };
        instruction = caller;
        rest = outer;
    }
    let mut words = rest.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    Ok(match role_at(instruction) {
        Some(Role::Mpi) => true,
        Some(Role::Program) => false,
        _ => words.any(|word| role_at(word) == Some(Role::Mpi)),
    })
}

#[expect(clippy::disallowed_methods, reason = "a helper thread has no executor")]
fn registers_of(thread: u32) -> io::Result<Registers> {
    let mut pause = Duration::from_micros(20);
    while pause < PAUSE_MAX {
        // The text is "running", or it ends with the two registers.
        let text = std::fs::read_to_string(format!("/proc/{thread}/syscall"))?;
        let mut words = text.split_whitespace().rev();
        let mut next = || u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok();
        if let Some(instruction) = next()
            && let Some(stack) = next()
        {
            return Ok(Registers { stack, instruction });
        }
        std::thread::sleep(pause);
        pause *= 2;
    }
    Err(io::Error::other("it is not waiting in its open"))
}

/// Reads up to `len` bytes. The result ends at the first unmapped page.
fn read(memory: &File, address: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    let len = memory.read_at(&mut bytes, address)?;
    bytes.truncate(len);
    Ok(bytes)
}

fn word_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn frame_at(memory: &File, code: &Code, instruction: u64) -> Option<Frame> {
    let mut frames = lock(&code.frames);
    if frames.len() > FRAMES_MAX {
        frames.clear();
    }
    *frames.entry(instruction).or_insert_with(|| {
        let base = code.object_at(instruction)?.base;
        let tables = find_tables(&read(memory, base, HEADERS_BYTES).ok()?)?;
        let address = base.checked_add(tables.start)?;
        let bytes =
            read(memory, address, (tables.end - tables.start).min(TABLES_BYTES_MAX)).ok()?;
        look_up(&bytes, address, instruction)
    })
}

/// The part of a library from `.eh_frame_hdr` to the end of its segment, relative to the library's
/// start. Linkers put `.eh_frame` there too.
fn find_tables(headers: &[u8]) -> Option<std::ops::Range<u64>> {
    let start = usize::try_from(word_at(headers, offset_of!(Elf64_Ehdr, e_phoff))?).ok()?;
    let count = u16::from_le_bytes(*headers.get(offset_of!(Elf64_Ehdr, e_phnum)..)?.first_chunk()?);
    let all = headers.get(start..)?.chunks_exact(size_of::<Elf64_Phdr>()).take(count.into());
    let segments = |kind: u32| {
        let matching = all.clone().filter(move |header| header.starts_with(&kind.to_le_bytes()));
        matching.filter_map(|header| {
            let start = word_at(header, offset_of!(Elf64_Phdr, p_vaddr))?;
            Some(start..start.checked_add(word_at(header, offset_of!(Elf64_Phdr, p_memsz))?)?)
        })
    };
    let index = segments(libc::PT_GNU_EH_FRAME).next()?.start;
    Some(index..segments(libc::PT_LOAD).find(|segment| segment.contains(&index))?.end)
}

/// Finds a frame's layout in the tables at `address`. Returns `None` if it depends on a register
/// that /proc does not show.
fn look_up(tables: &[u8], address: u64, instruction: u64) -> Option<Frame> {
    let bases = BaseAddresses::default().set_eh_frame_hdr(address);
    let index = EhFrameHdr::new(tables, LittleEndian).parse(&bases, 8).ok()?;
    let start = index.eh_frame_ptr().direct().ok()?;
    let bases = bases.set_eh_frame(start);
    let entries = tables.get(usize::try_from(start.checked_sub(address)?).ok()?..)?;
    let mut entries = EhFrame::new(entries, LittleEndian);
    if cfg!(target_arch = "aarch64") {
        entries.set_vendor(gimli::Vendor::AArch64);
    }
    let entry = entries.fde_for_address(&bases, instruction, EhFrame::cie_from_offset).ok()?;
    let mut context = UnwindContext::new();
    let row = entry.unwind_info_for_address(&entries, &bases, &mut context, instruction).ok()?;
    let CfaRule::RegisterAndOffset { register: STACK_POINTER, offset: bytes } = *row.cfa() else {
        return None;
    };
    let RegisterRule::Offset(from_end) = row.register(entry.cie().return_address_register())?
    else {
        return None;
    };
    let return_at = usize::try_from(bytes.checked_add(from_end)?).ok()?;
    Some(Frame { bytes: usize::try_from(bytes).ok()?, return_at })
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    /// An index without a table, and one function at 0x100 that has pushed nothing on x86-64.
    const TABLES: &[u8] = b"\x01\x03\xff\xff\x08\0\0\0\
        \x0e\0\0\0\0\0\0\0\x01\0\x01\x78\x10\x0c\x07\x08\x90\x01\
        \x14\0\0\0\x16\0\0\0\0\x01\0\0\0\0\0\0\x10\0\0\0\0\0\0\0";

    bb_fuzz::parser!(fuzz_unwind_tables, [TABLES], |bytes: bytes| {
        find_tables(bytes).is_some() | look_up(bytes, 0, 0x104).is_some()
    });
}
