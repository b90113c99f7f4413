//! Checks that the input of a stage-in is still in the buffer at the end. The later files, or other
//! jobs, may have displaced the earlier ones.

use bb_client::{Error, File, Result};
use bb_staging::session::Session;
use bb_staging::store::tree::NAMESPACE_REQUESTS_MAX;
use futures_util::stream::{self, StreamExt};

use crate::output::{self, bytes, counted};
use crate::report;

/// Warns if the buffer lacks data of these files. The job can still run, so that is no failure.
pub async fn warn_if_evicted(session: &Session, paths: &[&[u8]]) {
    let measure = async |path: &[u8]| {
        let file = session.client.open(path, libc::O_RDONLY, 0).await?;
        let missing = missing_bytes(&file).await;
        file.close().await.and(missing)
    };
    let results = stream::iter(paths).map(async |path| (*path, measure(path).await));
    let mut results = results.buffered(NAMESPACE_REQUESTS_MAX);
    let (mut first, mut files, mut total) = (None, 0_u64, 0_u64);
    while let Some((path, result)) = results.next().await {
        match result {
            Ok(0) => {}
            Ok(missing) => {
                first.get_or_insert(path);
                (files, total) = (files + 1, total.saturating_add(missing));
            }
            Err(error) => {
                let (path, why) =
                    (output::path(&session.shown(path)), output::client_error(&error));
                report::warning(format_args!("cannot check that '{path}' is in the buffer: {why}"));
            }
        }
    }
    if let Some(first) = first {
        report::warning(format_args!(
            "the buffer no longer holds {} of {}, starting with '{}'; that data will be read from \
             the backing file system; see `bbctl df`",
            bytes(total),
            counted(files, "input file"),
            output::path(&session.shown(first))
        ));
    }
}

async fn missing_bytes(file: &File) -> Result<u64> {
    let state = file.fragment_statistics().await?;
    let held = state.bytes.unwrap_or_default();
    let held = held.dirty + held.pending + held.clean + held.deletable;
    let at_end =
        |error: Error| if error.errno() == libc::ENXIO { Ok(state.size) } else { Err(error) };
    // Holes need not be in the buffer.
    let (mut needed, mut offset) = (state.size, 0);
    while needed > held && offset < state.size {
        let hole = file.seek_hole(offset).await.or_else(at_end)?;
        let data = file.seek_data(hole).await.or_else(at_end)?;
        needed = needed.saturating_sub(data.saturating_sub(hole));
        offset = data.max(offset + 1);
    }
    Ok(needed.saturating_sub(held))
}
