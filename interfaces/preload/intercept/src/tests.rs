//! The stack of layers on files of the kernel. This test program contains the exported functions,
//! so they replace those of the C library here too.

use std::fs;
use std::io::{Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

use libc::c_int;

use crate::{File, Layer, Opening, Result};

static EVENTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records the transfers of the files whose name ends with its own.
struct Tracer(&'static str);

struct Traced(&'static str, Box<dyn File>);

impl Layer for Tracer {
    fn wants(&self, opening: &Opening<'_>) -> bool {
        opening.is_kernel_file && opening.path.ends_with(self.0.as_bytes())
    }

    fn attach(&self, _: &Opening<'_>, below: Box<dyn File>) -> Box<dyn File> {
        Box::new(Traced(self.0, below))
    }
}

impl Traced {
    fn record(&self, event: &str) {
        EVENTS.lock().expect("a lock").push(format!("{} {event}", self.0));
    }
}

impl File for Traced {
    fn below(&self) -> Option<&dyn File> {
        Some(&*self.1)
    }

    fn read_at(&self, fd: c_int, buffers: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        self.record(&format!("read {offset}"));
        self.1.read_at(fd, buffers, offset)
    }

    fn write_at(&self, fd: c_int, buffers: &[&[u8]], offset: u64) -> Result<usize> {
        self.record(&format!("write {offset}"));
        self.1.write_at(fd, buffers, offset)
    }

    fn close(&self, fd: c_int) -> Result<()> {
        self.record("close");
        self.1.close(fd)
    }
}

fn events() -> Vec<String> {
    std::mem::take(&mut EVENTS.lock().expect("a lock"))
}

/// This is one test, because a process can install only one set of layers.
#[test]
fn layers_wrap_the_kernel_files_that_they_want() {
    crate::install(None, vec![Box::new(Tracer("both")), Box::new(Tracer("th"))]);
    let directory = tempfile::tempdir().expect("a directory");

    let mut file = fs::File::create_new(directory.path().join("both")).expect("creates");
    file.write_all(b"abc").expect("writes");
    let mut duplicate = file.try_clone().expect("duplicates");
    drop(file);
    duplicate.write_all(b"def").expect("writes");
    duplicate.rewind().expect("seeks");
    let mut bytes = [0; 6];
    duplicate.read_exact(&mut bytes).expect("reads");
    drop(duplicate);
    assert_eq!(&bytes, b"abcdef");
    let each = ["write 0", "write 3", "read 0", "close"];
    assert_eq!(events(), each.map(|e| [format!("th {e}"), format!("both {e}")]).concat());

    let path = directory.path().join("with");
    let name = std::ffi::CString::new(path.as_os_str().as_bytes()).expect("a path");
    // SAFETY: the arguments are C strings and an open stream.
    unsafe {
        let stream = libc::fopen(name.as_ptr(), c"w".as_ptr());
        libc::fputs(c"by stdio".as_ptr(), stream);
        assert_eq!(libc::fclose(stream), 0);
    }
    assert_eq!(events(), ["th write 0", "th close"]);
    assert_eq!(fs::read(path).expect("reads"), b"by stdio");
    events();

    let mut other = fs::File::create_new(directory.path().join("other")).expect("creates");
    other.write_all(b"x").expect("writes");
    assert!(!crate::table::has(other.as_raw_fd()) && events().is_empty());
}
