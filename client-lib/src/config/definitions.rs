//! The table of settings. docs/reference/client-configuration.md has a row for each.

use super::values::{self, Parsed};

/// Whether a setting has an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It works as IME's Developer Guide describes.
    Works,
    /// It is accepted and displayed, but its feature does not exist in this design.
    None,
}

/// One setting.
pub struct Definition {
    /// Its name in `[client]` of bb.conf, in the `client` section of ime.conf, and for `bb_set`.
    pub name: &'static str,
    /// Its environment variables. The first one that is set wins.
    pub variables: &'static [&'static str],
    /// Its other names in ime.conf and bb.conf, as section.key.
    pub keys: &'static [&'static str],
    pub default: &'static str,
    pub effect: Effect,
    parse: fn(&str) -> Parsed,
    /// Whether a relative value is made absolute.
    pub is_path: bool,
    /// Three valid values, for the precedence test.
    #[cfg(test)]
    pub examples: (&'static str, &'static str, &'static str),
}

impl Definition {
    /// True if the setting selects the configuration file, which therefore cannot contain it.
    pub fn selects_file(&self) -> bool {
        matches!(self.name, "instance" | "config_file")
    }

    /// Parses a value. An empty one is valid if the default is empty.
    pub fn canonical(&self, text: &str) -> Parsed {
        match text.trim() {
            "" if self.default.is_empty() => Ok(String::new()),
            text if text.contains(char::REPLACEMENT_CHARACTER) => Err("is not valid UTF-8".into()),
            text => (self.parse)(text),
        }
    }
}

/// Finds a setting by its name or that of its environment variable.
pub fn definition(name: &str) -> Option<&'static Definition> {
    DEFINITIONS.iter().find(|d| d.name == name || d.variables.contains(&name))
}

macro_rules! settings {
    ($($name:literal [$($variable:literal),*] [$($key:literal),*] = $default:literal, $effect:ident, $parse:ident,
       ($file:literal, $environment:literal, $call:literal);)*) => {
        &[$(Definition {
            name: $name,
            variables: &[$($variable),*],
            keys: &[$($key),*],
            default: $default,
            effect: Effect::$effect,
            parse: values::$parse,
            is_path: matches!(stringify!($parse).as_bytes(), b"path"),
            #[cfg(test)]
            examples: ($file, $environment, $call),
        }),*]
    };
}

/// All settings: first the file, servers, mount points, authentication, slice and connections, then
/// the rest in the order of Appendix C of IME's Developer Guide.
pub const DEFINITIONS: &[Definition] = settings! {
    "instance" ["BB_INSTANCE"] [] = "", Works, instance, ("a", "b", "c");
    "config_file" ["IM_CLIENT_CFG_FILE"] [] = "", Works, path, ("/a", "/b", "/c");
    "servers" ["BB_SERVERS"] [] = "127.0.0.1:7400", Works, servers, ("a:1", "b:2,c:3", "d:4");
    "mount_point" ["IM_CLIENT_BFS_PATH"] ["ime_bfs.mount_point"] = "", Works, path,
        ("/p/scratch", "/fsmnt/bfs", "/c");
    "fuse_mount_point" ["BB_FUSE_MOUNT"] ["ime_fuse.mount_point"] = "", Works, path,
        ("/p/cscratch", "/imefusemnt", "/c");
    "auto_mount" ["BB_AUTO_MOUNT"] [] = "1", Works, flag, ("0", "1", "0");
    "auth" ["BB_AUTH"] [] = "auto", Works, authentication, ("munge", "auto", "munge");
    "encryption" ["BB_ENCRYPTION"] [] = "", Works, encryption, ("off", "required", "off");
    "key_file" ["BB_KEY_FILE"] [] = "", Works, path, ("/a", "/b", "/c");
    "server_key_file" ["BB_SERVER_KEY_FILE"] [] = "", Works, path, ("/a", "/b", "/c");
    "munge_socket" ["BB_MUNGE_SOCKET"] [] = "", Works, path, ("/a", "/b", "/c");
    "server_uid" ["BB_SERVER_UID"] [] = "", Works, uid, ("7", "8", "9");
    "slice" ["BB_SLICE"] [] = "", Works, slice, ("1", "juwels", "0");
    "job_ranks" ["BB_JOB_RANKS"] [] = "", Works, count, ("7", "8", "9");
    "ranks_per_node" ["BB_RANKS_PER_NODE"] [] = "", Works, count, ("7", "8", "9");
    "queue_pairs" ["BB_QUEUE_PAIRS"] [] = "", Works, count, ("7", "8", "9");
    "helper_threads" ["BB_HELPER_THREADS"] [] = "auto", Works, helper_threads, ("0", "8", "9");
    "connect_rate" ["BB_CONNECT_RATE"] [] = "25000", Works, count, ("7", "8", "9");
    "connect_timeout" ["BB_CONNECT_TIMEOUT"] [] = "", Works, timeout, ("7", "8", "9");
    "resolve_timeout" ["BB_RESOLVE_TIMEOUT"] [] = "1.2", Works, timeout, ("7", "8", "9");
    "relaxed_ordering" ["BB_RELAXED_ORDERING"] [] = "1", Works, flag, ("0", "1", "0");
    "traffic_class" ["BB_TRAFFIC_CLASS"] [] = "auto", Works, traffic_class, ("7", "8", "9");
    "ack_timeout" ["BB_ACK_TIMEOUT"] [] = "18", Works, ack_timeout, ("10", "8", "9");
    "space_timeout" ["BB_SPACE_TIMEOUT"] [] = "", Works, timeout, ("7", "8", "9");
    "tree_cache" ["BB_TREE_CACHE"] [] = "", Works, cache_size, ("0", "8", "9");
    "consistency" ["BB_CONSISTENCY"] [] = "auto", Works, consistency,
        ("strict", "close-to-open", "strict");
    "bulkdata_pool_large" ["IM_BULKDATA_POOL_LARGE_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "bulkdata_pool_medium" ["IM_BULKDATA_POOL_MEDIUM_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "bulkdata_pool_small" ["IM_BULKDATA_POOL_SMALL_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "bulkdata_pool_stage" ["IM_BULKDATA_POOL_STAGE_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "bulkdata_pool_tiny" ["IM_BULKDATA_POOL_TINY_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "bulkdata_pool_typical" ["IM_BULKDATA_POOL_TYPICAL_MIN_MAX"] [] = "", None, minimum_maximum, ("1", "2", "3");
    "catch_sigsegv" ["IM_CLIENT_CATCH_SIGSEGV"] [] = "0", Works, flag, ("1", "0", "1");
    "command_timeout" ["IM_CLIENT_COMMAND_TIMEOUT"] [] = "1800", Works, whole_seconds, ("7", "8", "9");
    "data_placement_type" ["IM_CLIENT_DATA_PLACEMENT_TYPE"] [] = "", Works, placement,
        ("DETERMINISTIC", "NONDETERMINISTIC", "DETERMINISTIC");
    "debug_level" ["IM_CLIENT_DEBUG_LEVEL"] [] = "3", Works, level, ("0", "1", "5");
    "disable_ra" ["IM_CLIENT_DISABLE_RA"] [] = "0", Works, flag, ("1", "0", "1");
    "enable_sgl" ["IM_CLIENT_ENABLE_SGL"] [] = "1", None, flag, ("1", "0", "1");
    "entry_timeout" ["IM_CLIENT_ENTRY_TIMEOUT"] [] = "0.0", Works, seconds, ("1.5", "2", "0");
    "handshake_enabled" ["IM_CLIENT_HANDSHAKE_ENABLED"] [] = "1", None, flag, ("1", "0", "1");
    "init_timeout" ["IM_CLIENT_INIT_TIMEOUT"] [] = "3600", Works, whole_seconds, ("7", "8", "9");
    "job_tracking_enabled" ["IM_CLIENT_JOB_TRACKING_ENABLED"] [] = "0", Works, flag, ("1", "0", "1");
    "log_file" ["IM_CLIENT_LOG_FILE"] [] = "", Works, path, ("/a", "/b", "/c");
    "net_if" ["IM_CLIENT_NET_IF"] [] = "", Works, interfaces,
        ("ib0-verbs", "ib0-verbs,ib1-verbs", "eth0-tcp");
    "min_connections" ["IM_CLIENT_MIN_CONNECTIONS"] [] = "0", None, flag, ("1", "0", "1");
    "no_bfs_mount" ["IM_CLIENT_NO_BFS_MOUNT"] [] = "0", None, flag, ("1", "0", "1");
    "pgeom" ["IM_CLIENT_PGEOM"] ["def_pgeom", "ime_bfs.def_pgeom"] = "", Works, geometry,
        ("1+0", "8+2", "2+1");
    "rd_buffers" ["IM_CLIENT_RD_BUFFERS"] [] = "32", Works, buffers, ("33", "64", "8192");
    "wr_buffers" ["IM_CLIENT_WR_BUFFERS"] [] = "32", Works, buffers, ("33", "64", "8192");
    "coredump_dir" ["IM_COREDUMP_DIR"] [] = "", None, any, ("/a", "/b", "/c");
    "log_max_lines_per_file" ["IM_LOG_MAX_LINES_PER_FILE"] [] = "0", Works, integer, ("7", "8", "9");
    "log_rotation_disable_level" ["IM_LOG_ROTATION_DISABLE_LEVEL"] [] = "1", Works, level, ("0", "1", "2");
    "monitor_file" ["IM_MONITOR_FILE"] [] = "", Works, path, ("/a", "/b", "/c");
    "network_stack" ["IM_NETWORK_STACK"] ["network_stack"] = "", None, stack, ("CCI", "OFI", "CCI");
    "rpc_client_timeout" ["IM_RPC_CLIENT_TIMEOUT_SECONDS"] [] = "0", Works, whole_seconds, ("7", "8", "9");
    "rpc_cm_min_retry" ["IM_RPC_CM_MIN_RETRY_SECONDS"] [] = "5", None, whole_seconds, ("7", "8", "9");
    "rpc_cm_max_retry" ["IM_RPC_CM_MAX_RETRY_SECONDS"] [] = "640", None, whole_seconds, ("7", "8", "9");
    "rpc_cm_timeout" ["IM_RPC_CM_TIMEOUT_SECONDS"] [] = "120", None, whole_seconds, ("7", "8", "9");
    "rpc_conn_no_activity_timeout" ["IM_RPC_CONN_NO_ACTIVITY_TIMEOUT_SECONDS"] [] = "360", Works, whole_seconds, ("7", "8", "9");
    "rpc_conns_checker" ["IM_RPC_CONNS_CHECKER_SECONDS"] [] = "360", None, whole_seconds, ("7", "8", "9");
    "rpc_keepalive_timeout" ["IM_RPC_KEEPALIVE_TIMEOUT_SECONDS"] [] = "120", None, whole_seconds, ("7", "8", "9");
    "rpc_server_timeout" ["IM_RPC_SERVER_TIMEOUT_SECONDS"] [] = "300", None, whole_seconds, ("7", "8", "9");
    "eject_node_on_net_dev_failure" ["IM_SERVER_EJECT_NODE_ON_NET_DEV_FAILURE"] [] = "1", None, flag, ("1", "0", "1");
    "spatial_read_obj_pool_size" ["IM_SPATIAL_READ_OBJ_POOL_SIZE"] [] = "0", None, integer, ("7", "8", "9");
    "stop_on_ejected" ["IM_STOP_ON_EJECTED"] [] = "", None, any, ("yes", "NO", "no");
    "sync_threshold" [] ["sync_threshold", "flush_threshold_ratio"] = "", None, percent, ("10", "20", "30");
    "min_free_space_ratio" [] ["min_free_space_ratio"] = "", None, percent, ("10", "20", "30");
};

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(
        fuzz_client_values,
        ["n[01-04]:7400", "8+2", "1.5s", "ib0-verbs,eth0-tcp", "4M"],
        |text: text| {
            DEFINITIONS.iter().filter(|definition| definition.canonical(text).is_ok()).count() > 0
        }
    );
}
