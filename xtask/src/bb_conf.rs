//! Derives bb.conf(5) and the packaged samples from docs/reference/bb.conf and from the table of
//! client settings in docs/reference/client-configuration.md. Tests of the server and of the client
//! keep those two complete.

use std::fs;

use crate::cargo::root;
use crate::vm::at;

const CLIENT: &str = "[client]";
/// Ends the comment of a commented-out key whose value is not the default.
const EXAMPLE: &str = "Example:";

/// A line of docs/reference/bb.conf.
enum Line<'a> {
    Blank,
    Comment(&'a str),
    Table(&'a str),
    Key { name: &'a str, value: &'a str, is_set: bool },
}

fn classify(line: &str) -> Line<'_> {
    let bare = line.strip_prefix('#').unwrap_or(line);
    match bare.split_once(" = ") {
        _ if line.is_empty() => Line::Blank,
        _ if bare.starts_with('[') => Line::Table(bare),
        Some((name, value)) if !bare.starts_with(' ') => {
            Line::Key { name, value, is_set: bare == line }
        }
        _ => Line::Comment(bare.trim()),
    }
}

fn read(path: &str) -> Result<String, String> {
    fs::read_to_string(root().join(path)).map_err(at(path.as_ref()))
}

/// The man page.
pub fn man_page() -> Result<String, String> {
    let server = server_tables(&read("docs/reference/bb.conf")?);
    let client = client_keys(&read("docs/reference/client-configuration.md")?)?;
    let template = read("packaging/bb.conf.5.in")?;
    Ok(template.replace("@SERVER@\n", &server).replace("@CLIENT@\n", &client))
}

/// Converts a line of text with Markdown's code spans, emphasis and links to roff.
fn roff(text: &str) -> String {
    let (mut plain, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("](") {
        let (start, label) = before.rsplit_once('[').unwrap_or(("", before));
        plain.extend([start, label]);
        rest = after.split_once(')').map_or("", |(_, rest)| rest);
    }
    let escaped = (plain + rest).replace("**", "").replace('\\', r"\e").replace('-', r"\-");
    let fonts = std::iter::once("").chain([r"\fB", r"\fR"].into_iter().cycle());
    // `\&` keeps a leading full stop or apostrophe from starting a request.
    fonts.zip(escaped.split('`')).fold(r"\&".to_owned(), |all, (font, part)| all + font + part)
        + "\n"
}

/// A comment describes the table or the keys that follow it.
fn server_tables(sample: &str) -> String {
    let (mut page, mut table) = (String::new(), "");
    let (mut comment, mut description) = (Vec::new(), String::new());
    let text = |comment: &mut Vec<&str>| -> String {
        comment.drain(..).map(|line| roff(line.trim_end_matches(EXAMPLE).trim_end())).collect()
    };
    // The first paragraph is about the sample file.
    let lines = sample.lines().skip_while(|line| !line.is_empty()).chain([""]);
    for line in lines.map(classify) {
        let is_key = matches!(line, Line::Key { .. });
        let continues = is_key && comment.is_empty() && !description.is_empty();
        if !is_key {
            page += &std::mem::take(&mut description);
        }
        match line {
            Line::Table(CLIENT) => {
                table = CLIENT;
                comment.clear();
            }
            Line::Table(name) => {
                if name != table {
                    page += &format!(".SS {name}\n");
                } else if !comment.is_empty() {
                    page += ".PP\n";
                }
                page += &text(&mut comment);
                table = name;
            }
            Line::Comment(line) => comment.push(line),
            _ if table == CLIENT => comment.clear(),
            Line::Key { name, value, is_set } => {
                let is_example = is_set || comment.last().is_some_and(|l| l.ends_with(EXAMPLE));
                let mark = if is_example { " (example)" } else { "" };
                page += if continues { ".TQ\n" } else { ".TP\n" };
                page += &roff(&format!("`{name}` = {value}{mark}"));
                description += &text(&mut comment);
            }
            Line::Blank if comment.is_empty() => {}
            Line::Blank => page += &format!(".PP\n{}", text(&mut comment)),
        }
    }
    page
}

fn client_keys(manual: &str) -> Result<String, String> {
    let rows = manual.lines().skip_while(|line| !line.starts_with("| variable | name in files |"));
    let (mut page, mut ignored) = (String::new(), Vec::new());
    for row in rows.skip(2).take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let ["", variable, names, default, effect, ""] = cells[..] else {
            return Err(format!(
                "docs/reference/client-configuration.md: this row does not have four cells: {row}"
            ));
        };
        if effect.starts_with("none") {
            // A row can stand for several keys, as PREFIX_* with the variables PREFIX_{A,B}.
            let endings = variable.split(['{', '}']).nth(1).unwrap_or("*").to_lowercase();
            ignored.extend(endings.split(',').map(|ending| names.replace('*', ending)));
        } else if !names.is_empty() {
            let default = if default.is_empty() { "unset" } else { default };
            page += &format!(".TP\n{}", roff(&format!("{names} ({variable})")));
            page += &format!("{}.br\n{}", roff(effect), roff(&format!("Default: {default}")));
        }
    }
    if page.is_empty() {
        return Err(
            "docs/reference/client-configuration.md has no table of client settings".to_owned()
        );
    }
    page += ".PP\nThese settings of IME are accepted, and have no effect in a client:\n";
    Ok(page + &roff(&format!("{}.", ignored.join(", "))))
}

/// The sample of a server, with metrics.
pub fn server_sample() -> Result<String, String> {
    set(&read("docs/reference/bb.conf")?, "[metrics]", "enabled", Some("true"))
}

/// The sample of a client.
pub fn client_sample() -> Result<String, String> {
    let sample = set(&read("docs/reference/bb.conf")?, CLIENT, "servers", None)?;
    let table = sample.lines().skip_while(|line| *line != CLIENT).take_while(|l| !l.is_empty());
    let title = "# Sample configuration of a client: /etc/burstbay/bb.conf. See bb.conf(5).\n\n";
    Ok(table.fold(title.to_owned(), |all, line| all + line + "\n"))
}

/// Uncomments a key, and gives it the value `new` if there is one.
fn set(sample: &str, table: &str, key: &str, new: Option<&str>) -> Result<String, String> {
    let (mut text, mut current, mut is_found) = (String::new(), "", false);
    for line in sample.lines() {
        match classify(line) {
            Line::Key { name, value, .. } if (current, name) == (table, key) => {
                is_found = true;
                text += &format!("{name} = {}", new.unwrap_or(value));
            }
            Line::Table(name) => {
                current = name;
                text += if name == table { name } else { line };
            }
            _ => text += line,
        }
        text.push('\n');
    }
    if is_found {
        Ok(text)
    } else {
        Err(format!("docs/reference/bb.conf has no key {key} in {table}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_page_has_every_key_of_the_sample() {
        let page = man_page().unwrap();
        for line in read("docs/reference/bb.conf").unwrap().lines() {
            if let Line::Key { name, .. } = classify(line) {
                assert!(page.contains(&format!(r"\fB{name}\fR")), "{name}");
            }
        }
        for key in ["server_uid", "def_pgeom", "bulkdata_pool_tiny", "rpc_cm_max_retry"] {
            assert!(page.contains(&format!(r"\fB{key}\fR")), "{key}");
        }
    }

    #[test]
    fn keys_share_the_comment_before_them_and_examples_are_marked() {
        let sample =
            "# Title\n\n# About t.\n[t]\n# Both.\n#a = 1\nb = 2\n# Third. Example:\n#c = 3\n";
        let expected = ".SS [t]\nAbout t.\n.TP\na = 1\n.TQ\nb = 2 (example)\nBoth.\n\
                        .TP\nc = 3 (example)\nThird.\n";
        let plain = [r"\&", r"\fB", r"\fR"]
            .iter()
            .fold(server_tables(sample), |text, escape| text.replace(escape, ""));
        assert_eq!(plain, expected);
    }

    #[test]
    fn text_cannot_become_a_roff_request() {
        assert_eq!(roff(r".so `a-b` \n [x](y.md)"), "\\&.so \\fBa\\-b\\fR \\en x\n");
    }

    #[test]
    fn setting_a_key_changes_only_its_table() {
        let sample = "[a]\n#k = 1\n[b]\n#k = 2\n";
        assert_eq!(set(sample, "[b]", "k", Some("3")).unwrap(), "[a]\n#k = 1\n[b]\nk = 3\n");
        assert!(set(sample, "[b]", "other", None).is_err());
    }
}
