//! `bbadm cluster flush`.

use bb_client::Observer;
use bb_instances::admin::flush::{Flushed, flush};
use bb_runtime::Rt;
use serde_json::json;

use super::{first_view, print_result};
use crate::connection::Connection;
use crate::output::{bytes, counted};
use crate::{FAILED, report};

/// Runs the command. Returns the exit status.
pub(super) async fn run(rt: &Rt, observer: &Observer, connection: &Connection) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let Flushed { files, bytes: synced, dirty_bytes: dirty, names, unpublished_names, failures } =
        flush(rt, observer, connection, view).await;
    let status = if connection.json {
        let mut object = json!({ "files": files, "bytes": synced, "dirty_bytes": dirty });
        (object["names"], object["unpublished_names"]) = (json!(names), json!(unpublished_names));
        report::add_failures(&mut object, &failures);
        print_result(object)
    } else {
        failures.iter().cloned().for_each(report::error);
        let rest =
            if failures.is_empty() { "no dirty data is left" } else { "the flush is incomplete" };
        let names = if names > 0 {
            format!(", and published {}", counted(names, "name"))
        } else {
            String::new()
        };
        print_result(format!(
            "synced {} in {}{names}; {rest}",
            bytes(synced),
            counted(files, "file")
        ))
    };
    if failures.is_empty() { status } else { FAILED }
}
