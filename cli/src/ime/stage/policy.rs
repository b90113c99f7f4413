//! Parses policy files, and the `#BB_LUA` directives of job scripts. docs/jobs.md has the format.
//!
//! packaging/slurm/burst_buffer.lua checks directives at submission, and must agree with this file.

use std::fmt;

use crate::output;

const DIRECTIVE: &[u8] = b"#BB_LUA";
/// Names a policy file in a directive.
const POLICY: &str = "POLICY";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// What happens to a name. If a file has several keywords of a stage-out, the greatest applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyword {
    /// Remove it from the buffer and the backing file system.
    Discard,
    /// Leave it as it is.
    Retain,
    /// Write its dirty data to the backing file system.
    Sync,
    /// Sync it, and then drop it from the buffer.
    Purge,
    /// Prestage it.
    In,
}

impl Keyword {
    fn parse(word: &[u8]) -> Option<Self> {
        let all = [Self::In, Self::Sync, Self::Purge, Self::Retain, Self::Discard];
        all.into_iter().find(|keyword| word.eq_ignore_ascii_case(keyword.to_string().as_bytes()))
    }
}

impl fmt::Display for Keyword {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Discard => "DISCARD",
            Self::Retain => "RETAIN",
            Self::Sync => "SYNC",
            Self::Purge => "PURGE",
            Self::In => "IN",
        })
    }
}

/// A name as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The name, without quotes.
    pub text: Vec<u8>,
    /// The start of a message about it, such as "job.ime:3: ". It is empty for an argument.
    pub origin: String,
}

/// The statements of all sources that have been added.
#[derive(Default)]
pub struct Policy {
    /// The names, in the order of their appearance.
    pub names: Vec<(Keyword, Name)>,
    /// The policy files that directives name.
    pub files: Vec<Name>,
    /// A message for each line with a mistake.
    pub mistakes: Vec<String>,
}

/// Returns the value of the letter after a `%`, or the reason why it has none.
pub type Symbols<'a> = &'a dyn Fn(u8) -> Result<Vec<u8>, String>;

struct Word {
    text: Vec<u8>,
    is_quoted: bool,
}

impl Policy {
    /// Adds the contents of the policy file `source`.
    pub fn add_file(&mut self, source: &str, contents: &[u8]) {
        let text = match decode(contents) {
            Ok(text) => text,
            Err(why) => return self.mistakes.push(format!("{source}: {why}")),
        };
        for (number, line) in (1..).zip(lines(&text)) {
            // Concatenated files can have several marks.
            let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            self.add_line(line, &format!("{source}:{number}: "), None);
        }
    }

    /// Adds the directives before the first command of a job script. They are numbered instead of
    /// their lines, because Slurm keeps only them.
    pub fn add_job_script(&mut self, script: &[u8], symbols: Symbols<'_>) {
        let (mut number, mut has_gap) = (0, false);
        for line in lines(script.strip_prefix(BYTE_ORDER_MARK).unwrap_or(script)) {
            has_gap |= line.first().is_some_and(|first| *first != b'#');
            let line = line.trim_ascii_start();
            if line.first().is_some_and(|first| *first != b'#') {
                break;
            }
            let Some(rest) = line.strip_prefix(DIRECTIVE) else { continue };
            number += 1;
            let origin = format!("directive {number}: ");
            let why = if has_gap {
                "Slurm ignores directives from the first indented line on; remove the indentation"
            } else if rest.contains(&b'\\') {
                "a directive cannot contain a backslash; start each line with a keyword"
            } else if rest.first().is_some_and(|first| !is_blank(*first)) {
                "a space must follow #BB_LUA"
            } else {
                self.add_line(rest, &origin, Some(symbols));
                continue;
            };
            self.mistakes.push(format!("{origin}{why}"));
        }
    }

    /// `symbols` is present for a directive.
    fn add_line(&mut self, line: &[u8], origin: &str, symbols: Option<Symbols<'_>>) {
        match statement(line, symbols) {
            Err(why) => self.mistakes.push(format!("{origin}{why}")),
            Ok((keyword, texts)) => {
                let names = texts.into_iter().map(|text| Name { text, origin: origin.to_owned() });
                match keyword {
                    Some(keyword) => self.names.extend(names.map(|name| (keyword, name))),
                    None => self.files.extend(names),
                }
            }
        }
    }
}

/// Converts UTF-16, which Windows PowerShell writes. Other encodings pass, as names are bytes.
fn decode(contents: &[u8]) -> Result<Vec<u8>, &'static str> {
    let from_utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks();
        let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
        text.ok().filter(|_| odd.is_empty()).map(String::into_bytes)
    };
    let text = match contents {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        _ => Some(contents.to_vec()),
    };
    text.filter(|text| !text.contains(&0)).ok_or("not a text file; save the policy as UTF-8")
}

/// Splits at LF, CRLF and CR.
fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = text.split(|byte| *byte == b'\n');
    lines.flat_map(|line| line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r'))
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// The keyword of a line and its names. Without a keyword, the names are policy files.
fn statement(
    line: &[u8],
    symbols: Option<Symbols<'_>>,
) -> Result<(Option<Keyword>, Vec<Vec<u8>>), String> {
    let words = words(line)?;
    let Some((first, names)) = words.split_first() else {
        return symbols.map_or(Ok((None, Vec::new())), |_| Err("a keyword is missing".to_owned()));
    };
    let (keyword, shown) = (Keyword::parse(&first.text), output::path(&first.text));
    if keyword.is_none() && !(symbols.is_some() && shown.eq_ignore_ascii_case(POLICY)) {
        let last = if symbols.is_some() { ", DISCARD or POLICY" } else { " or DISCARD" };
        return Err(format!("unknown keyword '{shown}'; use IN, SYNC, PURGE, RETAIN{last}"));
    }
    let Some((_, before_last)) = names.split_last() else {
        return Err(format!("{shown} needs at least one name"));
    };
    // `DISCARD a SYNC b` must not remove b. In `PURGE in out`, however, `in` is a name.
    let is_keyword = |word: &&Word| {
        let stands_out =
            keyword == Some(Keyword::Discard) || word.text.iter().all(u8::is_ascii_uppercase);
        !word.is_quoted && stands_out && Keyword::parse(&word.text).is_some()
    };
    if let Some(word) = before_last.iter().find(is_keyword) {
        let word = output::path(&word.text);
        return Err(format!("the keyword {word} must start a line; quote it if it is a name"));
    }
    let text = |word: &Word| match symbols {
        _ if word.text.is_empty() => Err("a name is empty".to_owned()),
        Some(symbols) => substitute(&word.text, symbols),
        None => Ok(word.text.clone()),
    };
    Ok((keyword, names.iter().map(text).collect::<Result<_, _>>()?))
}

/// Splits a line up to its comment, and removes the quotes.
fn words(line: &[u8]) -> Result<Vec<Word>, String> {
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        rest = &rest[rest.iter().take_while(|byte| is_blank(**byte)).count()..];
        if matches!(rest.first(), None | Some(b'#')) {
            return Ok(words);
        }
        let mut word = Word { text: Vec::new(), is_quoted: false };
        while let Some((&first, tail)) = rest.split_first().filter(|(at, _)| !is_blank(**at)) {
            if matches!(first, b'"' | b'\'') {
                let end = tail.iter().position(|byte| *byte == first);
                let end =
                    end.ok_or_else(|| format!("the quote {} is not closed", first as char))?;
                word.text.extend(&tail[..end]);
                word.is_quoted = true;
                rest = &tail[end + 1..];
            } else {
                check_unquoted(rest)?;
                word.text.push(first);
                rest = tail;
            }
        }
        words.push(word);
    }
}

/// Rejects a first character of `rest` that was probably meant to quote or to separate. The line
/// would otherwise name other files than the user intends.
fn check_unquoted(rest: &[u8]) -> Result<(), &'static str> {
    match rest {
        [b'\\', ..] => Err("a backslash does not escape or continue; put the name in quotes"),
        [0xe2, 0x80, 0x98..=0x9f, ..] => Err("typographic quotes do not quote; use \" or '"),
        [0xc2, 0xa0, ..] => Err("a no-break space does not separate; use a space, or quotes"),
        [byte, ..] if byte.is_ascii_control() => Err("a control character is outside quotes"),
        _ => Ok(()),
    }
}

/// Replaces the symbols of one name. A value can therefore never split the name.
fn substitute(name: &[u8], symbols: Symbols<'_>) -> Result<Vec<u8>, String> {
    let (mut result, mut bytes) = (Vec::new(), name.iter().copied());
    while let Some(byte) = bytes.next() {
        match (byte == b'%').then(|| bytes.next()) {
            None | Some(Some(b'%')) => result.push(byte),
            Some(Some(letter)) if b"Aadjux".contains(&letter) => result.extend(symbols(letter)?),
            Some(_) => return Err("% must be followed by A, a, d, j, u, x or %".to_owned()),
        }
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(policy: &Policy) -> String {
        let names = policy.names.iter().map(|(keyword, name)| (keyword.to_string(), name));
        let all = names.chain(policy.files.iter().map(|name| (POLICY.to_owned(), name)));
        all.map(|(keyword, name)| format!("{keyword}<{}>", output::path(&name.text))).collect()
    }

    fn file(contents: impl AsRef<[u8]>) -> Policy {
        let mut policy = Policy::default();
        policy.add_file("p", contents.as_ref());
        policy
    }

    fn script(text: &str) -> Policy {
        let mut policy = Policy::default();
        policy.add_job_script(text.as_bytes(), &|letter| Ok(vec![letter, b' ', b'"']));
        policy
    }

    #[test]
    fn line_ends_encodings_and_letter_case_do_not_change_a_policy() {
        let text = "# input\n\n  in a\t\"b \u{e4}\" # why\nPurge in out \nDISCARD x#1 'y \"z\"'";
        let utf16 = |unit: fn(u16) -> [u8; 2]| {
            format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect::<Vec<_>>()
        };
        for contents in [
            text.into(),
            format!("\u{feff}{text}\n").replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let policy = file(contents);
            assert_eq!(policy.mistakes, [""; 0]);
            let expected = "IN<a>IN<b \u{e4}>PURGE<in>PURGE<out>DISCARD<x#1>DISCARD<y \"z\">";
            assert_eq!(summary(&policy), expected);
            assert_eq!(policy.names[2].1.origin, "p:4: ");
        }
    }

    #[test]
    fn shell_syntax_in_a_name_is_literal() {
        let policy = file(b"SYNC -r * $(id) ~/`x` a;b 100% d/'e f' \xff");
        let names: Vec<&[u8]> = policy.names.iter().map(|(_, name)| &name.text[..]).collect();
        assert_eq!(names.join(&b'|'), b"-r|*|$(id)|~/`x`|a;b|100%|d/e f|\xff");
    }

    #[test]
    fn every_wrong_line_is_reported_with_its_number() {
        let policy = file("SYNC a\r\nSNYC b\r\nPOLICY c\r\nDISCARD my\\ file\r\nPURGE");
        let origins: Vec<&str> = policy.mistakes.iter().map(|text| &text[..4]).collect();
        assert_eq!(origins, ["p:2:", "p:3:", "p:4:", "p:5:"]);
        assert_eq!(file("S\0Y\0").mistakes, ["p: not a text file; save the policy as UTF-8"]);
    }

    #[test]
    fn directives_end_at_the_first_command_and_symbols_do_not_split_names() {
        let policy =
            script("#!/bin/sh\n#BB_LUA policy p\n\n#BB_LUA SYNC %d/%%j\nsrun\n#BB_LUA DISCARD x");
        assert_eq!(summary(&policy), "SYNC<d \"/%j>POLICY<p>");
    }

    /// The Lua script's test reads the same cases.
    #[test]
    fn directives_get_the_verdict_of_the_submission() {
        let cases = include_str!("../../../../packaging/slurm/tests/directives.txt");
        for case in cases.lines().filter(|line| !line.starts_with("--")) {
            let (verdict, text) = case.split_once('|').expect("a verdict");
            let mistakes = script(&text.replace("<LF>", "\n")).mistakes.concat();
            match verdict.trim() {
                "ok" => assert_eq!(mistakes, "", "{text}"),
                reason => assert!(mistakes.contains(reason), "{text}: {mistakes}"),
            }
        }
    }
}
