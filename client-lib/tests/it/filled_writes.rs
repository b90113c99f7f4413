//! Writes whose data is copied into the client's buffers in advance, as the mount does.

use bb_client::{Client, ClientOptions, File, WriteBuffers};
use bb_runtime::BufPool;

use crate::fake::{RDWR_CREATE, run};

const MIB: usize = 1 << 20;
const FILE_BYTES: usize = 20 * MIB;

async fn write(file: &File, buffers: Option<&WriteBuffers>, data: &[u8], offset: u64) {
    let written = match buffers.and_then(|buffers| buffers.fill(data, offset)) {
        Some(filled) => file.pwrite_filled(None, filled, offset).await,
        None => file.pwrite(data, offset).await,
    };
    assert_eq!(written.expect("writes"), data.len());
}

/// Makes writes of these offsets and lengths, verifies the file, and returns the copies per byte.
fn copies_of(seed: u64, geometry: &str, writes: Vec<(usize, usize)>) -> f64 {
    let options = ClientOptions { geometry: geometry.parse().ok(), ..ClientOptions::default() };
    let (result, copies) = std::sync::mpsc::channel();
    run(seed, |rt, fake| async move {
        let pool = BufPool::new(32 * MIB, false).expect("memory");
        let connect =
            Client::connect(rt, pool.clone(), fake.caller(), vec!["server".into()], options);
        let client = connect.await.expect("connects");
        let file = client.open(b"/file", RDWR_CREATE, 0o644).await.expect("opens");
        let mut random = fastrand::Rng::with_seed(seed);
        let mut model = Vec::new();
        let mut buffers = None;
        for &(offset, len) in &writes {
            model.resize(model.len().max(offset + len), 0);
            random.fill(&mut model[offset..][..len]);
            write(&file, buffers.as_ref(), &model[offset..][..len], offset as u64).await;
            buffers = file.write_buffers((offset + len) as u64);
        }
        let written: usize = writes.iter().map(|(_, len)| len).sum();
        result.send(client.copied_bytes() as f64 / written as f64).expect("received");
        for _buffered_then_stored in 0..2 {
            let mut found = vec![0; model.len() + 1];
            let len = file.pread(&mut found, 0).await.expect("reads");
            assert!(found[..len] == model, "seed {seed}");
            file.fsync().await.expect("syncs");
        }
    });
    copies.recv().expect("a result")
}

#[test]
fn sequential_writes_are_copied_once() {
    // The kernel shortens the first request for a buffer that is not page-aligned.
    for first in [MIB, MIB - 16, 20_000] {
        let rest = (first..FILE_BYTES).step_by(MIB).map(|offset| (offset, MIB));
        let copies = copies_of(1, "2+1", std::iter::once((0, first)).chain(rest).collect());
        assert!(copies < 1.03, "{copies} copies after {first} bytes");
    }
}

#[test]
fn any_order_of_writes_gives_the_right_file() {
    for seed in 0..12 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut end: usize = 0;
        let next = |_| {
            let offsets = [end, end, end.saturating_sub(MIB), random.usize(..FILE_BYTES)];
            let offset = offsets[random.usize(..4)];
            let len = [MIB, random.usize(1..2 * MIB), random.usize(1..9000)][random.usize(..3)];
            end = offset + len;
            (offset, len)
        };
        let geometry = if seed % 2 == 0 { "2+1" } else { "4+1" };
        assert!(copies_of(seed, geometry, (0..30).map(next).collect()) < 2.2);
    }
}
