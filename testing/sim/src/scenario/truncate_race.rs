//! Several clients truncate one file and write to it at once. The consistency model judges each
//! byte alone, so this test checks what invariant 7 (truncate) promises across bytes: the writes of
//! a client that survive are a suffix of its writes, and the file ends with the last survivor.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{ClientOptions, Error};
use bb_transport::sim::SimNetConfig;
use futures_util::FutureExt;
use futures_util::future::join_all;

use crate::world::{ClientProcess, World};

const PATH: &[u8] = b"/truncate-race";
const WRITERS: usize = 3;
const RECORDS_PER_WRITER: usize = 24;
/// Small enough for an inline group. Several records need blocks.
const RECORD_BYTES: usize = 9_000;
/// The distance between records, which spreads them over four regions.
const STRIDE_BYTES: usize = 58_000;
const FILE_BYTES: usize = WRITERS * RECORDS_PER_WRITER * STRIDE_BYTES;
const TRUNCATES_PER_WRITER: usize = 2;
/// The longest delay of an ordinary message, and the unit of the clients' pauses.
const LATENCY_MAX: Duration = Duration::from_millis(4);

/// The state that the clients of one test share.
struct Race {
    world: Rc<World>,
    /// The size that every truncate sets.
    size: usize,
    /// The number of truncates that have not returned.
    truncates_left: Cell<usize>,
}

/// One write, whose bytes all have the value of its writer.
struct Record {
    offset: usize,
    /// The write began after every truncate had returned.
    is_late: bool,
}

/// Runs the test on a serving cluster, over a network that reorders messages.
///
/// # Errors
/// A description of the violated guarantee.
pub async fn run(world: &Rc<World>) -> Result<(), String> {
    let options = ClientOptions {
        command_timeout: Duration::from_secs(400),
        request_timeout: Duration::from_millis(500),
        ..ClientOptions::default()
    };
    let mut processes = Vec::new();
    for _ in 0..WRITERS {
        processes.push(world.connect(options.clone()).await?);
    }
    let size = if world.one_in(2) { 0 } else { draw(world, FILE_BYTES / 2) };
    let truncates_left = Cell::new(WRITERS * TRUNCATES_PER_WRITER);
    let race = Rc::new(Race { world: world.clone(), size, truncates_left });
    let mut offsets: Vec<usize> = (0..FILE_BYTES).step_by(STRIDE_BYTES).collect();
    for at in 1..offsets.len() {
        offsets.swap(at, draw(world, at + 1));
    }
    let network = world.net.config();
    world.net.set_config(SimNetConfig {
        latency_max: LATENCY_MAX,
        duplicate_ppm: 10_000,
        late_ppm: 5_000,
        late_max: Duration::from_secs(1),
        ..SimNetConfig::fault_free()
    });
    let shares = processes.iter().zip(offsets.chunks(RECORDS_PER_WRITER));
    let writers = (1..).zip(shares).map(|(value, (process, offsets))| {
        process.rt.spawn(write(race.clone(), process.clone(), value, offsets.to_vec()))
    });
    let written = join_all(writers).await;
    world.net.set_config(network);
    let contents = read_and_remove(&processes[0]).await.map_err(|error| error.to_string())?;
    for process in &processes {
        world.kill_client(process);
    }
    let mut expected_size = size;
    for (value, records) in (1..).zip(written) {
        let records = records.map_err(|error| error.to_string())?.map_err(|e| e.to_string())?;
        let end = check_writer(&contents, size, value, &records);
        expected_size = expected_size.max(end.map_err(|why| format!("writer {value}: {why}"))?);
    }
    if contents.len() == expected_size {
        return Ok(());
    }
    Err(format!("the size is {}, but the surviving data ends at {expected_size}", contents.len()))
}

fn draw(world: &World, bound: usize) -> usize {
    usize::try_from(world.draw(bound as u64)).unwrap_or(0)
}

/// Writes a record at each offset, and truncates the file before some of the first ones.
async fn write(
    race: Rc<Race>,
    process: Rc<ClientProcess>,
    value: u8,
    offsets: Vec<usize>,
) -> Result<Vec<Record>, Error> {
    let world = &race.world;
    let file = process.client.open(PATH, libc::O_WRONLY | libc::O_CREAT, 0o644).await?;
    let truncates_at = [(); TRUNCATES_PER_WRITER].map(|()| draw(world, RECORDS_PER_WRITER / 3));
    let mut records = Vec::new();
    for (index, offset) in offsets.into_iter().enumerate() {
        for _ in truncates_at.iter().filter(|at| **at == index) {
            file.truncate(race.size as u64).await?;
            race.truncates_left.set(race.truncates_left.get() - 1);
        }
        records.push(Record { offset, is_late: race.truncates_left.get() == 0 });
        file.pwrite(&[value; RECORD_BYTES], offset as u64).await?;
        if world.one_in(2) {
            // Seal the group without waiting for it, so that several are in flight.
            drop(file.fsync().now_or_never());
        }
        process.rt.sleep(LATENCY_MAX * u32::try_from(world.draw(5)).unwrap_or(0)).await;
    }
    file.close().await?;
    Ok(records)
}

async fn read_and_remove(process: &ClientProcess) -> Result<Vec<u8>, Error> {
    let file = process.client.open(PATH, libc::O_RDONLY, 0).await?;
    let mut contents = vec![0; FILE_BYTES];
    let len = file.pread(&mut contents, 0).await?;
    contents.truncate(len);
    file.close().await?;
    process.client.unlink(PATH).await?;
    Ok(contents)
}

/// Checks the records of one writer, and returns the end of those that survived.
fn check_writer(
    contents: &[u8],
    size: usize,
    value: u8,
    records: &[Record],
) -> Result<usize, String> {
    let mut survivors_end = 0;
    for (index, Record { offset, is_late }) in records.iter().enumerate() {
        let end = offset + RECORD_BYTES;
        let cut = size.clamp(*offset, end);
        let survived = |from, to| (from..to).all(|at| contents.get(at) == Some(&value));
        if !survived(*offset, cut) {
            return Err(format!("write {index} lost bytes below the truncated size {size}"));
        }
        if cut == end {
            continue;
        }
        if survived(cut, end) {
            survivors_end = survivors_end.max(end);
        } else if survivors_end > 0 {
            return Err(format!("write {index} is lost, but an earlier write survived"));
        } else if *is_late {
            return Err(format!("write {index} began after the last truncate, but is lost"));
        }
    }
    Ok(survivors_end)
}
