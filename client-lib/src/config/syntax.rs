//! Splits a configuration file into entries. The file is TOML, or has the syntax of ime.conf.
//!
//! No complete ime.conf is public. The known syntax has sections, lines of the form `key: value;`
//! with an unquoted value up to the semicolon, and `#` comments. The parser also accepts `=` for
//! `:`, quoted values, lists over several lines, `//` and `/* */` comments, lines that a leading `;`
//! disables, and `[section]` headers. It therefore reads a bb.conf whose values lack TOML's quotes.

use std::net::Ipv6Addr;

use bb_proto::bb_conf::{TYPOGRAPHIC_QUOTES, is_typographic_quote};
use toml::de::{DeTable, DeValue};

use super::definitions::definition;

/// Bounds the section name that each entry carries.
const SECTION_BYTES_MAX: usize = 256;
const QUOTES: [char; 2] = ['"', '\''];

/// One assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The enclosing sections in lower case, joined with dots.
    pub section: String,
    /// The line on which the innermost section starts.
    pub section_line: usize,
    /// The key, in lower case.
    pub key: String,
    /// The value, as it would appear in an environment variable.
    pub value: String,
    /// True if the value has no quotes, so that it may include a remark by accident.
    pub is_bare: bool,
    pub line: usize,
}

/// A parsed file.
#[derive(Debug, Default)]
pub struct Document {
    pub entries: Vec<Entry>,
    /// True if the file has TOML's tables, as bb.conf does.
    pub has_tables: bool,
}

/// Parses text whose lines end with LF.
///
/// # Errors
/// A message without the file's name.
pub fn parse(text: &str) -> Result<Document, String> {
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    let line_of = |offset| line_ends.partition_point(|end| *end < offset) + 1;
    let mut document = Document::default();
    match DeTable::parse(text) {
        Ok(table) => add_table(&mut document, table.get_ref(), ("", 0), &line_of),
        Err(_) => add_statements(&mut document, text, &line_of)?,
    }
    Ok(document)
}

type LineOf<'a> = &'a dyn Fn(usize) -> usize;

fn add_table(document: &mut Document, table: &DeTable<'_>, at: (&str, usize), line_of: LineOf<'_>) {
    for (key, value) in table {
        let line = line_of(key.span().start);
        match value.get_ref() {
            DeValue::Table(inner) => {
                document.has_tables = true;
                let section = nested(at.0, key.get_ref());
                if section.len() <= SECTION_BYTES_MAX {
                    add_table(document, inner, (&section, line), line_of);
                }
            }
            value => document.add(at, key.get_ref(), text_of(value), false, line),
        }
    }
}

fn text_of(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| number.to_string(), |number| number.to_string()),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => i32::from(*flag).to_string(),
        DeValue::Datetime(time) => time.to_string(),
        DeValue::Array(list) => {
            list.iter().map(|item| text_of(item.get_ref())).collect::<Vec<_>>().join(",")
        }
        DeValue::Table(_) => "{...}".to_owned(),
    }
}

fn nested(outer: &str, name: &str) -> String {
    let dot = if outer.is_empty() || name.is_empty() { "" } else { "." };
    format!("{outer}{dot}{}", name.to_ascii_lowercase())
}

impl Document {
    /// Adds an entry. A key may start with sections, as in `ime_bfs.mount_point`.
    fn add(&mut self, at: (&str, usize), key: &str, value: String, is_bare: bool, line: usize) {
        let (inner, key) = key.rsplit_once('.').unwrap_or(("", key));
        let section_line = if inner.is_empty() { at.1 } else { line };
        let (section, key) = (nested(at.0, inner), key.to_ascii_lowercase());
        self.entries.push(Entry { section, section_line, key, value, is_bare, line });
    }
}

fn add_statements(document: &mut Document, text: &str, line_of: LineOf<'_>) -> Result<(), String> {
    let mut table = (String::new(), 0);
    let mut open: Vec<(String, usize)> = Vec::new();
    let mut rest = skip_blank(skip_disabled(text));
    while !rest.is_empty() {
        let line = line_of(text.len() - rest.len());
        let (section, section_line) = open.last().unwrap_or(&table);
        if section.len() > SECTION_BYTES_MAX {
            return Err(format!("line {section_line}: the section's name is too long"));
        }
        if let Some(after) = rest.strip_prefix('}') {
            open.pop().ok_or_else(|| format!("line {line}: '}}' without '{{'"))?;
            rest = after;
        } else if let Some(after) = rest.strip_prefix(';') {
            // In an INI file, `a = 1 ; b = 2` sets only a. In ime.conf it sets both.
            let is_ini = document.has_tables && open.is_empty();
            let is_detached = text[..text.len() - rest.len()].ends_with(char::is_whitespace);
            rest = skip_blank(after);
            if is_ini && is_detached && !rest.is_empty() && line_of(text.len() - rest.len()) == line
            {
                return Err(format!(
                    "line {line}: the text after ';' is ambiguous; use # or a new line"
                ));
            }
        } else if rest.starts_with("/*") {
            return Err(format!("line {line}: the comment has no closing */"));
        } else if let Some((name, after)) = table_header(rest) {
            document.has_tables = true;
            (table, rest) = ((nested("", name), line), after);
        } else {
            let (statement, after) = statement(rest);
            if after.starts_with(is_typographic_quote) {
                let line = line_of(text.len() - after.len());
                return Err(format!("line {line}: {TYPOGRAPHIC_QUOTES}"));
            }
            let assignment = key_and_value(&statement);
            let brace = match assignment {
                Some((_, value)) if !value.is_empty() => after.strip_prefix('{'),
                _ => skip_blank(after).strip_prefix('{'),
            };
            if brace.is_some() {
                open.push((nested(section, name_of(&statement)), line));
            } else if let Some((key, value)) = assignment {
                let is_bare = quoted_bytes(value).is_none();
                document.add((section, *section_line), key, plain_value(value), is_bare, line);
            } else {
                let statement = super::excerpt(statement.trim());
                return Err(format!("line {line}: '{statement}' is not KEY: VALUE;"));
            }
            rest = brace.unwrap_or(after);
        }
        rest = skip_blank(rest);
    }
    open.last().map_or(Ok(()), |(section, line)| {
        Err(format!("line {line}: section '{section}' has no closing brace"))
    })
}

/// Skips to the end of the line.
fn skip_line(text: &str) -> &str {
    text.trim_start_matches(|c| c != '\n')
}

fn skip_spaces(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_whitespace() && c != '\n')
}

/// Skips a line that starts with a semicolon, which is a comment in INI files.
fn skip_disabled(line: &str) -> &str {
    if skip_spaces(line).starts_with(';') { skip_line(line) } else { line }
}

/// Skips white space and comments.
fn skip_blank(mut text: &str) -> &str {
    loop {
        text = skip_spaces(text);
        if let Some(line) = text.strip_prefix('\n') {
            text = skip_disabled(line);
        } else if text.starts_with('#') || text.starts_with("//") {
            text = skip_line(text);
        } else if let Some((_, rest)) = text.strip_prefix("/*").and_then(|t| t.split_once("*/")) {
            text = rest;
        } else {
            return text;
        }
    }
}

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_-.".contains(c)
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c| !is_name_character(c)).unwrap_or(text.len()))
}

/// Splits `[name]` or `[[name]]` from the start of `text`.
fn table_header(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = split_name(text.strip_prefix('[')?.trim_start_matches(['[', ' ']));
    Some((name, rest.trim_start_matches(' ').strip_prefix(']')?.trim_start_matches(']')))
}

/// Splits off one statement, without its comments. It ends at a semicolon, a brace, a typographic
/// quote or the end of its line, unless its value is incomplete there.
fn statement(mut rest: &str) -> (String, &str) {
    let mut text = String::new();
    let (mut last, mut brackets) = (' ', 0_i32);
    while let Some(c) = rest.chars().next()
        && !";{}".contains(c)
        && !is_typographic_quote(c)
    {
        // The paths `/dev/*`, `/a//b` and `//a` contain no comment.
        let starts_word = text.ends_with(|c: char| c.is_whitespace() || "\"'".contains(c));
        if let Some(inner) = rest.strip_prefix("/*")
            && (starts_word || inner.trim_start_matches(|c| !"*;\n".contains(c)).starts_with("*/"))
        {
            let Some((_, after)) = inner.split_once("*/") else { break };
            text.push(' ');
            rest = after;
            continue;
        }
        let has_slashes = rest.starts_with("// ")
            || rest.starts_with("//") && starts_word && !":=".contains(last);
        if c == '#' || c == '\n' || has_slashes {
            let next = skip_blank(rest);
            let is_incomplete = brackets > 0 || ",:=".contains(last);
            if !is_incomplete || starts_entry(next, brackets > 0) {
                break;
            }
            text.push(' ');
            rest = next;
            continue;
        }
        let quoted = if ":=,([".contains(last) { quoted_bytes(rest) } else { None };
        let (taken, after) = rest.split_at(quoted.unwrap_or(c.len_utf8()));
        brackets += i32::from((brackets > 0 || ":=".contains(last)) && "([".contains(c));
        brackets -= i32::from(brackets > 0 && ")]".contains(c));
        last = if c.is_whitespace() { last } else { c };
        text.push_str(taken);
        rest = after;
    }
    (text, rest)
}

/// Tells the next entry or section from a further item of a list, such as `node2:7400`.
fn starts_entry(text: &str, in_brackets: bool) -> bool {
    let (name, rest) = split_name(text);
    let rest = rest.trim_start_matches([' ', '\t']);
    let is_key = |value: &str| {
        !value.starts_with(|c: char| c.is_ascii_hexdigit() || c == ':')
            || definition(name).is_some()
            || name.contains('_')
    };
    if name.is_empty() {
        return !in_brackets && table_header(text).is_some();
    }
    rest.starts_with('=')
        || rest.strip_prefix(':').is_some_and(is_key)
        || skip_blank(rest).starts_with('{')
}

/// The length of the quoted string at the start of `text`, if it ends on its line.
fn quoted_bytes(text: &str) -> Option<usize> {
    let quote = text.chars().next().filter(|first| QUOTES.contains(first))?;
    let inner = &text[1..];
    inner.find([quote, '\n']).filter(|end| inner[*end..].starts_with(quote)).map(|end| end + 2)
}

fn unquoted(text: &str) -> &str {
    if quoted_bytes(text) == Some(text.len()) { &text[1..text.len() - 1] } else { text }
}

fn name_of(text: &str) -> &str {
    unquoted(text.trim().trim_end_matches([':', '=']).trim())
}

fn key_and_value(statement: &str) -> Option<(&str, &str)> {
    let (key, value) = statement.split_once([':', '='])?;
    let key = name_of(key);
    (!key.is_empty() && key.chars().all(is_name_character)).then(|| (key, value.trim()))
}

/// Removes the quotes and brackets of a value or a list.
fn plain_value(value: &str) -> String {
    let value = value.trim_end_matches(',').trim_end();
    let in_round = value.strip_prefix('(').and_then(|inner| inner.strip_suffix(')'));
    // Square brackets also enclose IPv6 addresses, as in `[::1]` and `[::1], [::2]`.
    let is_list = |inner: &&str| inner.split(']').next().is_none_or(|first| !is_ipv6(first));
    let in_square = value.strip_prefix('[').and_then(|inner| inner.strip_suffix(']'));
    let list = in_round.or(in_square.filter(is_list)).unwrap_or(value).trim();
    let mut is_quoted = false;
    let is_separator = |c| {
        is_quoted ^= QUOTES.contains(&c);
        c == ',' && !is_quoted
    };
    match unquoted(list) {
        whole if whole != list || !list.starts_with(QUOTES) => whole.into(),
        _ => {
            list.split(is_separator).map(|item| unquoted(item.trim())).collect::<Vec<_>>().join(",")
        }
    }
}

fn is_ipv6(text: &str) -> bool {
    text.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}
