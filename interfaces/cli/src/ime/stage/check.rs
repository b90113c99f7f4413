//! `--check`, which also works while the cluster is down.

use std::time::Duration;

use bb_staging::session::Session;
use futures_util::FutureExt;

use crate::ime::arguments::Common;
use crate::ime::connect::configure;
use crate::{console, report};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls `check` with a session, or without one if the cluster does not reply soon. Returns the
/// number of failures.
pub fn run(common: &Common, check: &impl AsyncFn(Option<&Session>)) -> u64 {
    match configure(common) {
        Ok((mut connection, earlier_failures)) => {
            let timeout = connection.connect_timeout().min(CONNECT_TIMEOUT);
            connection.settings.options.connect_timeout = Some(timeout);
            let mut is_checked = false;
            let failures = console::run_on(&connection, async |session| {
                check(Some(session)).await;
                is_checked = true;
                session.failures()
            });
            if is_checked {
                return earlier_failures + failures;
            }
        }
        Err(error) if error.errno() == Some(libc::EHOSTUNREACH) => report::error(error),
        Err(error) => {
            report::error(error);
            return 1;
        }
    }
    report::warning(
        "without the cluster, only the syntax is checked, and a policy is read as it was last synced",
    );
    // Nothing waits without a session.
    u64::from(check(None).now_or_never().is_none())
}
