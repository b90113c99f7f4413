//! The commands of `bbd` that examine the backing file system.

use std::path::Path;

use bb_server::bfs::posix::{self, Findings, SetupError};
use bb_server::daemon::DaemonError;
use serde_json::{Value, json};

/// Probes the backing file system for `bbd check`, and prints the findings. Fails if a server could
/// not use the file system.
pub fn check(path: &Path, json: bool) -> Result<(), DaemonError> {
    // A configuration is often validated before the mount exists, or by an ordinary user.
    let skipped = if !rustix::process::geteuid().is_root() {
        Some("the probe needs root")
    } else if matches!(path.try_exists(), Ok(false)) {
        Some("the directory does not exist")
    } else {
        None
    };
    let name = path.display().to_string();
    if let Some(why) = skipped {
        if json {
            println!(
                "{}",
                json!({ "bfs": { "path": name, "state": "not-probed", "reason": why } })
            );
        } else {
            println!("note: the backing file system was not probed: {why}");
        }
        return Ok(());
    }
    let probed = posix::probe(path);
    match &probed {
        Ok(findings) if json => println!("{}", json!({ "bfs": to_json(&name, findings) })),
        Ok(findings) => print(findings),
        Err(error) if json => {
            let reason = error.to_string();
            println!(
                "{}",
                json!({ "bfs": { "path": name, "state": "refused", "reason": reason } })
            );
        }
        Err(_) => {}
    }
    match probed?.replaced {
        Some(why) => Err(SetupError::Replaced { path: name, why }.into()),
        None => Ok(()),
    }
}

fn to_json(path: &str, findings: &Findings) -> Value {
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
        "notes": findings.notes,
    })
}

fn print(findings: &Findings) {
    let properties = findings.properties;
    let locks = if properties.locks_are_shared {
        "work; no mount option confines them to this node"
    } else {
        "local to this node"
    };
    let fsync = if properties.fsyncs_directories { "durable" } else { "not durable" };
    println!("backing file system: {}", findings.file_system);
    println!("  file identity: {}", findings.method.name());
    println!("  file locks: {locks}");
    println!("  root squash: off");
    let granularity_ms = properties.timestamp_granularity_ns.unsigned_abs().div_ceil(1_000_000);
    println!("  timestamp granularity: at most {granularity_ms} ms");
    println!("  maximum file size: {} bytes", properties.file_size_max);
    println!("  directory fsync: {fsync}");
    findings.notes.iter().for_each(|note| println!("note: {note}"));
}

/// Runs `bbd adopt`.
pub fn adopt(path: &Path) -> Result<(), DaemonError> {
    let adoption = posix::adopt(path)?;
    let path = path.display();
    if adoption.changed {
        println!("{path}: adopted the files, with the identity method {}", adoption.method.name());
        println!("dirty data of the previous files stays in the buffer; see `bbadm data`");
    } else {
        println!("{path}: the files have their recorded identities; nothing was changed");
    }
    Ok(())
}
