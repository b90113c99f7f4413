//! The server processes that block work because they are not fenced, and the remedies.

use bb_proto::fencing::{FencingObstacle, FencingWait};

/// Names the blocking node, the cause and the remedy.
pub fn describe(wait: &FencingWait) -> String {
    let FencingWait { node, incarnation, operations, .. } = wait;
    let lock = format!(".burstbay/lock.{node}.{incarnation}");
    let cause = match wait.obstacle() {
        FencingObstacle::StillMember => "its server has unfinished calls on the backing file \
            system; repair the mount on its host, or power the host off"
            .to_owned(),
        FencingObstacle::LockUntested => format!(
            "its lock on the backing file system is free, but may be node-local; start its \
             server, or remove {lock} if the process has certainly exited"
        ),
        FencingObstacle::LockHeld => format!(
            "its server may still write to the backing file system; kill the server, or power \
             its host off and then remove {lock}"
        ),
    };
    format!("node {node} blocks file operations ({operations} waiting): {cause}")
}
