//! The skeleton's client: copies what the application gave into blocks, seals them, sends them to
//! N+K servers; while groups are under way the next one is filled. And the way back.

use std::collections::VecDeque;
use std::io::{BufRead, Read};
use std::net::TcpStream;
use std::time::Duration;

use bb_erasure::{
    Codec, Geometry, Shift, crc32c, crc32c_append, crc32c_combined, default_codec, seal,
};

use super::wire::{ANSWER, Aligned, GET, PUT, Request, tune};
use super::{Fallible, GROUP_BYTES, Layout, PIECE, or_exit};
use crate::process::Counters;

/// As the client library has them.
const CHUNK_BYTES: usize = 16 << 10;
/// Groups without an answer: what a file has with the library's default buffers.
const UNDER_WAY: usize = 11;
/// What a block of data is full of, behind the number of its group.
const FILLING: u8 = 7;

/// Which client it is, and what it shall do.
#[derive(Clone, Debug)]
pub struct Task {
    /// N+K.
    pub geometry: Geometry,
    /// Its number.
    pub rank: u64,
    /// How many clients there are.
    pub ranks: u64,
    /// Bytes to write or read.
    pub bytes: u64,
    /// Where the servers are.
    pub servers: Vec<String>,
    /// Read what was written before.
    pub read: bool,
}

struct Client {
    task: Task,
    streams: Vec<TcpStream>,
    groups: u64,
    places: Vec<(usize, u64)>,
    block_bytes: usize,
}

/// Says "ready", waits for a line, works, prints what bench/c/load prints.
///
/// # Errors
/// Of the network.
pub fn client(task: Task) -> Fallible<()> {
    let mut streams = Vec::new();
    for address in &task.servers {
        let stream = TcpStream::connect(address)?;
        tune(&stream)?;
        streams.push(stream);
    }
    let Task { geometry, ranks, bytes, .. } = task;
    let layout = Layout { geometry, servers: streams.len(), ranks, bytes };
    let (groups, places) = (layout.groups(), layout.places(task.rank));
    let block_bytes = GROUP_BYTES / task.geometry.data();
    let mut client = Client { task, streams, groups, places, block_bytes };
    run(|| {
        let bytes = if client.task.read { client.read()? } else { client.write()? };
        Ok(Done { bytes, ops: bytes >> 20, latencies_ns: Vec::new() })
    })
}

/// What a client process did.
#[derive(Default)]
pub struct Done {
    /// Of the application's.
    pub bytes: u64,
    /// Its operations.
    pub ops: u64,
    /// Of single ones, where they are timed.
    pub latencies_ns: Vec<f64>,
}

/// Says "ready", waits for a line, works, prints what bench/c/load prints.
pub fn run(work: impl FnOnce() -> Fallible<Done>) -> Fallible<()> {
    println!("ready");
    std::io::stdin().lock().read_line(&mut String::new())?;
    let (before, start) = (Counters::of(std::process::id()), monotonic()?);
    let Done { bytes, ops, latencies_ns } = work()?;
    let end = monotonic()?;
    let Counters { cpu_seconds, peak_kib, .. } = Counters::of(std::process::id()).since(&before);
    let mut buckets = std::collections::BTreeMap::new();
    for ns in latencies_ns {
        // Bucket b: up to 2^(b/32) nanoseconds.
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
    /// Server and slot of the block with that index of a group: the same for reader and writer.
    fn place(&self, group: u64, index: usize) -> Fallible<(usize, u64)> {
        Ok(self.places[usize::try_from(group)? * self.task.geometry.total() + index])
    }

    fn write(&mut self) -> Fallible<u64> {
        let (codec, total) = (default_codec(self.task.geometry), self.task.geometry.total());
        let mut blocks: Vec<_> = (0..total).map(|_| Aligned::new(self.block_bytes)).collect();
        let mut user = Aligned::new(1 << 20);
        user.bytes_mut().fill(FILLING);
        let mut under_way: VecDeque<usize> = VecDeque::new();
        for group in 0..self.groups {
            let crcs = self.fill(codec, &mut blocks, user.bytes(), group)?;
            // Room for this one. Answers are all alike: any of a server's stands for its oldest block.
            for server in under_way.drain(..under_way.len().saturating_sub((UNDER_WAY - 1) * total))
            {
                self.streams[server].read_exact(&mut [0; ANSWER])?;
            }
            for index in 0..total {
                let (server, slot) = self.place(group, index)?;
                let request = Request { what: PUT, slot, crc: crcs[index] };
                request.send(&mut self.streams[server], blocks[index].bytes())?;
                under_way.push_back(server);
            }
        }
        for server in under_way {
            self.streams[server].read_exact(&mut [0; ANSWER])?;
        }
        Ok(self.groups * GROUP_BYTES as u64)
    }

    /// The application's calls of 1 MiB, and the seal.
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

    /// A thread for each server: a block is taken when it comes, while it is warm.
    fn read(&mut self) -> Fallible<u64> {
        // Burstbay's servers keep the checksums that blocks came with, and compute none to send them.
        // These keep nothing, so the reader has them from what was written.
        let rest = vec![FILLING; self.block_bytes - size_of::<u64>()];
        let (crc_of_rest, shift) = (crc32c(&rest), Shift::of_bytes(rest.len()));
        let mut wanted = vec![Vec::new(); self.streams.len()];
        for group in 0..self.groups {
            let crc = crc32c_combined(crc32c(&group.to_le_bytes()), crc_of_rest, shift);
            for index in 0..self.task.geometry.data() {
                let (server, slot) = self.place(group, index)?;
                wanted[server].push(Request { what: GET, slot, crc });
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

/// One block after the other: received, checked and copied to the application, piece by piece.
fn fetch(stream: &mut TcpStream, wanted: &[Request], block_bytes: usize) -> Fallible<()> {
    let (mut piece, mut user) = (Aligned::new(PIECE.min(block_bytes)), Aligned::new(block_bytes));
    let (piece, user) = (piece.bytes_mut(), user.bytes_mut());
    for request in wanted {
        request.send(stream, &[])?;
        let mut crc = 0;
        for part in user.chunks_mut(piece.len()) {
            stream.read_exact(piece)?;
            crc = crc32c_append(crc, piece);
            part.copy_from_slice(piece);
        }
        if crc != request.crc {
            return Err("a block is not what was written".into());
        }
        std::hint::black_box(&user);
    }
    Ok(())
}

/// CLOCK_MONOTONIC, which all processes of the machine share.
pub fn monotonic() -> Fallible<f64> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Ok(Duration::try_from(time)?.as_secs_f64())
}
