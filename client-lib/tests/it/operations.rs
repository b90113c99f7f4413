//! Waiting for residency operations.

use std::time::Duration;

use bb_client::ClientOptions;
use bb_proto::meta::Residency;

use crate::fake::{quick, run};

const TIMEOUT: Duration = Duration::from_millis(500);

#[test]
fn long_operation_survives_failovers_that_are_far_apart() {
    run(19, |rt, fake| async move {
        let client = fake.client(ClientOptions { command_timeout: TIMEOUT, ..quick() }).await;
        let file = client.open(b"/f", libc::O_RDWR | libc::O_CREAT, 0o644).await.expect("opens");
        let operation = file.start(Residency::Sync, 0, 0, 0).await.expect("starts");
        let (start, mut failovers) = (rt.now(), 0);
        let fail_over = |_: &_| {
            let operations = &mut fake.state.borrow_mut().operations;
            if failovers == 2 {
                return;
            }
            if rt.now().since(start) >= TIMEOUT * 2 * failovers {
                failovers += 1;
                operations.clear();
            }
            // The fake ends an operation at the third query.
            operations.values_mut().for_each(|queries| *queries %= 2);
        };
        operation.wait(fail_over).await.expect("ends");
        assert_eq!(failovers, 2);
    });
}

#[test]
fn operation_that_is_cancelled_during_a_handover_ends_as_cancelled() {
    for fenced_polls in [2, u32::MAX] {
        crate::fake::run(1, |_, fake| async move {
            let client = fake.client(bb_client::ClientOptions::default()).await;
            let file = client.open(b"/f", crate::fake::RDWR_CREATE, 0o644).await.expect("opens");
            let sync = file.start(bb_proto::meta::Residency::Sync, 0, 0, 0).await.expect("starts");
            fake.state.borrow_mut().fenced_polls = fenced_polls;
            sync.cancel().await.expect("is sent");
            assert_eq!(sync.wait(|_| ()).await.expect_err("ends").errno(), libc::ECANCELED);
        });
    }
}
