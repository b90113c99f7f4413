//! Copies the harmless settings of a server's bb.conf. A report is most needed when the file does
//! not parse, so each statement is parsed by itself.

use std::fmt::Write;

use bb_client::config::Overrides;
use bb_proto::bb_conf::quote_bare_values;
use toml::{Table, Value};

/// The port of the metrics, unless `listen` names another.
const METRICS_PORT: u16 = 9740;
/// The most lines of one list or string.
const STATEMENT_LINES_MAX: usize = 256;

const STORE_KEYS: &str = "path size pci nvmeof namespace driver";
/// The tables, each with the keys whose values contain no secret. The keys `key` and `key_file` only
/// name files. `command` in `[fence]` may have a password.
const HARMLESS: [(&str, &str); 10] = [
    (
        "node",
        "id listen buffers shards reactors batch_scheduling huge_pages memory metadata_memory \
         block_table_memory log_size chunk_size witness restart nvme_timeout punch_holes slice \
         domain io_driver log_level",
    ),
    ("rail", "address protocol traffic trusted"),
    (
        "network",
        "tcp_connections queue_pairs idle_timeout connect_timeout resolve_timeout fallback \
         relaxed_ordering traffic_class ack_timeout",
    ),
    ("log", STORE_KEYS),
    ("device", STORE_KEYS),
    ("bfs", "path threads stripe_count"),
    ("auth", "method key munge_socket admin_group encryption"),
    ("metrics", "enabled listen show_names"),
    ("fence", "delay timeout"),
    (
        "cluster",
        "join geometry expected_nodes partitions region placement sync_threshold purge_threshold",
    ),
];

fn is_known_table(name: &str) -> bool {
    name == "client" || HARMLESS.iter().any(|(table, _)| *table == name)
}

fn is_harmless(table: &str, key: &str, value: &Value) -> bool {
    let is_listed = match HARMLESS.iter().find(|(name, _)| *name == table) {
        Some((_, keys)) => keys.split(' ').any(|listed| listed == key),
        // Every user can read the client's settings, so none of them is a secret.
        None => table == "client" && Overrides::new().set(key, None).is_ok(),
    };
    is_listed && is_plain(value)
}

/// False for a table, and for a string that may have swallowed the following lines or keys.
fn is_plain(value: &Value) -> bool {
    match value {
        Value::Table(_) => false,
        Value::Array(items) => items.iter().all(is_plain),
        Value::String(text) => !text.contains('\n') && text.split_whitespace().count() <= 2,
        _ => true,
    }
}

/// A header or an assignment.
struct Statement {
    lines: usize,
    name: String,
    value: Value,
}

/// Parses the statement at the start of `lines`.
fn statement(lines: &[&str]) -> Option<Statement> {
    let may_continue = ["[", "\"\"\"", "'''"].iter().any(|opening| lines[0].contains(opening));
    let count_max = if may_continue { lines.len().min(STATEMENT_LINES_MAX) } else { 1 };
    (1..=count_max).find_map(|count| {
        let text = lines[..count].join("\n");
        let table = text.parse::<Table>().or_else(|_| quote_bare_values(&text).parse()).ok()?;
        let (name, value) = table.into_iter().next()?;
        Some(Statement { lines: count, name, value })
    })
}

/// The harmless settings as valid TOML statements. A comment replaces each other statement.
pub(super) fn harmless_part(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let mut copy = String::new();
    let mut table = String::new();
    let mut at = 0;
    while let Some(line) = lines.get(at) {
        if line.is_empty() || line.starts_with('#') {
            at += 1;
            continue;
        }
        let is_header = line.starts_with('[');
        if is_header {
            table.clear();
        }
        let found = statement(&lines[at..]);
        let _ = match &found {
            Some(Statement { name, value, .. }) if is_header && is_known_table(name) => {
                table.clone_from(name);
                if value.is_array() {
                    writeln!(copy, "[[{name}]]")
                } else {
                    writeln!(copy, "[{name}]")
                }
            }
            Some(Statement { name, value, .. }) if is_harmless(&table, name, value) => {
                writeln!(copy, "{name} = {value}")
            }
            Some(_) => writeln!(copy, "# line {} is left out", at + 1),
            None => writeln!(copy, "# line {} is not valid TOML", at + 1),
        };
        at += found.map_or(1, |statement| statement.lines);
    }
    copy
}

/// The address at which this machine reaches the server's metrics, if they are enabled. `copy` is
/// the [`harmless_part`].
pub(super) fn metrics_address(copy: &str) -> Option<String> {
    let value = |wanted: &str| {
        let from_header = copy.lines().skip_while(|line| *line != "[metrics]").skip(1);
        let entries = from_header.take_while(|line| !line.starts_with('['));
        let (_, value) =
            entries.filter_map(|line| line.split_once(" = ")).find(|(key, _)| *key == wanted)?;
        Some(value.trim_matches(['"', '\'']).to_ascii_lowercase())
    };
    let listen = value("listen");
    let is_on = |flag: String| matches!(flag.as_str(), "true" | "yes" | "on" | "1");
    if !value("enabled").map_or(listen.is_some(), is_on) {
        return None;
    }
    let listen = listen.unwrap_or_else(|| METRICS_PORT.to_string());
    let address = match listen.rsplit_once(':') {
        None if listen.parse::<u16>().is_ok() => format!("127.0.0.1:{listen}"),
        Some((_, port)) if port.parse::<u16>().is_ok() => listen,
        _ => format!("{listen}:{METRICS_PORT}"),
    };
    Some(match address.rsplit_once(':') {
        Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Some(("[::]", port)) => format!("[::1]:{port}"),
        _ => address,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_keys_with_plain_values_are_copied() {
        let secret = r#"command = ["/bin/off", "-P", "hunter2"]"#;
        for text in [
            format!("{secret}\n"),
            format!("['fence']\n{secret}"),
            format!("[\tfence]\n{secret}"),
            format!("[node]\n#[fence]\n{secret}"),
            format!("[fencing]\n{secret}"),
            format!("[client]\n{secret}"),
            format!("[node]\nid = 1 {secret}"),
            format!("[node]\nid = {{ {secret} }}"),
            format!("[node]\nslice = '''\n[fence]\n{secret}\n'''"),
            format!("[cluster]\njoin = [\n[fence]\n{secret}"),
            "[auth]\ncommand = '''\nkey=hunter2\n'''".to_owned(),
            "[auth]\n[fence\nkey = 'hunter2'".to_owned(),
            "[node]\nid = 1 # hunter2\nslice = a // hunter2\ndomain = a -P hunter2".to_owned(),
            "[hunter2]\nhunter2 = 1".to_owned(),
        ] {
            assert!(!harmless_part(&text).contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn settings_around_a_mistake_are_kept() {
        let text = "[node] # x\nid = 1\n?\nbuffers = 1.5 GiB\n[[device]]\npath = /a\n[fence]\n\
                    command = [\n'x']\n[cluster]\njoin = [\n'a',\n'b']\n[client]\nauth = 'munge'";
        let copy = "[node]\nid = 1\n# line 3 is not valid TOML\nbuffers = \"1.5 GiB\"\n[[device]]\n\
                    path = \"/a\"\n[fence]\n# line 8 is left out\n[cluster]\n\
                    join = [\"a\", \"b\"]\n[client]\nauth = \"munge\"\n";
        assert_eq!(harmless_part(text), copy);
    }

    #[test]
    fn metrics_address_follows_the_spellings_of_the_server() {
        for (entries, expected) in [
            ("", None),
            ("listen = 1\nenabled = no", None),
            ("enabled = True", Some("127.0.0.1:9740")),
            ("listen = 9000", Some("127.0.0.1:9000")),
            ("listen = \"0.0.0.0\"", Some("127.0.0.1:9740")),
            ("listen = '[::]:9000'", Some("[::1]:9000")),
            ("listen = n1", Some("n1:9740")),
        ] {
            let text = format!("[node]\nlisten = other\n[metrics]\n{entries}");
            assert_eq!(metrics_address(&harmless_part(&text)).as_deref(), expected, "{entries}");
        }
    }
}
