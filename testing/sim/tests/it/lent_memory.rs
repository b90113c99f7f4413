//! Reads into registered memory over verbs, while RDMA writes arrive late or corrupted.

use std::time::Duration;

use bb_client::ClientOptions;
use bb_proto::RailTraffic;
use bb_runtime::{Executor, RegisteredMemory, Rt};
use bb_sim::scale::ScaleSpec;
use bb_sim::world::{Setup, World};
use bb_transport::sim::SimNetConfig;

const FILE_BYTES: usize = 8 << 20;
const LATE_MAX: Duration = Duration::from_secs(4);

/// Returns whether the memory has changed after a read had returned.
async fn has_late_write(rt: &Rt, memory: &mut [u8]) -> bool {
    let spec = ScaleSpec { servers: 4, partitions: 4, ..ScaleSpec::default() };
    let world = World::new(rt, Setup { rails: &[RailTraffic::All], ..spec.setup(rt) });
    world.start_cluster(0).await.expect("starts");
    let options = ClientOptions { read_ahead_bytes: 0, ..ClientOptions::default() };
    let client = &world.connect_with(options, 64 << 20).await.expect("connects").client;
    let contents: Vec<u8> = (0..FILE_BYTES as u64 / 8).flat_map(u64::to_le_bytes).collect();
    let file = client.open(b"/file", libc::O_RDWR | libc::O_CREAT, 0o644).await.expect("opens");
    file.pwrite(&contents, 0).await.expect("writes");
    file.fsync().await.expect("syncs");
    let registered = RegisteredMemory::new(memory.as_mut_ptr(), memory.len());
    let read = async |out: &mut [u8], offset: usize| {
        // SAFETY: the future runs to its end.
        let read = unsafe { file.pread_in_place(out, offset as u64, Some(registered.clone())) };
        assert_eq!(read.await.expect("reads"), out.len());
        assert!(*out == contents[offset..][..out.len()], "wrong data at {offset}");
    };
    read(memory, 0).await;
    assert_eq!(client.copied_bytes(), FILE_BYTES as u64, "only the write has copied");
    world.net.set_config(SimNetConfig {
        late_write_ppm: 150_000,
        late_max: LATE_MAX,
        corrupt_payload_ppm: 10_000,
        ..SimNetConfig::fault_free()
    });
    let blank = vec![0; FILE_BYTES];
    for _ in 0..40 {
        let offset = usize::try_from(world.draw(FILE_BYTES as u64 / 2)).expect("small");
        read(&mut memory[..3 << 20], offset).await;
        memory.copy_from_slice(&blank);
        rt.sleep(LATE_MAX).await;
        if *std::hint::black_box(&*memory) != blank {
            return true;
        }
    }
    assert!(client.statistics().hedges_won > 0);
    false
}

#[test]
fn invariant_6_hedged_read_returns_only_after_its_late_write() {
    let mut memory = vec![0; FILE_BYTES];
    let executor = Executor::simulated(1);
    assert!(!executor.block_on(Box::pin(has_late_write(&executor.rt(), &mut memory))));
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::ReturnLentMemoryEarly.inject();
        let executor = Executor::simulated(1);
        assert!(executor.block_on(Box::pin(has_late_write(&executor.rt(), &mut memory))));
    }
}
