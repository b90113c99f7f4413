use bb_spool::{Event, Operation};

use super::*;

fn chunk(seed: u64, count: usize) -> (Chunk, Vec<Event>) {
    let mut random = fastrand::Rng::with_seed(seed);
    let events: Vec<Event> = (0..count)
        .map(|_| Event {
            operation: random.choice(Operation::ALL).copied().expect("a kind"),
            errno: random.u16(..3),
            thread: random.u32(..),
            file: random.u32(..2),
            start_ns: random.u64(..),
            duration_ns: random.u64(..) >> random.u32(..64),
            offset: random.u64(..) >> random.u32(..64),
            requested: random.u64(..1 << 20),
            bytes: random.u64(..1 << 20),
        })
        .collect();
    let mut calls = CallsWriter::default();
    events.iter().for_each(|event| calls.push(event));
    let (process, names) = (Some(Process::default()), vec![b"/a".to_vec(), b"/b\xff".to_vec()]);
    (Chunk { process, names, calls: Some(calls.finish()), ..Chunk::default() }, events)
}

fn read(bytes: &[u8]) -> (Vec<Chunk>, u64) {
    let mut reader = Reader::new(bytes);
    (std::iter::from_fn(|| reader.next_chunk().expect("reads")).collect(), reader.skipped)
}

#[test]
fn calls_survive_the_format_and_gzip_reads_it() {
    let (chunk, events) = chunk(1, 2_000);
    let member = encode(&chunk);
    assert_eq!(read(&member).0[0].calls.as_ref().unwrap().events(2).collect::<Vec<_>>(), events);
    let mut plain = Vec::new();
    std::io::Read::read_to_end(
        &mut flate2::read::MultiGzDecoder::new(&member.repeat(2)[..]),
        &mut plain,
    )
    .unwrap();
    assert_eq!(plain, chunk.encode_to_vec().repeat(2));
}

#[test]
fn cut_or_damaged_member_costs_only_itself() {
    let chunks = [1, 2, 3].map(|seed| chunk(seed, 5).0);
    let [first, second, third] = chunks.each_ref().map(encode);
    for at in 1..second.len() {
        assert_eq!(read(&[&first, &second[..at]].concat()), (chunks[..1].to_vec(), at as u64));
        let mut damaged = second.clone();
        damaged[at] ^= 1;
        for middle in [&second[..at], &damaged] {
            let (found, _) = read(&[&first, middle, &third].concat());
            assert_eq!([found.first(), found.last()], [chunks.first(), chunks.last()], "{at}");
        }
    }
}

#[test]
fn later_version_is_refused() {
    let mut member = encode(&Chunk::default());
    member[16] += 1;
    let error = Reader::new(&member[..]).next_chunk().unwrap_err();
    assert!(error.to_string().contains("format version 2"), "{error}");
}

#[global_allocator]
static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

fn sample_chunks() -> [Chunk; 3] {
    let (calls, events) = chunk(1, 12);
    let mut totals = Totals::default();
    events.iter().for_each(|event| totals.add(event, &mut Walk::default()));
    let sums = Chunk { calls: None, totals: vec![totals], dropped: 1, ..calls.clone() };
    let sample = Sample { unit: "B/s".into(), end_ns: 9, value: 1.5, ..Sample::default() };
    let (samples, notes, extents) = (vec![sample], vec!["note".into()], vec![Extent::default()]);
    [
        calls,
        sums,
        Chunk { names: vec![b"/c".to_vec()], samples, notes, extents, ..Chunk::default() },
    ]
}

/// The corpus of `trace` also shows that version 1 stays readable.
#[test]
fn fuzz_trace() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let run = |bytes: &[u8]| {
        if !matches!(Reader::new(bytes).next_chunk(), Ok(Some(_))) {
            return false;
        }
        std::os::unix::fs::FileExt::write_all_at(file.as_file(), bytes, 0).unwrap();
        file.as_file().set_len(bytes.len() as u64).unwrap();
        crate::report::render_all(file.path()).is_ok_and(|skipped| skipped == 0)
    };
    let target = |name, seeds, run| bb_fuzz::Target {
        name,
        crate_dir: env!("CARGO_MANIFEST_DIR"),
        seeds,
        repair: None,
        memory_bytes_max: (16 << 20, 1_000),
        run,
    };
    let whole: Vec<u8> = sample_chunks().iter().flat_map(encode).collect();
    target(
        "trace",
        vec![("bad-cut", whole[..whole.len() - 1].to_vec()), ("good-version-1", whole)],
        &run,
    )
    .check();
    // These mutations get past the compression and the checksum.
    let names = ["good-calls", "good-sums", "good-host"].into_iter();
    let framed = |bytes: &[u8]| run(&member::frame(bytes).repeat(2));
    target(
        "chunk",
        names.zip(sample_chunks().map(|chunk| chunk.encode_to_vec())).collect(),
        &framed,
    )
    .check();
}
