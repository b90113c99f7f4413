//! Runs `bbctl` from inside another program.

use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use bb_interpose::detached::{self, Inherited};

use crate::syscalls;

/// A variable to set in the command's environment, or to remove from it.
pub type Variable<'a> = (&'a str, Option<&'a str>);

/// All that a command has printed. Its exit status is unknown, because it is no child of this process.
pub struct Output {
    /// Its standard output.
    pub stdout: Vec<u8>,
    /// Its standard error.
    pub stderr: Vec<u8>,
}

/// A program of this library's installation, or else the one in `PATH`.
///
/// # Errors
/// There is no such program.
pub fn program(name: &str) -> io::Result<PathBuf> {
    let own = PathBuf::from(OsString::from_vec(crate::keeper::own_library()?));
    // A program that was linked statically may lie below a directory that others can write to.
    let is_installed =
        own.ends_with("bbctl") || own.extension().is_some_and(|it| it == "so" || it == "1");
    let near = own.parent().filter(|_| is_installed).into_iter().flat_map(|directory| {
        let lib = directory.ancestors().take(2).find(|it| it.ends_with("lib"));
        [Some(directory.to_owned()), lib.map(|lib| lib.with_file_name("bin"))].into_iter().flatten()
    });
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut programs =
        near.chain(std::env::split_paths(&path)).map(|directory| directory.join(name));
    programs.find(|it| it.is_file()).ok_or_else(|| io::Error::other("it is not in PATH"))
}

/// Starts a program of Burstbay without the preload library, and returns its process id.
pub(crate) fn start(
    name: &str,
    words: impl IntoIterator<Item = Vec<u8>>,
    variables: &[Variable<'_>],
    inherited: Inherited<'_>,
) -> io::Result<libc::pid_t> {
    let words = std::iter::once(name.into()).chain(words);
    let words = words.map(CString::new).collect::<Result<Vec<_>, _>>()?;
    let is_kept = |name: &OsStr| name != "LD_PRELOAD" && variables.iter().all(|it| name != it.0);
    let set = variables.iter().filter_map(|(name, value)| Some((name.into(), (*value)?.into())));
    let environment = std::env::vars_os()
        .filter(|(name, _)| is_kept(name))
        .chain(set)
        .map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()))
        .collect::<Result<Vec<_>, _>>()?;
    let program = CString::new(program(name)?.into_os_string().into_vec())?;
    let words: Vec<&CStr> = words.iter().map(CString::as_c_str).collect();
    detached::start(&program, &words, &environment, inherited)
}

/// Runs `bbctl` to its end. Signals do not interrupt the wait.
///
/// # Errors
/// The command could not be started.
pub fn output(words: Vec<Vec<u8>>, variables: &[Variable<'_>]) -> io::Result<Output> {
    let (mut socket, theirs) = UnixStream::pair()?;
    let errors =
        syscalls::memfd(c"bbctl-stderr").map_err(|it| io::Error::from_raw_os_error(it.0))?;
    // SAFETY: the descriptor is new.
    let mut errors = unsafe { File::from_raw_fd(errors) };
    // The copies lie above 2, even if the host program has closed a standard stream.
    let streams = (File::open("/dev/null")?.try_clone()?, theirs.try_clone()?, errors.try_clone()?);
    let numbers = [streams.0.as_raw_fd(), streams.1.as_raw_fd(), streams.2.as_raw_fd()];
    let pid = start("bbctl", words, variables, Inherited::Streams(numbers))?;
    drop((streams, theirs));
    let mut output = Output { stdout: Vec::new(), stderr: Vec::new() };
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut chunk = vec![0; 16 << 10];
    loop {
        // A child that another thread has forked may keep the socket open after the command's exit.
        // SAFETY: signal 0 only tests for the process.
        let has_ended = pid > 0 && unsafe { libc::kill(pid, 0) } != 0;
        match socket.read(&mut chunk) {
            Ok(0) => break,
            Ok(count) => output.stdout.extend_from_slice(&chunk[..count]),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR)) => {
                if has_ended {
                    break;
                }
            }
            Err(error) => return Err(error),
        }
    }
    errors.rewind()?;
    errors.read_to_end(&mut output.stderr)?;
    Ok(output)
}
