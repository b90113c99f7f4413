//! The reference server for large transfers. It receives a block into aligned memory, verifies its
//! CRC while it is in the CPU cache, and writes it with O_DIRECT. It replies after a group flush.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use bb_erasure::{crc32c, crc32c_append};
use bb_runtime::BufPool;

use super::wire::{GET, PUT, REPLY_BYTES, Request, tune};
use super::{Fallible, SEGMENT_BYTES, or_exit};

/// Concurrent disk writes per connection: about one server's share of a client's groups in flight.
const WRITES: usize = 8;

/// Serves blocks of `block_bytes` from the file until the process is killed. Prints the server's
/// address first.
///
/// # Errors
/// Fails on a file or network error.
pub fn server(file: &std::path::Path, block_bytes: usize) -> Fallible<()> {
    let mut options = OpenOptions::new();
    let file = Arc::new(options.read(true).write(true).custom_flags(libc::O_DIRECT).open(file)?);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let (written, flush) = channel();
    let device = Arc::clone(&file);
    std::thread::Builder::new().spawn(move || flusher(&device, &flush))?;
    loop {
        let (stream, _) = listener.accept()?;
        tune(&stream)?;
        let (file, written) = (Arc::clone(&file), written.clone());
        std::thread::Builder::new()
            .spawn(move || or_exit(connection(stream, &file, &written, block_bytes)))?;
    }
}

/// The connection that gets a reply once a written block has been flushed.
type Written = Arc<Mutex<TcpStream>>;

/// Serves one connection. A reader gets one thread. A writer gets several: one receives while the
/// others wait for the disk.
fn connection(
    stream: TcpStream,
    file: &File,
    written: &Sender<Written>,
    block_bytes: usize,
) -> Fallible<()> {
    // Like a real server, use the device buffer pool and fault it in before timing starts.
    let pool = BufPool::for_devices(WRITES * block_bytes)?;
    let mut blocks: Vec<_> = (0..WRITES).map_while(|_| pool.try_alloc(block_bytes)).collect();
    blocks.iter_mut().for_each(|block| block.fill(0));
    let threads = if Request::next_is(&stream, PUT)? { WRITES } else { 1 };
    let replies = &Arc::new(Mutex::new(stream.try_clone()?));
    let receiver = &Mutex::new(stream);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            let mut block = blocks.pop().ok_or("no memory for a block")?;
            scope.spawn(move || or_exit(serve(receiver, &mut block, file, written, replies)));
        }
        Ok(())
    })
}

fn serve(
    receiver: &Mutex<TcpStream>,
    block: &mut [u8],
    file: &File,
    written: &Sender<Written>,
    replies: &Written,
) -> Fallible<()> {
    loop {
        let mut stream = receiver.lock().map_err(|_| "another thread has panicked")?;
        let Some(request) = Request::receive(&mut stream)? else { return Ok(()) };
        let at = request.slot * block.len() as u64;
        if request.kind == GET {
            file.read_exact_at(block, at)?;
            stream.write_all(block)?;
            continue;
        }
        let mut crc = 0;
        for (i, segment) in block.chunks_mut(SEGMENT_BYTES).enumerate() {
            stream.read_exact(segment)?;
            crc = if i == 0 { crc32c(segment) } else { crc32c_append(crc, segment) };
        }
        if crc != request.crc {
            return Err(format!("block for slot {}: CRC32C mismatch", request.slot).into());
        }
        drop(stream);
        file.write_all_at(block, at)?;
        written.send(Arc::clone(replies))?;
    }
}

/// Flushes in groups. One flush covers every write that completed before the flush began.
fn flusher(file: &File, waiting: &Receiver<Written>) {
    while let Ok(first) = waiting.recv() {
        let mut group = vec![first];
        group.extend(waiting.try_iter());
        or_exit(file.sync_data().map_err(Into::into));
        for replies in group {
            // Errors from disconnected clients are ignored.
            if let Ok(mut stream) = replies.lock() {
                let _ = stream.write_all(&[0; REPLY_BYTES]);
            }
        }
    }
}
