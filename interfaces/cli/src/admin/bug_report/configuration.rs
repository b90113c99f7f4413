//! Reads a server's bb.conf line by line. A report is most needed when the file does not parse.

/// The port of the metrics, unless `listen` names another.
const METRICS_PORT: u16 = 9740;

/// Returns each line that is not blank, without its comment, and with the name of its table.
fn lines(text: &str) -> impl Iterator<Item = (String, &str)> {
    let mut table = String::new();
    let lines = text.trim_start_matches('\u{feff}').lines();
    let lines = lines.map(|line| line.split('#').next().unwrap_or_default().trim());
    lines.filter(|line| !line.is_empty()).map(move |line| {
        let name = line.trim_matches(['[', ']', ' ', '"']);
        if line.starts_with('[') && name.chars().all(|letter| letter.is_ascii_alphabetic()) {
            table = name.to_ascii_lowercase();
        }
        (table.clone(), line)
    })
}

/// Leaves out what may contain a password: the comments, and the fence command. Lines before the
/// first table can set that command too. The keys are in files of their own.
pub(super) fn without_secrets(text: &str) -> String {
    let public = lines(text).filter(|(table, _)| !matches!(table.as_str(), "" | "fence"));
    public.flat_map(|(_, line)| [line, "\n"]).collect()
}

/// The address at which this machine reaches the server's metrics, if they are enabled.
pub(super) fn metrics_address(text: &str) -> Option<String> {
    let value = |wanted: &str| {
        let entries = lines(text).filter(|(table, _)| table == "metrics");
        let mut entries = entries.filter_map(|(_, line)| line.split_once('='));
        let (_, value) = entries.find(|(key, _)| key.trim() == wanted)?;
        Some(value.trim_matches([' ', '"', '\'']).to_ascii_lowercase())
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
    fn fence_command_and_comments_are_left_out() {
        let text = "fence.command = [\n'x']\n[node] # x\nid = 1\r\n[ Fence ]\ncommand =\n[\"/x\"]\n[[device]]\npath = a";
        assert_eq!(without_secrets(text), "[node]\nid = 1\n[[device]]\npath = a\n");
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
            assert_eq!(metrics_address(&text).as_deref(), expected, "{entries}");
        }
    }
}
