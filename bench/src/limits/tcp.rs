//! Loopback TCP between two threads, with the socket options of Burstbay.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use crate::reference::{Aligned, Fallible, tune};
use crate::suite::clock::now;

const MIB: usize = 1 << 20;
const ROUND_TRIPS: usize = 2_000;

/// Connects to a new thread on `core` that sends `reply` bytes for every `request` bytes until the
/// connection closes.
fn reply(core: usize, request: usize, reply: usize) -> Fallible<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::Builder::new().spawn(move || {
        pin(core);
        let Ok((mut stream, _)) = listener.accept() else { return };
        if tune(&stream).is_err() {
            return;
        }
        let mut memory = Aligned::new(request);
        let buffer = memory.bytes_mut();
        while stream.read_exact(buffer).is_ok() && stream.write_all(&buffer[..reply]).is_ok() {}
    })?;
    let stream = TcpStream::connect(address)?;
    tune(&stream)?;
    Ok(stream)
}

/// Pins the calling thread to `core`, if that core exists.
fn pin(core: usize) {
    let mut set = rustix::thread::CpuSet::new();
    set.set(core);
    let _ = rustix::thread::sched_setaffinity(None, &set);
}

/// Returns the throughput of 1 MiB requests with small replies at queue depth 2, in GB/s.
pub fn stream(bytes: usize) -> Fallible<f64> {
    let mut stream = reply(1, MIB, 64)?;
    let requests = bytes / MIB;
    let mut block = Aligned::new(MIB);
    block.bytes_mut().fill(7);
    let mut small = [0; 64];
    let start = now();
    for sent in 0..requests {
        if sent >= 2 {
            stream.read_exact(&mut small)?;
        }
        stream.write_all(block.bytes())?;
    }
    for _ in 0..2 {
        stream.read_exact(&mut small)?;
    }
    Ok((requests * MIB) as f64 / start.elapsed().as_secs_f64() / 1e9)
}

/// Returns the median round trip between cores 0 and 1, in microseconds. Both threads block while
/// they wait.
pub fn round_trip_us() -> Fallible<f64> {
    let requester = std::thread::Builder::new().spawn(|| -> Result<f64, String> {
        let failed = |error: &dyn std::fmt::Display| error.to_string();
        pin(0);
        let mut stream = reply(1, 64, 64).map_err(|error| failed(&error))?;
        let mut all = Vec::with_capacity(ROUND_TRIPS);
        let mut message = [0; 64];
        for _ in 0..ROUND_TRIPS {
            let start = now();
            stream.write_all(&message).map_err(|error| failed(&error))?;
            stream.read_exact(&mut message).map_err(|error| failed(&error))?;
            all.push(start.elapsed().as_secs_f64() * 1e6);
        }
        all.sort_by(f64::total_cmp);
        Ok(all[ROUND_TRIPS / 2])
    })?;
    Ok(requester.join().map_err(|_| "a thread panicked")??)
}
