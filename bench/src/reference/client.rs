//! The reference client for large transfers. A writer copies application data into blocks, seals
//! them and sends them to N+K servers. It fills the next group while earlier ones are in flight. A
//! reader fetches, verifies and copies the data blocks.

use std::collections::VecDeque;
use std::io::{BufRead, Read};
use std::net::TcpStream;
use std::time::Duration;

use bb_erasure::{
    Codec, Geometry, Shift, crc32c, crc32c_append, crc32c_combined, default_codec, seal,
};

use super::wire::{Aligned, GET, PUT, REPLY_BYTES, Request, tune};
use super::{Fallible, GROUP_BYTES, Layout, SEGMENT_BYTES, or_exit};
use crate::process::Counters;

/// The client library's checksum chunk size.
const CHUNK_BYTES: usize = 16 << 10;
/// Groups in flight. This equals what one file gets with the library's default buffers.
const GROUPS_IN_FLIGHT: usize = 11;
/// The byte that fills a data block after its group number.
const FILL_BYTE: u8 = 7;

/// Parameters of one client process.
#[derive(Clone, Debug)]
pub struct BlockTask {
    /// N+K.
    pub geometry: Geometry,
    /// This client's number.
    pub rank: u64,
    /// Number of clients.
    pub ranks: u64,
    /// Bytes to write or read.
    pub bytes: u64,
    /// Server addresses.
    pub servers: Vec<String>,
    /// Read the data of an earlier write run instead of writing.
    pub read: bool,
}

struct Client {
    task: BlockTask,
    streams: Vec<TcpStream>,
    groups: u64,
    locations: Vec<(usize, u64)>,
    block_bytes: usize,
}

/// Runs a client for large transfers, with the protocol of bench/c/load on standard input and
/// output.
///
/// # Errors
/// Fails on a network error or a checksum mismatch.
pub fn client(task: BlockTask) -> Fallible<()> {
    let mut streams = Vec::new();
    for address in &task.servers {
        let stream = TcpStream::connect(address)?;
        tune(&stream)?;
        streams.push(stream);
    }
    let BlockTask { geometry, ranks, bytes, .. } = task;
    let layout = Layout { geometry, servers: streams.len(), ranks, bytes };
    let (groups, locations) = (layout.groups(), layout.locations(task.rank));
    let block_bytes = GROUP_BYTES / task.geometry.data();
    let mut client = Client { task, streams, groups, locations, block_bytes };
    run(|| {
        let bytes = if client.task.read { client.read()? } else { client.write()? };
        Ok(Completed { bytes, ops: bytes >> 20, latencies_ns: Vec::new() })
    })
}

/// The work that a client process completed.
#[derive(Default)]
pub struct Completed {
    /// Application bytes.
    pub bytes: u64,
    /// Operations.
    pub ops: u64,
    /// Latency of each operation, if operations are timed.
    pub latencies_ns: Vec<f64>,
}

/// Prints "ready", waits for a line of input, runs `work`, and prints the same JSON as
/// bench/c/load.
pub fn run(work: impl FnOnce() -> Fallible<Completed>) -> Fallible<()> {
    println!("ready");
    std::io::stdin().lock().read_line(&mut String::new())?;
    let (before, start) = (Counters::of(std::process::id()), monotonic()?);
    let Completed { bytes, ops, latencies_ns } = work()?;
    let end = monotonic()?;
    let Counters { cpu_seconds, peak_kib, .. } = Counters::of(std::process::id()).since(&before);
    let mut buckets = std::collections::BTreeMap::new();
    for ns in latencies_ns {
        // Bucket b counts latencies of up to 2^(b/32) nanoseconds.
        *buckets.entry(format!("{:.0}", (ns.max(1.0).log2() * 32.0).ceil())).or_insert(0_u64) += 1;
    }
    let histogram: Vec<String> = buckets.iter().map(|(b, n)| format!("[{b},{n}]")).collect();
    println!(
        "{{\"start\":{start:.9},\"end\":{end:.9},\"bytes\":{bytes},\"ops\":{ops},\"user\":{cpu_seconds:.6},\
         \"system\":0,\"peak_kib\":{peak_kib},\"histogram\":[{}]}}",
        histogram.join(",")
    );
    Ok(())
}

impl Client {
    /// Returns the server and slot of block `index` of a group. Readers and writers agree on them.
    fn location(&self, group: u64, index: usize) -> Fallible<(usize, u64)> {
        Ok(self.locations[usize::try_from(group)? * self.task.geometry.total() + index])
    }

    fn write(&mut self) -> Fallible<u64> {
        let (codec, total) = (default_codec(self.task.geometry), self.task.geometry.total());
        let mut blocks: Vec<_> = (0..total).map(|_| Aligned::new(self.block_bytes)).collect();
        let mut user = Aligned::new(1 << 20);
        user.bytes_mut().fill(FILL_BYTE);
        let mut in_flight: VecDeque<usize> = VecDeque::new();
        for group in 0..self.groups {
            let crcs = self.fill(codec, &mut blocks, user.bytes(), group)?;
            // Make room for this group. Replies are identical, so each one counts for the server's
            // oldest block.
            for server in
                in_flight.drain(..in_flight.len().saturating_sub((GROUPS_IN_FLIGHT - 1) * total))
            {
                self.streams[server].read_exact(&mut [0; REPLY_BYTES])?;
            }
            for index in 0..total {
                let (server, slot) = self.location(group, index)?;
                let request = Request { kind: PUT, slot, crc: crcs[index] };
                request.send(&mut self.streams[server], blocks[index].bytes())?;
                in_flight.push_back(server);
            }
        }
        for server in in_flight {
            self.streams[server].read_exact(&mut [0; REPLY_BYTES])?;
        }
        Ok(self.groups * GROUP_BYTES as u64)
    }

    /// Copies in the application's 1 MiB writes and seals the group.
    fn fill(
        &self,
        codec: &dyn Codec,
        blocks: &mut [Aligned],
        user: &[u8],
        group: u64,
    ) -> Fallible<Vec<u32>> {
        let (data, parity) = blocks.split_at_mut(self.task.geometry.data());
        for block in data.iter_mut().map(Aligned::bytes_mut) {
            block.copy_from_slice(&user[..self.block_bytes]);
            block[..8].copy_from_slice(&group.to_le_bytes());
        }
        let data: Vec<&[u8]> = data.iter().map(Aligned::bytes).collect();
        let mut parity: Vec<&mut [u8]> = parity.iter_mut().map(Aligned::bytes_mut).collect();
        let crcs = seal(codec, self.task.geometry, &data, &mut parity, CHUNK_BYTES)?;
        Ok(crcs.blocks().to_vec())
    }

    /// Reads with one thread per server, so that each block is processed while it is in the CPU
    /// cache.
    fn read(&mut self) -> Fallible<u64> {
        // Burstbay's servers store the checksums that arrive with a block, and compute none when
        // they send it. The reference servers store none, so the reader derives them from the known
        // content.
        let rest = vec![FILL_BYTE; self.block_bytes - size_of::<u64>()];
        let (crc_of_rest, shift) = (crc32c(&rest), Shift::of_bytes(rest.len()));
        let mut wanted = vec![Vec::new(); self.streams.len()];
        for group in 0..self.groups {
            let crc = crc32c_combined(crc32c(&group.to_le_bytes()), crc_of_rest, shift);
            for index in 0..self.task.geometry.data() {
                let (server, slot) = self.location(group, index)?;
                wanted[server].push(Request { kind: GET, slot, crc });
            }
        }
        let block_bytes = self.block_bytes;
        std::thread::scope(|scope| {
            for (stream, wanted) in self.streams.iter_mut().zip(&wanted) {
                scope.spawn(move || or_exit(fetch(stream, wanted, block_bytes)));
            }
        });
        Ok(self.groups * GROUP_BYTES as u64)
    }
}

/// Receives blocks one at a time, verifying and copying each in segments.
fn fetch(stream: &mut TcpStream, wanted: &[Request], block_bytes: usize) -> Fallible<()> {
    let (mut segment, mut user) =
        (Aligned::new(SEGMENT_BYTES.min(block_bytes)), Aligned::new(block_bytes));
    let (segment, user) = (segment.bytes_mut(), user.bytes_mut());
    for request in wanted {
        request.send(stream, &[])?;
        let mut crc = 0;
        for part in user.chunks_mut(segment.len()) {
            stream.read_exact(segment)?;
            crc = crc32c_append(crc, segment);
            part.copy_from_slice(segment);
        }
        if crc != request.crc {
            return Err(format!("block in slot {}: CRC32C mismatch", request.slot).into());
        }
        std::hint::black_box(&user);
    }
    Ok(())
}

/// Returns CLOCK_MONOTONIC in seconds. All processes of the machine share this clock.
pub fn monotonic() -> Fallible<f64> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Ok(Duration::try_from(time)?.as_secs_f64())
}
