//! Parses policy files, and the `#BB_LUA` directives of job scripts. docs/reference/policies.md has
//! the format.
//!
//! packaging/slurm/burst_buffer.lua checks directives at submission, and must agree with this file.

use std::fmt;

use bb_client::config::excerpt;
use bb_proto::bb_conf::{TYPOGRAPHIC_QUOTES, plain_text};
use bb_proto::keep::DEFAULT_SECONDS;

use super::messages::Messages;
use crate::output;

const DIRECTIVE: &[u8] = b"#BB_LUA";
/// Names a policy file in a directive.
const POLICY: &str = "POLICY";
/// Has the path of a job's scratch directory.
pub const SCRATCH_VARIABLE: &str = "BB_SCRATCH";
/// A name takes several hundred bytes of memory until the command ends.
const NAMES_MAX: usize = 1_000_000;
const TOO_MANY_NAMES: &str = "a policy can have at most 1,000,000 names; name directories instead";
/// `PATH_MAX` of Linux.
const NAME_BYTES_MAX: usize = 4096;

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
    /// Make it a cached tree from the stage-in to the stage-out. Other keywords still apply.
    /// A keyword cannot stand among names, so this one is not spelled like a directory `cache`.
    Cache,
    /// Make it a write-back tree from the stage-in to a successful stage-out.
    WriteBack,
    /// Keep the directory in the buffer for this many seconds from the stage-in on.
    Keep(u64),
    /// Make `$BB_SCRATCH` a scratch directory of this many bytes, from the stage-in to the stage-out.
    Scratch(u64),
}

impl Keyword {
    /// True for the keywords that start a tree.
    pub const fn is_tree(self) -> bool {
        matches!(self, Self::Cache | Self::WriteBack)
    }

    /// True for `KEEP`.
    pub const fn is_keep(self) -> bool {
        matches!(self, Self::Keep(_))
    }

    /// True for `SCRATCH`.
    pub const fn is_scratch(self) -> bool {
        matches!(self, Self::Scratch(_))
    }

    fn parse(word: &[u8]) -> Option<Self> {
        let all = [
            Self::In,
            Self::Cache,
            Self::WriteBack,
            Self::Keep(DEFAULT_SECONDS),
            Self::Scratch(0),
            Self::Sync,
            Self::Purge,
            Self::Retain,
            Self::Discard,
        ];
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
            Self::Cache => "CACHE_TREE",
            Self::WriteBack => "WRITE_BACK_TREE",
            Self::Keep(_) => "KEEP",
            Self::Scratch(_) => "SCRATCH",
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
    /// Whether it could as well be a word of a remark, or a misspelt keyword.
    pub is_plain_word: bool,
}

/// A directive that starts with `ADM_`. The module `slurm` interprets it, and the staging commands
/// skip it.
pub struct AdmireDirective {
    /// The start of a message about it.
    pub origin: String,
    /// Its words, without quotes and symbols. The first is the keyword.
    pub words: Vec<Vec<u8>>,
}

/// The statements of all sources that have been added.
#[derive(Default)]
pub struct Policy {
    /// The names, in the order of their appearance.
    pub names: Vec<(Keyword, Name)>,
    /// The policy files that directives name.
    pub files: Vec<Name>,
    /// The directives for ADMIRE's options.
    pub admire: Vec<AdmireDirective>,
    /// A message for each line with a mistake.
    pub mistakes: Messages,
    /// A warning for each line of a job script that only looks like a directive.
    pub ignored: Messages,
    /// A warning for each line with a name that a shell would expand.
    pub unexpanded: Messages,
}

/// Returns the value of the letter after a `%`, or the reason why it has none.
pub type Symbols<'a> = &'a dyn Fn(u8) -> Result<Vec<u8>, String>;

struct Word {
    text: Vec<u8>,
    /// The word with one byte for each quoted part: `$` if a shell would expand it, or else `_`.
    bare: Vec<u8>,
}

impl Word {
    fn shown(&self) -> String {
        excerpt(&output::path(&self.text))
    }

    fn is_expanded_by_shell(&self) -> bool {
        self.bare.starts_with(b"~") || self.bare.iter().any(|byte| b"$`*?[{".contains(byte))
    }

    /// False if the word is quoted, or has the marks of a file name: `out7`, `a_b`, `%j` or `a.log`.
    /// Abbreviations such as `w/o` and `e.g.` have none.
    fn is_plain(&self) -> bool {
        let starts_part =
            |at: &[u8]| b"./".contains(&at[0]) && at[1..].iter().all(u8::is_ascii_alphabetic);
        let has_marks = self.text.iter().any(|byte| byte.is_ascii_digit() || b"_%".contains(byte))
            || self.text.windows(3).any(starts_part);
        let is_like_keyword = self.text.iter().all(|byte| matches!(byte, b'A'..=b'Z' | b'_'));
        !matches!(self.bare[..], [b'_' | b'$'])
            && (!has_marks || is_like_keyword || is_option(&self.bare))
    }

    /// True if the word would start a comment in another language, or a clause in English.
    fn starts_remark(&self, is_first: bool) -> bool {
        let bare = &self.bare[..];
        let openers = ["(", "[", "<", "!", "//", "/*", "--", "\u{2013}", "\u{2014}"];
        let is_exclusion =
            matches!(&bare.to_ascii_lowercase()[..], b"but" | b"keep" | b"except" | b"not");
        bare.contains(&b';')
            || bare.windows(2).any(|pair| pair[0] == b'#' && !pair[1].is_ascii_digit())
            || matches!(bare.last(), Some(b'#' | b':' | b','))
            || openers.iter().any(|opener| bare.starts_with(opener.as_bytes()))
            || bare.iter().all(|byte| b"-=>|&%".contains(byte))
            || is_exclusion && !is_first
    }
}

impl Policy {
    /// Adds the contents of the policy file `source`.
    pub fn add_file(&mut self, source: &str, contents: &[u8]) {
        let text = self.decode(source, contents);
        if text.contains(&0) {
            return self
                .mistakes
                .push(format!("{source}: not a text file; save the policy as UTF-8"));
        }
        for (number, line) in lines(&text).filter(|(_, line)| !line.is_empty()) {
            if self.is_overfull() {
                break;
            }
            self.add_line(line, &format!("{source}:{number}: "), None);
        }
    }

    /// Adds the directives before the first command of the job script `source`. On standard input
    /// they are numbered instead of their lines, because Slurm passes on only them.
    pub fn add_job_script(&mut self, source: &str, contents: &[u8], symbols: Symbols<'_>) {
        let text = self.decode(source, contents);
        let (mut count, mut has_gap, mut has_command, mut document_end) = (0, false, false, None);
        for (number, line) in lines(&text) {
            has_gap |= line.first().is_some_and(|first| *first != b'#');
            let (line, at) = (line.trim_ascii_start(), || format!("{source}:{number}: "));
            if self.is_overfull() {
                break;
            } else if document_end.is_some() {
                document_end = document_end.filter(|end| *end != line);
            } else if line.first().is_some_and(|first| *first != b'#') {
                (has_command, document_end) = (true, here_document_end(line));
            } else if has_command && line.starts_with(DIRECTIVE) {
                let why = "the directive is ignored; move it before the first command";
                self.ignored.push(at() + why);
            } else if let Some(rest) = line.strip_prefix(DIRECTIVE) {
                count += 1;
                let origin = if source == "-" { format!("directive {count}: ") } else { at() };
                match check_directive(rest, has_gap) {
                    Ok(()) if is_admire(rest.trim_ascii_start()) => {
                        match admire_words(rest, symbols) {
                            Ok(words) => self.admire.push(AdmireDirective { origin, words }),
                            Err(why) => self.mistakes.push(origin + &why),
                        }
                    }
                    Ok(()) => self.add_line(rest, &origin, Some(symbols)),
                    Err(why) => self.mistakes.push(origin + why),
                }
            } else if resembles_directive(line) {
                self.ignored.push(at() + "the line is ignored; a directive starts with #BB_LUA");
            }
        }
    }

    /// Returns no text after a mistake.
    fn decode(&mut self, source: &str, contents: &[u8]) -> Vec<u8> {
        let report = |why| self.mistakes.push(format!("{source}: {why}"));
        plain_text(contents).map_err(report).unwrap_or_default()
    }

    /// True if the policy has too many names, which is among its mistakes.
    pub const fn is_overfull(&self) -> bool {
        self.names.len() + self.files.len() > NAMES_MAX
    }

    /// `symbols` is present for a directive.
    fn add_line(&mut self, line: &[u8], origin: &str, symbols: Option<Symbols<'_>>) {
        let parsed = words(line).and_then(|words| Ok((statement(&words, symbols)?, words)));
        let ((keyword, texts), words) = match parsed {
            Ok(parsed) => parsed,
            Err(why) => return self.mistakes.push(format!("{origin}{why}")),
        };
        if let Some(word) = words.iter().find(|word| word.is_expanded_by_shell()) {
            self.unexpanded.push(format!("{origin}{}", unexpanded(word)));
        }
        let names = texts.into_iter().zip(words.iter().skip(1)).map(|(text, word)| Name {
            text,
            origin: origin.to_owned(),
            is_plain_word: word.is_plain(),
        });
        match keyword {
            Some(keyword) => self.names.extend(names.map(|name| (keyword, name))),
            None => self.files.extend(names),
        }
        if self.is_overfull() {
            self.mistakes.push(format!("{origin}{TOO_MANY_NAMES}"));
        }
    }
}

fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    (1..).zip(text.split(|byte| *byte == b'\n'))
}

/// Checks Slurm's own rules for the text after `#BB_LUA`.
fn check_directive(rest: &[u8], has_gap: bool) -> Result<(), &'static str> {
    if has_gap {
        Err("Slurm ignores directives from the first indented line on; remove the indentation")
    } else if rest.contains(&b'\\') {
        Err("a directive cannot contain a backslash; start each line with a keyword")
    } else if rest.first().is_some_and(|first| !is_blank(*first)) {
        Err("a space must follow #BB_LUA")
    } else {
        Ok(())
    }
}

/// True if the text starts with `ADM_`, or with `--ADM_` as the option of sbatch does.
fn is_admire(text: &[u8]) -> bool {
    let start = text.strip_prefix(b"--").unwrap_or(text).get(..4);
    start.is_some_and(|start| start.eq_ignore_ascii_case(b"ADM_"))
}

/// Brackets are no wildcards here, because they enclose hosts and tiers.
fn admire_words(line: &[u8], symbols: Symbols<'_>) -> Result<Vec<Vec<u8>>, String> {
    let text = |word: &Word| {
        if word.bare.starts_with(b"~") || word.bare.iter().any(|byte| b"$`*?{".contains(byte)) {
            return Err(unexpanded(word));
        }
        substitute(&word.text, symbols)
    };
    words(line)?.iter().map(text).collect()
}

fn unexpanded(word: &Word) -> String {
    format!(
        "wildcards, variables and ~ are not expanded in '{}'; name a directory, use %j in a \
         directive, or put a literal name in single quotes",
        word.shown()
    )
}

/// True for an exclusion in the syntax of other tools, such as `--exclude=a` or `!a`.
pub fn is_option(word: &[u8]) -> bool {
    word.starts_with(b"--") || word.starts_with(b"!")
}

/// True if at most one byte is wrong, missing, extra, or swapped with the next.
fn is_near(word: &[u8], known: &[u8]) -> bool {
    word.len().abs_diff(known.len()) <= 1 && strsim::generic_damerau_levenshtein(word, known) <= 1
}

/// Only capitals count, because `async` and `retrain` are likely names. IN and KEEP are too short to
/// judge.
fn misspelt_keyword(word: &[u8]) -> Option<&'static str> {
    let known = ["SYNC", "PURGE", "RETAIN", "DISCARD", "CACHE_TREE", "WRITE_BACK_TREE"];
    known.into_iter().find(|keyword| is_near(word, keyword.as_bytes()))
}

/// True for a line such as `#BB SYNC a` or `#bb_lua SYNC a`. `##BB_LUA` and `# BB_LUA` are the
/// usual ways to disable a directive.
fn resembles_directive(line: &[u8]) -> bool {
    let line = line.to_ascii_uppercase();
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let first = words.next().unwrap_or_default();
    let has_keyword = words.next().is_some_and(|second| {
        let is_other = second == POLICY.as_bytes() || second == b"LUA" || is_admire(second);
        Keyword::parse(second).is_some() || is_other
    });
    match first.strip_prefix(b"#BB") {
        Some([b'-' | b'_', b'L', b'U', b'A', ..] | [b'L', b'U', b'A', ..]) => true,
        Some([] | [b':' | b'-' | b'_', ..]) => has_keyword,
        _ => has_keyword && is_near(first, DIRECTIVE) && !first.ends_with(&DIRECTIVE[1..]),
    }
}

/// The word that ends the here-document of a command, which may be another job's script.
fn here_document_end(command: &[u8]) -> Option<&[u8]> {
    let rest = &command[command.windows(2).position(|pair| pair == b"<<")? + 2..];
    let rest = &rest[rest.iter().position(|byte| !b"- \t\"'\\".contains(byte))?..];
    let word = rest.split(|byte| b" \t\"';|&<>)".contains(byte)).next()?;
    matches!(word, [b'A'..=b'Z' | b'a'..=b'z' | b'_', ..]).then_some(word)
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// The keyword of a line and its names. Without a keyword, the names are policy files.
fn statement(
    words: &[Word],
    symbols: Option<Symbols<'_>>,
) -> Result<(Option<Keyword>, Vec<Vec<u8>>), String> {
    let Some((first, names)) = words.split_first() else {
        return symbols.map_or(Ok((None, Vec::new())), |_| Err("a keyword is missing".to_owned()));
    };
    let (keyword, shown) = (Keyword::parse(&first.text), first.shown());
    if keyword.is_none() && !(symbols.is_some() && shown.eq_ignore_ascii_case(POLICY)) {
        let last = if symbols.is_some() { ", DISCARD, SCRATCH or POLICY" } else { " or DISCARD" };
        return Err(format!(
            "unknown keyword '{shown}'; use IN, CACHE_TREE, WRITE_BACK_TREE, KEEP, SYNC, PURGE, RETAIN{last}"
        ));
    }
    if keyword.is_some_and(Keyword::is_scratch) {
        // Slurm sets the variable only for a directive.
        symbols.ok_or("SCRATCH must be a directive of the job script")?;
        return Ok((Some(Keyword::Scratch(scratch_bytes(names)?)), vec![SCRATCH_VARIABLE.into()]));
    }
    let Some((_, before_last)) = names.split_last() else {
        return Err(format!("{shown} needs at least one name"));
    };
    let discards = keyword == Some(Keyword::Discard);
    for (index, word) in before_last.iter().enumerate() {
        // `DISCARD a SYNC b` must not remove b. In `PURGE in out`, however, `in` is a name.
        let label = word.bare.split(|byte| *byte == b':').next().unwrap_or_default();
        // `keep` is an ordinary word too, which `starts_remark` judges. `scratch` is a common name.
        let stands_out = |other: Keyword| {
            let is_capitals = label.iter().all(u8::is_ascii_uppercase);
            !other.is_scratch() && (discards && !other.is_keep() || is_capitals)
        };
        if Keyword::parse(label).is_some_and(stands_out) {
            let word = word.shown();
            return Err(format!("the keyword {word} must start a line; quote it if it is a name"));
        }
        if discards && let Some(meant) = misspelt_keyword(label) {
            return Err(format!(
                "'{}' resembles the keyword {meant}, which must start a line; quote it if it is a \
                 name",
                word.shown()
            ));
        }
        if discards && word.starts_remark(index == 0) {
            return Err(format!(
                "'{}' seems to start a remark, whose words DISCARD would remove; put ' #' before \
                 a comment, or quote the name",
                word.shown()
            ));
        }
    }
    let text = |word: &Word| match symbols {
        _ if word.text.is_empty() => Err("a name is empty".to_owned()),
        Some(symbols) => substitute(&word.text, symbols),
        None => Ok(word.text.clone()),
    };
    if let (Some(Keyword::Keep(_)), [directory, time @ ..]) = (keyword, names)
        && !time.is_empty()
    {
        return Ok((Some(Keyword::Keep(keep_seconds(time)?)), vec![text(directory)?]));
    }
    Ok((keyword, names.iter().map(text).collect::<Result<_, _>>()?))
}

/// The words after the directory of `KEEP`, such as `14d` or `14 days`.
fn keep_seconds(time: &[Word]) -> Result<u64, String> {
    let text = time.iter().map(Word::shown).collect::<Vec<_>>().join(" ");
    crate::keep::parse_duration(&text).map_err(|why| {
        format!("KEEP takes one directory and a time, but '{}' follows; {why}", excerpt(&text))
    })
}

/// The words after `SCRATCH`, such as `500G` or `500 GiB`.
fn scratch_bytes(size: &[Word]) -> Result<u64, String> {
    let text = size.iter().map(Word::shown).collect::<Vec<_>>().join(" ");
    crate::scratch::parse_size(&text).map_err(|_| {
        format!(
            "SCRATCH takes a size of at least 64K, such as 500G, but '{}' follows",
            excerpt(&text)
        )
    })
}

/// Splits a line up to its comment, and removes the quotes.
fn words(line: &[u8]) -> Result<Vec<Word>, String> {
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        rest = &rest[rest.iter().take_while(|byte| is_blank(**byte)).count()..];
        if matches!(rest.first(), None | Some(b'#')) {
            return Ok(words);
        }
        let mut word = Word { text: Vec::new(), bare: Vec::new() };
        while let Some((&first, tail)) = rest.split_first().filter(|(at, _)| !is_blank(**at)) {
            if matches!(first, b'"' | b'\'') {
                let end = tail.iter().position(|byte| *byte == first);
                let end =
                    end.ok_or_else(|| format!("the quote {} is not closed", first as char))?;
                word.text.extend(&tail[..end]);
                let expands = first == b'"' && tail[..end].iter().any(|byte| b"$`".contains(byte));
                word.bare.push(if expands { b'$' } else { b'_' });
                rest = &tail[end + 1..];
            } else {
                check_unquoted(rest)?;
                word.text.push(first);
                word.bare.push(first);
                rest = tail;
            }
        }
        if word.text.len() > NAME_BYTES_MAX {
            return Err(format!("a name has more than {NAME_BYTES_MAX} bytes"));
        }
        if words.len() > NAMES_MAX {
            return Err(TOO_MANY_NAMES.to_owned());
        }
        words.push(word);
    }
}

/// Rejects a first character of `rest` that was probably meant to quote or to separate. The line
/// would otherwise name other files than the user intends.
fn check_unquoted(rest: &[u8]) -> Result<(), &'static str> {
    match rest {
        [b'\\', ..] => Err("a backslash does not escape or continue; put the name in quotes"),
        [0xe2, 0x80, 0x98..=0x9f, ..] => Err(TYPOGRAPHIC_QUOTES),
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
        policy.add_job_script("s", text.as_bytes(), &|letter| Ok(vec![letter, b' ', b'"']));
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
            assert_eq!(policy.mistakes.lines(), [""; 0]);
            let expected = "IN<a>IN<b \u{e4}>PURGE<in>PURGE<out>DISCARD<x#1>DISCARD<y \"z\">";
            assert_eq!(summary(&policy), expected);
            assert_eq!(policy.names[2].1.origin, "p:4: ");
        }
    }

    #[test]
    fn keep_takes_one_directory_and_an_optional_time() {
        let policy = file("KEEP a\r\nkeep 'b c' 36 Hours # why\nKEEP 7d\t1d 12h");
        assert_eq!(summary(&policy), "KEEP<a>KEEP<b c>KEEP<7d>");
        let keywords: Vec<_> = policy.names.iter().map(|(keyword, _)| *keyword).collect();
        assert_eq!(keywords, [DEFAULT_SECONDS, 129_600, 129_600].map(Keyword::Keep));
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
        let origins: Vec<_> =
            policy.mistakes.lines().iter().map(|text| text[..4].to_owned()).collect();
        assert_eq!(origins, ["p:2:", "p:3:", "p:4:", "p:5:"]);
        assert_eq!(
            file("S\0Y\0").mistakes.lines(),
            ["p: not a text file; save the policy as UTF-8"]
        );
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
        let cases = include_str!("../../../../../packaging/slurm/tests/directives.txt");
        for case in cases.lines().filter(|line| !line.starts_with("--")) {
            let (verdict, text) = case.split_once('|').expect("a verdict");
            let policy = script(&text.replace("<LF>", "\n"));
            let mistakes = policy.mistakes.lines().concat();
            let warnings = [policy.ignored.lines(), policy.unexpanded.lines()].concat().concat();
            let agrees = match (verdict.trim(), verdict.trim().strip_prefix("? ")) {
                ("ok", _) => mistakes.is_empty() && warnings.is_empty(),
                (_, Some(reason)) => mistakes.is_empty() && warnings.contains(reason),
                (reason, None) => mistakes.contains(reason),
            };
            assert!(agrees, "{case}: {mistakes}{warnings}");
        }
    }

    #[test]
    fn huge_input_causes_few_and_short_messages() {
        assert_eq!(file("1.0 2.0\n".repeat(999)).mistakes.lines()[20..], ["and 979 more"]);
        assert_eq!(file([b'x'; 5000]).mistakes.lines(), ["p:1: a name has more than 4096 bytes"]);
        let policy = file(format!("IN{}\n", " a".repeat(1000)).repeat(1100));
        assert_eq!(policy.mistakes.lines(), [format!("p:1001: {TOO_MANY_NAMES}")]);
    }

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    bb_fuzz::parser!(
        fuzz_policies,
        ["# input\nIN a \"b c\"\nPURGE out\nDISCARD 'x y'\nWRITE_BACK_TREE t\n"],
        |bytes: bytes| file(bytes).mistakes.is_empty()
    );
}
