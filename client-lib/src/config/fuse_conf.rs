//! Parses `ime-fuse.conf`, a shell fragment, for both the library and the mount. It is never run.
//!
//! Assignments mean what they mean in bash. Spaces around `=` and flags without a variable are
//! accepted too, because their intent is clear. Any other statement is reported.

use std::collections::BTreeMap;

use bb_proto::bb_conf::{TYPOGRAPHIC_QUOTES, is_typographic_quote};

use super::{ConfigError, WARNINGS_MAX, excerpt, file};

/// The file's name.
pub const NAME: &str = "ime-fuse.conf";
/// The hyphen, and the characters that replace it in typeset manuals.
pub const DASHES: [char; 6] = ['-', '\u{2010}', '\u{2011}', '\u{2013}', '\u{2014}', '\u{2212}'];
/// Bounds all expansions together, because each `A=$A$A` doubles a value.
const EXPANDED_BYTES_MAX: usize = 1 << 20;

/// The final value of a variable.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Variable {
    /// Empty for flags that stand on a line without a variable.
    pub name: String,
    /// The value. Spaces separate the elements of an array.
    pub value: String,
    /// The line of the last assignment.
    pub line: usize,
    /// True if the value of another variable includes this one.
    pub is_referenced: bool,
}

/// A statement that does not have the effect that it has in a shell.
#[derive(Debug)]
#[non_exhaustive]
pub struct Problem {
    /// The file, the line and the cause.
    pub message: String,
    /// True if the statement cannot be parsed.
    pub is_error: bool,
    /// True if the statement mentions `BFSDIR` or `MNTDIR`.
    pub concerns_mount_points: bool,
}

/// A parsed file.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FuseConf {
    /// The variables, in the order of their last assignments.
    pub variables: Vec<Variable>,
    /// The problems, in the order of their lines.
    pub problems: Vec<Problem>,
}

impl FuseConf {
    /// Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file is unreadable, larger than 1 MiB or not text.
    pub fn read(path: &str) -> Result<Option<Self>, ConfigError> {
        Ok(file::text(path)?.map(|text| Self::parse(path, &text)))
    }

    /// Parses text whose lines end with LF. `path` appears in messages.
    pub fn parse(path: &str, text: &str) -> Self {
        let mut parser = Parser { rest: text, line: 1, ..Parser::default() };
        let (mut problems, mut errors, mut starts_line) = (Vec::new(), 0, true);
        // The search for a closing quote or parenthesis can read the rest of the file each time.
        while !parser.rest.is_empty() && errors < WARNINGS_MAX {
            let start = parser.rest;
            let error = parser.statement(starts_line).err();
            if error.is_some() {
                errors += 1;
                parser.rest = start;
                parser.skip_line();
            }
            parser.next();
            let statement = &start[..start.len() - parser.rest.len()];
            let warning = parser.warning.take();
            problems.extend(error.or(warning.as_deref()).map(|why| Problem {
                message: format!("{path}: line {}: {why}", parser.line),
                is_error: error.is_some(),
                concerns_mount_points: statement.contains("BFSDIR") || statement.contains("MNTDIR"),
            }));
            parser.line += statement.matches('\n').count();
            starts_line = statement.ends_with('\n');
        }
        Self { variables: parser.assignments.into_iter().flatten().collect(), problems }
    }
}

type Parsed<T> = Result<T, &'static str>;

#[derive(Default)]
struct Parser<'a> {
    rest: &'a str,
    /// The line on which the current statement starts.
    line: usize,
    /// The variable that is being assigned.
    target: &'a str,
    /// `None` stands for an assignment that a later one has replaced.
    assignments: Vec<Option<Variable>>,
    /// The index of each variable in `assignments`.
    positions: BTreeMap<&'a str, usize>,
    expanded_bytes: usize,
    /// The warning about the current statement.
    warning: Option<String>,
}

fn is_blank(character: char) -> bool {
    character.is_whitespace() && character != '\n'
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Splits `NAME=` or `NAME+=` from the start of `text`. The flag is true for the latter.
fn split_assignment(text: &str) -> Option<(&str, bool, &str)> {
    let (name, rest) = split_name(text);
    let rest = rest.trim_start_matches(is_blank);
    let value = rest.strip_prefix('=').or_else(|| rest.strip_prefix("+="))?;
    (!name.is_empty()).then(|| (name, rest.starts_with('+'), value))
}

/// Appends a word so that its own quotes survive when the list is split again.
fn push_element(list: &mut String, word: &str) {
    list.extend((!list.is_empty()).then_some(' '));
    for character in word.chars() {
        list.extend("\"'\\".contains(character).then_some('\\'));
        list.push(character);
    }
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn skip_line(&mut self) {
        self.rest = self.rest.trim_start_matches(|c| c != '\n');
    }

    /// Skips blanks and a comment. Returns false at the end of the statement.
    fn has_word(&mut self) -> bool {
        self.rest = self.rest.trim_start_matches(is_blank);
        while self.skip("\\\n") {
            self.rest = self.rest.trim_start_matches(is_blank);
        }
        if self.rest.starts_with('#') {
            self.skip_line();
        }
        !self.rest.is_empty() && !self.rest.starts_with(['\n', ';'])
    }

    /// Parses up to the next semicolon or line end.
    fn statement(&mut self, starts_line: bool) -> Parsed<()> {
        // As in ime.conf, a semicolon at the start of a line disables the line.
        if !self.has_word() && starts_line {
            self.skip_line();
        }
        let (command, after) = split_name(self.rest);
        let takes_names = ["export", "readonly", "declare", "unset"].contains(&command);
        if takes_names {
            self.rest = after;
        }
        while self.has_word() {
            self.target = "";
            if let Some((name, appends, after)) = split_assignment(self.rest) {
                (self.target, self.rest) = (name, after);
                self.assignment(appends)?;
            } else if takes_names {
                let name = self.word(";")?;
                if command == "unset" {
                    self.remove(&name);
                } else if !name.starts_with('-') && !self.positions.contains_key(&*name) {
                    self.warning = Some(format!("'{}' is ignored", excerpt(&name)));
                }
            } else {
                let mut words = String::new();
                while self.has_word() {
                    push_element(&mut words, &self.word(";")?);
                }
                if words.starts_with(DASHES) {
                    self.add(words);
                } else {
                    self.warning = Some(format!(
                        "'{}' is ignored; the file is not run, and each NAME=VALUE in it applies",
                        excerpt(&words)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Parses the text after `=`.
    fn assignment(&mut self, appends: bool) -> Parsed<()> {
        let has_value = !self.rest.starts_with(is_blank)
            || self.has_word() && split_assignment(self.rest).is_none();
        let (is_array, is_bare_flag) = (self.skip("("), self.rest.starts_with(DASHES));
        let mut added = if has_value && !is_array { self.word(";")? } else { String::new() };
        if is_array {
            self.elements(&mut added)?;
        }
        // `OPTIONS=-o ro` lacks its quotes. In `-o pgeom=2+1`, the second word is no assignment.
        while is_bare_flag
            && !is_array
            && self.has_word()
            && (added.ends_with("-o") || split_assignment(self.rest).is_none())
        {
            push_element(&mut added, &self.word(";")?);
        }
        let mut value = self.remove(self.target).filter(|_| appends).unwrap_or_default().value;
        value.extend((is_array && !value.is_empty()).then_some(' '));
        self.positions.insert(self.target, self.assignments.len());
        self.add(value + &added);
        Ok(())
    }

    /// Parses the text after `(`.
    fn elements(&mut self, list: &mut String) -> Parsed<()> {
        loop {
            if !self.has_word() {
                self.next().filter(|end| *end == '\n').ok_or("a parenthesis is not closed")?;
            } else if self.skip(")") {
                return Ok(());
            } else {
                push_element(list, &self.word(";)")?);
            }
        }
    }

    fn add(&mut self, value: String) {
        let (name, line) = (self.target.to_owned(), self.line);
        self.assignments.push(Some(Variable { name, value, line, is_referenced: false }));
    }

    fn remove(&mut self, name: &str) -> Option<Variable> {
        self.assignments[self.positions.remove(name)?].take()
    }

    /// Parses up to white space or one of `ends`.
    fn word(&mut self, ends: &str) -> Parsed<String> {
        let mut word = String::new();
        while !self.rest.starts_with(|c: char| c.is_whitespace() || ends.contains(c)) {
            match self.next() {
                None => break,
                Some(quote @ ('\'' | '"')) => self.quoted(&mut word, quote)?,
                Some(other) if is_typographic_quote(other) => return Err(TYPOGRAPHIC_QUOTES),
                Some('\\') => word.extend(self.next().filter(|next| *next != '\n')),
                Some(sign @ ('$' | '`')) => self.expand(&mut word, sign)?,
                Some(other) => word.push(other),
            }
        }
        Ok(word)
    }

    fn quoted(&mut self, word: &mut String, quote: char) -> Parsed<()> {
        let expands = quote == '"';
        loop {
            match self.next().ok_or("a quotation mark is not closed")? {
                closer if closer == quote => return Ok(()),
                '\\' if expands && self.rest.starts_with(['$', '`', '"', '\\', '\n']) => {
                    word.extend(self.next().filter(|next| *next != '\n'));
                }
                sign @ ('$' | '`') if expands => self.expand(word, sign)?,
                other => word.push(other),
            }
        }
    }

    /// The name in `$NAME`, `${NAME}` or `${NAME[@]}`, and the text after it.
    fn reference(&self) -> Option<(&'a str, &'a str)> {
        let Some(inner) = self.rest.strip_prefix('{') else { return Some(split_name(self.rest)) };
        let (name, rest) = split_name(inner);
        Some((name, ["}", "[@]}", "[*]}"].iter().find_map(|end| rest.strip_prefix(end))?))
    }

    /// Expands a variable of this file. The environment is not used, because it differs between
    /// the mount and the programs.
    fn expand(&mut self, word: &mut String, sign: char) -> Parsed<()> {
        let is_known = |name| name == self.target || self.positions.contains_key(name);
        let reference = self.reference().filter(|(name, _)| !name.is_empty() && is_known(*name));
        let Some((name, rest)) = reference.filter(|_| sign == '$') else {
            let why = "only $NAME and ${NAME} of an earlier variable in this file are expanded";
            self.warning = Some(why.to_owned());
            word.push(sign);
            return Ok(());
        };
        self.rest = rest;
        let position = self.positions.get(name);
        if let Some(variable) = position.and_then(|at| self.assignments[*at].as_mut()) {
            self.expanded_bytes += variable.value.len();
            if self.expanded_bytes > EXPANDED_BYTES_MAX {
                return Err("the variables expand to more than 1 MiB");
            }
            variable.is_referenced = true;
            word.push_str(&variable.value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_of_a(text: &str) -> String {
        let FuseConf { variables, problems } = FuseConf::parse("f", text);
        assert!(problems.is_empty(), "{text}: {problems:?}");
        variables.into_iter().filter(|one| one.name == "A").map(|one| one.value).collect()
    }

    #[test]
    fn assignments_agree_with_bash() {
        for text in [
            r"A=/a\ b",
            "# it's\nexport B=1 A='/a b'#c # d",
            "A=x\nA=\"\"",
            "A=x; unset A",
            "A= B=1",
            "A='“a”' # it’s",
            "A=\"$A x\"; A+=y; A=\"${A}z \\\n\\$ \\a\"'$A'",
            "B=(-o ro # why\n 'c')\nA=(\"${B[@]}\")\nA+=(d)",
            "declare -x A=b=c;",
        ] {
            let mut bash = std::process::Command::new("bash");
            bash.env_remove("A").args(["-c", &format!("{text}\nprintf %s \"${{A[*]}}\"")]);
            assert_eq!(value_of_a(text).as_bytes(), bash.output().unwrap().stdout, "{text}");
        }
    }

    #[test]
    fn other_statements_are_reported_with_their_line() {
        for (text, why) in [
            ("source other", "'source other' is ignored"),
            ("MNTDIR: /a", "'MNTDIR: /a' is ignored"),
            ("MNTDIR=/a b", "'b' is ignored"),
            ("export MNTDIR=/a b", "'b' is ignored"),
            ("A=$HOME/a", "only $NAME"),
            ("A=`id`", "only $NAME"),
            ("A=\"x", "a quotation mark"),
            ("A=“x”", "typographic quotes"),
            ("A=(x", "a parenthesis"),
            (&"B=$B$B;".repeat(99), "the variables expand"),
        ] {
            let parsed = FuseConf::parse("f", &format!("B='\n'\n{text}\nZ=1"));
            let [problem] = &parsed.problems[..] else { panic!("{parsed:?}") };
            assert!(problem.message.starts_with(&format!("f: line 3: {why}")), "{problem:?}");
            assert_eq!(parsed.variables.last().map(|last| last.line), Some(4), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(text in "(A=|export |[-A+=$`{}();#\"'\\\\\u{201c}\u{a0}\n ]){0,40}") {
            FuseConf::parse("f", &text);
        }
    }

    bb_fuzz::parser!(fuzz_mount_files, ["A=/mnt\nexport B=\"${A}/x\" # c\n"], |text: text| {
        let _ = FuseConf::parse("ime-fuse.conf", text);
        true
    });
}
