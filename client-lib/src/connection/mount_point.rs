//! The mount point of the backing file system, which the client learns when it opens its session.

use crate::client::Client;

impl Client {
    /// The absolute path at which the servers mount the backing file system. `None` if they are too
    /// old to report it. Sends no request.
    pub fn mount_point(&self) -> Option<String> {
        let reported = self.inner.session.mount_point.borrow();
        reported.starts_with('/').then(|| normalized(&reported))
    }
}

/// Removes `.`, `..` and extra slashes from an absolute path, so that other paths can be compared
/// with it as text. An empty path stays empty.
pub(crate) fn normalized(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    if path.is_empty() { String::new() } else { format!("/{}", parts.join("/")) }
}
