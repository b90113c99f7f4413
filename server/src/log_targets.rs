//! Lets a log filter name the crates below `server/` by their paths in `bb_server`.
//!
//! An event's target is the path of its module, which starts with the name of its own crate.

/// A path below `bb_server`, and the target of that module's events.
const MODULES: [(&str, &str); 20] = [
    ("accounting", "bb_namespace::accounting"),
    ("auth", "bb_context::auth"),
    ("authorize", "bb_context::authorize"),
    ("bfs", "bb_bfs"),
    ("blockstore", "bb_blockstore"),
    ("context", "bb_context"),
    ("event_queue", "bb_context::event_queue"),
    ("fencing", "bb_bfs::fencing"),
    ("files", "bb_files"),
    ("lease", "bb_context::lease"),
    ("leases", "bb_namespace::leases"),
    ("lost", "bb_files::lost"),
    ("membership", "bb_membership"),
    ("namespace", "bb_namespace"),
    ("partition", "bb_partition"),
    ("qos::throttle", "bb_files::throttle"),
    ("residency", "bb_residency"),
    ("scrub", "bb_partition::scrub"),
    ("unmap", "bb_context::unmap"),
    ("write_back", "bb_namespace::write_back"),
];

/// Adds directives for the crates to a filter in the syntax of `BB_LOG`.
pub(crate) fn expand(filter: &str) -> String {
    let mut directives: Vec<&str> = filter.split(',').collect();
    // Of two directives for one target, the later applies. That must be the more specific one.
    directives.sort_by_key(|directive| target_of(directive).len());
    let mut expanded: Vec<String> = directives.into_iter().flat_map(for_crates).collect();
    expanded.push(filter.to_owned());
    expanded.join(",")
}

fn target_of(directive: &str) -> &str {
    directive.split(['=', '[']).next().unwrap_or(directive)
}

/// The directives that have the effect of `directive` on the crates.
fn for_crates(directive: &str) -> Vec<String> {
    let target = target_of(directive);
    if !target.starts_with("bb_server") {
        return Vec::new();
    }
    let level = &directive[target.len()..];
    let mut directives = Vec::new();
    for (module, in_crate) in MODULES {
        let path = format!("bb_server::{module}");
        if let Some(below) = target.strip_prefix(&path) {
            directives.push(format!("{in_crate}{below}{level}"));
        } else if path.starts_with(target) {
            directives.push(format!("{in_crate}{level}"));
        }
    }
    directives
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::expand;

    fn logs_debug(filter: &str, target: &str) -> bool {
        expand(filter).parse::<Targets>().unwrap().would_enable(target, &Level::DEBUG)
    }

    #[test]
    fn path_in_the_server_selects_its_crate() {
        let filter = "info,bb_server::membership::leader=debug,bb_server::scrub=debug";
        assert!(logs_debug(filter, "bb_membership::leader"));
        assert!(logs_debug(filter, "bb_partition::scrub::walk"));
        assert!(!logs_debug(filter, "bb_membership::follower"));
        assert!(!logs_debug(filter, "bb_partition::host"));
    }

    #[test]
    fn specific_directive_wins_over_the_whole_server() {
        let filter = "bb_server::partition=warn,bb_files=warn,bb_server=debug,info";
        assert!(logs_debug(filter, "bb_residency::sync"));
        assert!(logs_debug(filter, "bb_server::node"));
        assert!(!logs_debug(filter, "bb_partition::host"));
        assert!(!logs_debug(filter, "bb_files::service"));
        assert!(!logs_debug(filter, "bb_transport"));
    }
}
