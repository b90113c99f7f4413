//! Writes to a buffer that has no free space.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::DeviceState;

use crate::fake::{quick, run};
use crate::files::{open, pattern};

#[test]
fn full_buffer_waits_then_fails_only_that_file_with_enospc() {
    run(10, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let (file, other) = (open(&client, "/f").await, open(&client, "/g").await);
        fake.state.borrow_mut().full = true;
        file.pwrite(&pattern(1, 100_000), 0).await.expect("is buffered");
        let started = rt.now();
        let error = file.fsync().await.expect_err("full");
        assert_eq!(error.errno(), libc::ENOSPC);
        assert!(rt.now().since(started) >= Duration::from_secs(120));
        assert_eq!(file.fsync().await.expect_err("again, until close").errno(), libc::ENOSPC);
        fake.state.borrow_mut().full = false;
        other.pwrite(&pattern(2, 100_000), 0).await.expect("writes");
        other.fsync().await.expect("its own errors only");
        assert_eq!(file.close().await.expect_err("reported at close").errno(), libc::ENOSPC);
        let file = open(&client, "/f").await;
        file.pwrite(&pattern(3, 100_000), 0).await.expect("writes");
        file.close().await.expect("close cleared the error");
    });
}

#[test]
fn full_buffer_reports_enospc_if_a_device_fails_near_the_deadline() {
    for step in 0..40 {
        run(step, |rt, fake| async move {
            let client = fake.client(quick()).await;
            let file = open(&client, "/f").await;
            fake.state.borrow_mut().full = true;
            file.pwrite(&pattern(1, 100_000), 0).await.expect("is buffered");
            let (clock, cluster) = (rt.clone(), fake.clone());
            // The device failure forces a restart with a smaller geometry, just before the
            // deadline.
            rt.spawn(async move {
                clock.sleep(Duration::from_millis(119_000 + step * 25)).await;
                cluster.change_map(|map| {
                    map.devices[..2].iter_mut().for_each(|d| d.state = DeviceState::Failed.into());
                });
            });
            let error = file.fsync().await.expect_err("full");
            assert_eq!(error.errno(), libc::ENOSPC, "step {step}: {error}");
        });
    }
}

#[test]
fn freed_space_unblocks_writers() {
    run(11, |rt, fake| async move {
        let client = fake.client(quick()).await;
        let file = Rc::new(open(&client, "/f").await);
        fake.state.borrow_mut().full = true;
        let f = file.clone();
        let write = rt.spawn(async move {
            f.pwrite(&pattern(1, 20 << 20), 0).await.expect("writes");
            f.fsync().await.expect("fsyncs");
        });
        rt.sleep(Duration::from_secs(60)).await;
        assert!(!write.is_finished(), "exceeds the write buffer");
        fake.state.borrow_mut().full = false;
        write.await.expect("runs");
    });
}
