//! Periodic callbacks, for housekeeping that should not need a thread of its own.

use std::sync::Arc;
use std::time::Duration;

use super::Client;

impl Client {
    /// Calls `callback` once per `interval` until the client stops. It runs on the background
    /// thread, and may make any call. Other callbacks wait meanwhile.
    pub fn call_periodically(&self, interval: Duration, callback: fn()) {
        // The executor owns the task, so a strong reference would be a cycle.
        let shared = Arc::downgrade(&self.shared.shared);
        self.shared.shared.send(move |state| {
            let rt = state.client.inner.rt().clone();
            state.client.inner.rt().spawn(async move {
                loop {
                    rt.sleep(interval).await;
                    let Some(shared) = shared.upgrade() else { return };
                    shared.call_async(
                        |_| Box::pin(async { Ok(0) }),
                        Box::new(move |running| {
                            if running.is_ok() {
                                callback();
                            }
                        }),
                    );
                }
            });
        });
    }
}
