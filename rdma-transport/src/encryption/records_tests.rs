//! Tests of the record layer, with that of rustls as the peer.

use std::io::{Read, Write};

use proptest::prelude::*;
use rustls::Connection;

use super::*;
use crate::encryption::{Handshake, Keys, Side};

/// Runs each part on a thread of its own, the last one first.
struct Threads;

impl Workers for Threads {
    fn share(&self, _bytes: usize, parts: usize, work: &(dyn Fn(usize) + Sync)) {
        std::thread::scope(|scope| {
            for part in (0..parts).rev() {
                scope.spawn(move || work(part));
            }
        });
    }
}

fn connect() -> (Sealer, Opener, Connection) {
    let keys = Keys::new(None);
    let mut client = Handshake::new(&keys, Side::Connecting).unwrap();
    let mut server = Handshake::new(&keys, Side::Accepting).unwrap();
    while !server.is_complete() {
        server.feed(&client.output().unwrap()).unwrap();
        client.feed(&server.output().unwrap()).unwrap();
    }
    let (sealer, opener) = client.finish().unwrap();
    let mut peer = server.into_rustls();
    peer.set_buffer_limit(None);
    (sealer, opener, peer)
}

fn seal(sealer: &mut Sealer, parts: &[&[u8]], workers: Option<&dyn Workers>) -> Vec<u8> {
    let contents: Vec<&[u8]> = parts.iter().flat_map(|part| contents(part)).collect();
    sealer.seal(&contents, workers, Vec::with_capacity).unwrap().flatten().collect()
}

fn open(
    opener: &mut Opener,
    mut wire: &mut [u8],
    room_bytes: usize,
    workers: Option<&dyn Workers>,
) -> Result<Vec<u8>, LinkError> {
    let mut all = Vec::new();
    let mut out = vec![0; room_bytes];
    while let Some(bytes) = record_bytes(wire)?.filter(|bytes| *bytes <= wire.len()) {
        let opened = opener.open_into(wire, &mut out, workers)?;
        all.extend(&out[..opened.content_bytes]);
        wire = &mut wire[opened.wire_bytes..];
        if opened.wire_bytes == 0 {
            let content = opener.open_in_place(&mut wire[..bytes])?;
            all.extend(&wire[content]);
            wire = &mut wire[bytes..];
        }
    }
    Ok(all)
}

fn peer_reads(peer: &mut Connection, mut wire: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    while !wire.is_empty() {
        peer.read_tls(&mut wire).unwrap();
        peer.process_new_packets().unwrap();
        let end = peer.reader().read_to_end(&mut all).unwrap_err();
        assert_eq!(end.kind(), std::io::ErrorKind::WouldBlock);
    }
    all
}

fn peer_writes(peer: &mut Connection, data: &[u8]) -> Vec<u8> {
    peer.writer().write_all(data).unwrap();
    let mut wire = Vec::new();
    while peer.wants_write() {
        peer.write_tls(&mut wire).unwrap();
    }
    wire
}

fn size() -> impl Strategy<Value = usize> {
    prop_oneof![1..8_usize, 16_380..16_390_usize, Just(RUN_BYTES), 1..200_000_usize]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn rustls_and_this_layer_read_each_other_across_key_updates(
        messages in prop::collection::vec((size(), any::<bool>()), 1..5),
        room_bytes in size(),
        has_threads: bool,
    ) {
        let workers = has_threads.then_some(&Threads as &dyn Workers);
        let (mut sealer, mut opener, mut peer) = connect();
        let mut expected = Vec::new();
        let mut wire = Vec::new();
        for (len, updates) in messages {
            let data: Vec<u8> = (0..=250).cycle().skip(len % 251).take(len).collect();
            if updates {
                peer.refresh_traffic_keys().unwrap();
            }
            wire.extend(peer_writes(&mut peer, &data));
            expected.extend(data);
        }
        prop_assert!(open(&mut opener, &mut wire, room_bytes, workers).unwrap() == expected);
        let (head, payload) = expected.split_at(expected.len().min(50));
        let wire = seal(&mut sealer, &[head, payload], workers);
        prop_assert!(peer_reads(&mut peer, &wire) == expected);
    }
}

#[test]
fn key_is_updated_at_its_limit_and_on_request() {
    let (mut sealer, mut opener) = directions([1; 32], [1; 32]);
    sealer.key.sequence = RECORDS_PER_KEY - 1;
    opener.key.sequence = RECORDS_PER_KEY - 1;
    let mut wire = seal(&mut sealer, &[b"old key, "], None);
    wire.extend(seal(&mut sealer, &[b"new key"], None));
    assert_eq!(open(&mut opener, &mut wire, 64, None).unwrap(), b"old key, new key");
    assert_eq!((sealer.key.sequence, opener.key.sequence), (1, 1));

    let (mut sealer, mut opener, mut peer) = connect();
    let first_secret = sealer.key.secret;
    peer.refresh_traffic_keys().unwrap();
    open(&mut opener, &mut peer_writes(&mut peer, b"request"), 64, None).unwrap();
    assert_eq!(peer_reads(&mut peer, &seal(&mut sealer, &[b"reply"], None)), b"reply");
    assert_ne!(sealer.key.secret, first_secret);
}

#[test]
fn changed_replayed_and_reordered_records_are_rejected() {
    let data = vec![7; 3 * RUN_BYTES];
    const RECORD: usize = OVERHEAD_BYTES + CONTENT_BYTES_MAX;
    let changes: [fn(&mut [u8]); 5] = [
        |wire| wire[0] ^= 1,
        |wire| wire[5 * RECORD + 100] ^= 1,
        |wire| wire[12 * RECORD - 1] ^= 1,
        |wire| wire.copy_within(..RECORD, RECORD),
        |wire| wire.rotate_left(4 * RECORD),
    ];
    for change in changes {
        for workers in [None, Some(&Threads as &dyn Workers)] {
            for room_bytes in [100, data.len()] {
                let (mut sealer, mut opener) = directions([1; 32], [1; 32]);
                let mut wire = seal(&mut sealer, &[&data], workers);
                change(&mut wire);
                assert!(open(&mut opener, &mut wire, room_bytes, workers).is_err());
            }
        }
    }
}

#[test]
fn session_of_another_process_encrypts_nothing() {
    let (mut sealer, _) = directions([1; 32], [2; 32]);
    sealer.pid += 1;
    assert!(sealer.seal(&[b"data"], None, Vec::with_capacity).is_err());
}

fn sealed_sample() -> Vec<u8> {
    seal(&mut directions([1; 32], [1; 32]).0, &[b"a", &[2; 100]], None)
}

bb_fuzz::parser!(fuzz_sealed_records, [sealed_sample()], |bytes: bytes| {
    let (_, mut opener) = directions([1; 32], [1; 32]);
    open(&mut opener, &mut bytes.to_vec(), 128, None).is_ok()
});
