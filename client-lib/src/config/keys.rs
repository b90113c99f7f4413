//! Assigns the entries of a file to settings, and recognizes misspelt names.
//!
//! The same files configure IME's servers, whose keys are not public. Outside the section `client`,
//! an unknown name therefore causes a warning only if it resembles a known one.

use std::collections::{BTreeMap, BTreeSet};

use super::definitions::{DEFINITIONS, Definition, Effect, definition};
use super::excerpt;
use super::syntax::{Document, Entry};

const CLIENT: &str = "client";
const SECTIONS: [&str; 3] = [CLIENT, "ime_bfs", "ime_fuse"];
/// The tables of bb.conf that the server checks.
const SERVER_TABLES: [&str; 8] =
    ["node", "rail", "log", "device", "bfs", "auth", "metrics", "cluster"];
/// Settings whose names IME's servers are likely to use too.
const COMMON_NAMES: [&str; 3] = ["auth", "debug_level", "log_file"];
/// Settings that ime.conf holds for IME's servers, and that belong to the cluster here.
const THRESHOLDS: [&str; 2] = ["sync_threshold", "min_free_space_ratio"];

/// The settings in a file.
#[derive(Debug, Default)]
pub struct Assigned {
    /// The text and line of each setting.
    pub values: BTreeMap<&'static str, (String, usize)>,
    /// Messages without the file's name.
    pub warnings: Vec<String>,
    /// The line and key of each entry that has neither an effect nor a warning.
    pub unused: BTreeSet<(usize, String)>,
    /// The path and line of the cluster key, if the file is a server's and names no method.
    pub implied_key: Option<(String, usize)>,
}

/// # Errors
/// A message without the file's name, if the table `[client]` has an unknown key, or the method
/// in `[auth]` is misspelt.
pub fn assign(document: &Document) -> Result<Assigned, String> {
    let mut known = BTreeMap::new();
    let (mut unknown, mut warnings) = (Vec::new(), Vec::new());
    let mut unused = BTreeSet::new();
    for entry in &document.entries {
        match keys_in(&entry.section).find(|(key, _)| *key == entry.key) {
            Some((_, found)) => {
                let replaced = known.insert(found.name, entry);
                warnings.extend(replaced.and_then(|replaced| override_warning(replaced, entry)));
                let warning = value_warning(entry, found);
                if warning.is_none() && found.effect == Effect::None {
                    unused.insert((entry.line, excerpt(&entry.key)));
                }
                warnings.extend(warning);
            }
            None if document.has_tables && is_for_servers(entry) => {}
            None => unknown.push(entry),
        }
    }
    let mut values: BTreeMap<_, _> =
        known.into_iter().map(|(name, entry)| (name, (entry.value.clone(), entry.line))).collect();
    check_method(document)?;
    add_server_values(document, &mut values);
    let implied_key = implied_key(document);
    unknown.sort_by_key(|entry| entry.line);
    if document.has_tables
        && let Some(entry) = unknown.iter().find(|entry| entry.section == CLIENT)
    {
        let (key, hint) = (excerpt(&entry.key), client_hint(&entry.key));
        return Err(format!("line {}: unknown key '{key}' in [client]{hint}", entry.line));
    }
    let mut seen = BTreeSet::new();
    for entry in unknown {
        match warning(entry, |name| values.contains_key(name)) {
            Some(text) => warnings.extend(seen.insert(text.clone()).then_some(text)),
            None => _ = unused.insert((entry.line, excerpt(&entry.key))),
        }
    }
    Ok(Assigned { values, warnings, unused, implied_key })
}

/// An array of tables, such as `[[device]]`, is one entry outside any section.
fn is_for_servers(entry: &Entry) -> bool {
    let table = if entry.section.is_empty() { &entry.key } else { &entry.section };
    SERVER_TABLES.contains(&table.as_str())
}

/// The warning for two values of one setting, unless the section `client` refines a general one.
fn override_warning(replaced: &Entry, by: &Entry) -> Option<String> {
    let Entry { key, line, .. } = replaced;
    let is_refined = by.section == CLIENT && replaced.section != CLIENT;
    (replaced.value != by.value && !is_refined)
        .then(|| format!("line {line}: '{key}' is ignored, because line {} sets it too", by.line))
}

/// The warning for a known key that may not have the intended effect.
fn value_warning(entry: &Entry, definition: &Definition) -> Option<String> {
    let Entry { key, line, value, .. } = entry;
    if THRESHOLDS.contains(&definition.name) {
        return Some(format!(
            "line {line}: '{key}' has no effect in this file; see `bbadm cluster set --help`"
        ));
    }
    (definition.is_path && entry.is_bare && value.contains(char::is_whitespace)).then(|| {
        let path = excerpt(value);
        format!("line {line}: all of '{path}' is the path; quote it, or start the comment with #")
    })
}

/// The keys that a section may contain.
fn keys_in(section: &str) -> impl Iterator<Item = (&'static str, &'static Definition)> {
    DEFINITIONS.iter().filter(|d| !d.selects_file()).flat_map(move |definition| {
        let others = definition.keys.iter().map(|key| key.rsplit_once('.').unwrap_or(("", key)));
        let keys = std::iter::once((CLIENT, definition.name)).chain(others);
        keys.filter(move |(home, _)| *home == section || section == CLIENT && home.is_empty())
            .map(move |(_, key)| (key, definition))
    })
}

fn server_entry<'a>(document: &'a Document, section: &str, key: &str) -> Option<&'a Entry> {
    let mut entries = document.entries.iter().filter(|_| document.has_tables);
    entries.find(|entry| entry.section == section && entry.key == key)
}

/// A client reads `method` under `[auth]`, and no server may be there to report a mistake in it.
fn check_method(document: &Document) -> Result<(), String> {
    let is_auth = |entry: &&Entry| document.has_tables && entry.section == "auth";
    for Entry { key, value, line, .. } in document.entries.iter().filter(is_auth) {
        let is_method = |name: &&str| name.eq_ignore_ascii_case(value.trim());
        if key == "method" && !["munge", "key", "none"].iter().any(is_method) {
            let value = excerpt(value);
            return Err(format!("line {line}: method: '{value}' is not munge, key or none"));
        }
        if key != "method" && nearest(key, ["method"], |_| 2).is_some() {
            let key = excerpt(key);
            return Err(format!(
                "line {line}: unknown key '{key}' in [auth]; did you mean 'method'?"
            ));
        }
    }
    Ok(())
}

fn implied_key(document: &Document) -> Option<(String, usize)> {
    let listen = server_entry(document, "node", "listen")?;
    if server_entry(document, "auth", "method").is_some() {
        return None;
    }
    let default = (bb_transport::auth::KEY_FILE_NAME.to_owned(), listen.line);
    Some(server_entry(document, "auth", "key").map_or(default, |key| (key.value.clone(), key.line)))
}

/// A server's own configuration file is enough for a client on the same machine.
fn add_server_values(document: &Document, values: &mut BTreeMap<&'static str, (String, usize)>) {
    let find = |section, key| server_entry(document, section, key);
    let servers = [find("node", "listen"), find("cluster", "join")];
    if let Some(first) = servers.iter().flatten().next() {
        let list: Vec<&str> = servers.iter().flatten().map(|entry| &*entry.value).collect();
        values.entry("servers").or_insert((list.join(","), first.line));
    }
    let has_method = |name: &str| {
        find("auth", "method").is_some_and(|entry| entry.value.trim().eq_ignore_ascii_case(name))
    };
    let shared = [
        ("key_file", find("auth", "key").filter(|_| has_method("key"))),
        ("auth", find("auth", "method").filter(|_| has_method("none"))),
        ("encryption", find("auth", "encryption")),
        ("munge_socket", find("auth", "munge_socket")),
    ];
    for (name, entry) in shared {
        if let Some(entry) = entry {
            values.entry(name).or_insert((entry.value.clone(), entry.line));
        }
    }
}

/// The warning for an entry that sets nothing, unless it may be meant for IME's servers.
fn warning(entry: &Entry, is_set: impl Fn(&str) -> bool) -> Option<String> {
    let Entry { section, section_line, line, .. } = entry;
    let key = excerpt(&entry.key);
    if section == CLIENT {
        return Some(format!("line {line}: unknown key '{key}' is ignored{}", client_hint(&key)));
    }
    if !SECTIONS.contains(&&**section)
        && let Some(known) = nearest(section, SECTIONS, typos_max)
    {
        return Some(format!(
            "line {section_line}: unknown section '{section}' is ignored; did you mean '{known}'?"
        ));
    }
    if let Some(known) = nearest(&key, keys_in(section).map(|(key, _)| key), typos_max) {
        return Some(format!(
            "line {line}: unknown key '{key}' is ignored; did you mean '{known}'?"
        ));
    }
    let (_, misplaced) = keys_in(CLIENT).find(|(known, _)| *known == key)?;
    if THRESHOLDS.contains(&misplaced.name) {
        return value_warning(entry, misplaced);
    }
    let matters = misplaced.effect == Effect::Works && !COMMON_NAMES.contains(&misplaced.name);
    (matters && !is_set(misplaced.name))
        .then(|| format!("line {line}: '{key}' is ignored here; move it to the section 'client'"))
}

/// Suggests a key for the section `client`, in which every unknown key is a mistake.
pub fn client_hint(key: &str) -> String {
    let by_variable = definition(&key.to_ascii_uppercase()).map(|definition| definition.name);
    let keys = keys_in(CLIENT).map(|(key, _)| key);
    let known = by_variable.or_else(|| nearest(key, keys, |known| known.len() / 2));
    known.map(|known| format!("; did you mean '{known}'?")).unwrap_or_default()
}

/// The warning for an environment variable that resembles that of a setting which is not set.
/// Job scripts have variables of their own with the same prefixes, so the match must be close.
pub fn variable_warning(name: &str, is_set: impl Fn(&str) -> bool) -> Option<String> {
    if !(name.starts_with("BB_") || name.starts_with("IM_") || name.starts_with("IME_"))
        || definition(name).is_some()
    {
        return None;
    }
    let variables = DEFINITIONS.iter().flat_map(|definition| definition.variables).copied();
    let limit = |known: &str| if known.starts_with("BB_") { 1 } else { 2 };
    let known = nearest(&name.to_ascii_uppercase(), variables, limit)?;
    definition(known).filter(|meant| meant.effect == Effect::Works && !is_set(meant.name))?;
    Some(format!("unknown environment variable {name} is ignored; did you mean {known}?"))
}

/// The number of edits up to which a name counts as a misspelling of `known`.
fn typos_max(known: &str) -> usize {
    (known.len() / 4).clamp(1, 2)
}

fn nearest(
    name: &str,
    known: impl IntoIterator<Item = &'static str>,
    edits_max: impl Fn(&str) -> usize,
) -> Option<&'static str> {
    let similar = known.into_iter().filter(|k| k.len().abs_diff(name.len()) <= edits_max(k));
    let edits = similar.map(|known| (strsim::osa_distance(name, known), known));
    edits.filter(|(edits, known)| *edits <= edits_max(known)).min().map(|(_, known)| known)
}
