//! The commands of `bbd` that examine the backing file system.

use std::path::Path;

use bb_server::bfs::posix::{self, Findings};
use bb_server::daemon::{BfsCheck, DaemonError};
use serde_json::{Value, json};

use crate::output::{outln, print_json};

/// The object `bfs` of `bbd check --json`.
pub fn to_json(path: &Path, check: &BfsCheck) -> Value {
    let path = path.display().to_string();
    match check {
        BfsCheck::Skipped(why) => json!({ "path": path, "state": "not-probed", "reason": why }),
        BfsCheck::Refused(why) => json!({ "path": path, "state": "refused", "reason": why }),
        BfsCheck::Probed(findings) => findings_to_json(&path, findings),
    }
}

fn findings_to_json(path: &str, findings: &Findings) -> Value {
    let properties = findings.properties;
    json!({
        "path": path,
        "state": if findings.replaced.is_some() { "replaced" } else { "usable" },
        "reason": findings.replaced,
        "type": findings.file_system,
        "identity": findings.method.name(),
        "timestamp_granularity_ns": properties.timestamp_granularity_ns,
        "file_size_max": properties.file_size_max,
        "fsyncs_directories": properties.fsyncs_directories,
        "locks_are_shared": properties.locks_are_shared,
        "user_xattrs": findings.features.user_xattrs,
        "rename_noreplace": findings.features.rename_noreplace,
        "rename_exchange": findings.features.rename_exchange,
        "hard_links": findings.features.hard_links,
        "acls": findings.features.acls.name(),
        "costs": findings.features.costs(findings.method),
        "notes": findings.notes,
    })
}

/// Prints the result of the probe. A refusal is printed with the other errors.
pub fn print(check: &BfsCheck) {
    match check {
        BfsCheck::Skipped(why) => outln!("note: the backing file system was not probed: {why}"),
        BfsCheck::Refused(_) => {}
        BfsCheck::Probed(findings) => print_findings(findings),
    }
}

fn print_findings(findings: &Findings) {
    let properties = findings.properties;
    let locks = if properties.locks_are_shared {
        "work; no mount option confines them to this node"
    } else {
        "local to this node"
    };
    let fsync = if properties.fsyncs_directories {
        "durable"
    } else {
        "not durable; the servers use barriers instead"
    };
    outln!("backing file system: {}", findings.file_system);
    outln!("  file identity: {}", findings.method.name());
    outln!("  file locks: {locks}");
    outln!("  root squash: off");
    let granularity_ms = properties.timestamp_granularity_ns.unsigned_abs().div_ceil(1_000_000);
    outln!("  timestamp granularity: at most {granularity_ms} ms");
    outln!("  maximum file size: {} bytes", properties.file_size_max);
    outln!("  directory fsync: {fsync}");
    let features = findings.features;
    let yes_or_no = |works: bool| if works { "yes" } else { "no" };
    outln!("  user.* extended attributes: {}", yes_or_no(features.user_xattrs));
    outln!("  RENAME_NOREPLACE: {}", yes_or_no(features.rename_noreplace));
    outln!("  RENAME_EXCHANGE: {}", yes_or_no(features.rename_exchange));
    outln!("  hard links: {}", yes_or_no(features.hard_links));
    outln!("  access control lists: {}", features.acls.name());
    for cost in features.costs(findings.method) {
        outln!("limit: {cost}");
    }
    findings.notes.iter().for_each(|note| outln!("note: {note}"));
}

/// Runs `bbd adopt`.
pub fn adopt(path: &Path, drop_birth_time: bool, json: bool) -> Result<(), DaemonError> {
    let adoption =
        if drop_birth_time { posix::drop_birth_time(path)? } else { posix::adopt(path)? };
    let path = path.display();
    if json {
        let (path, identity) = (path.to_string(), adoption.method.name());
        print_json(&json!({ "path": path, "changed": adoption.changed, "identity": identity }));
    } else if drop_birth_time && adoption.changed {
        outln!(
            "{path}: in five minutes, new files get the identity method {}",
            adoption.method.name()
        );
        outln!("existing files keep their identities and their buffered data");
    } else if drop_birth_time {
        outln!("{path}: the identity method stays {}; nothing was changed", adoption.method.name());
    } else if adoption.changed {
        outln!("{path}: adopted the files, with the identity method {}", adoption.method.name());
        outln!("dirty data of the previous files stays in the buffer; see `bbadm data`");
    } else {
        outln!("{path}: the files have their recorded identities; nothing was changed");
    }
    Ok(())
}
