//! Splits an icf file into directives such as `FILES.include={a:b}.exclude{c}`.

use std::fmt;

use bb_proto::bb_conf::{TYPOGRAPHIC_QUOTES, is_typographic_quote};

/// The largest icf file. It travels in an environment variable, which holds at most 128 KiB.
const BYTES_MAX: usize = 32 << 10;

/// An error in an icf file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// Its line, from 1.
    pub line: usize,
    /// The problem.
    pub message: String,
}

impl fmt::Display for Mistake {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "line {}: {}", self.line, self.message)
    }
}

/// A part of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Token {
    Word(String),
    Quoted(String),
    /// Only in `ilz.name`.
    Plus,
}

/// `.key={...}`
#[derive(Debug)]
pub struct Setting {
    pub line: usize,
    pub key: String,
    pub tokens: Vec<Token>,
}

/// A name and its settings.
#[derive(Debug)]
pub struct Directive {
    pub line: usize,
    pub name: String,
    pub settings: Vec<Setting>,
}

struct Scanner<'a> {
    rest: &'a str,
    line: usize,
}

impl<'a> Scanner<'a> {
    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self
            .rest
            .split_at(self.rest.find(|character| !accept(character)).unwrap_or(self.rest.len()));
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    fn take(&mut self, wanted: char) -> bool {
        self.rest.strip_prefix(wanted).map(|rest| self.rest = rest).is_some()
    }

    /// Skips white space and comments.
    fn skip(&mut self) {
        self.take_while(char::is_whitespace);
        while self.take('#') {
            self.take_while(|character| character != '\n');
            self.take_while(char::is_whitespace);
        }
    }

    fn mistake(&self, message: String) -> Mistake {
        Mistake { line: self.line, message }
    }

    fn expected(&self, what: &str) -> Mistake {
        let found: String =
            self.rest.chars().take_while(|character| !character.is_whitespace()).take(30).collect();
        self.mistake(match found.as_str() {
            "" => format!("expected {what}"),
            _ => format!("expected {what}, but found {found:?}"),
        })
    }

    fn name(&mut self, what: &str) -> Result<String, Mistake> {
        let name =
            self.take_while(|character| character.is_ascii_alphanumeric() || character == '_');
        if name.is_empty() { Err(self.expected(what)) } else { Ok(name.to_owned()) }
    }

    /// The tokens up to the closing brace.
    fn list(&mut self, has_sums: bool) -> Result<Vec<Token>, Mistake> {
        let (unclosed, mut tokens) =
            (self.mistake("the \"{\" is not closed".to_owned()), Vec::new());
        loop {
            self.skip();
            if self.take('}') {
                return Ok(tokens);
            } else if self.rest.starts_with('{')
                && matches!(tokens.last(), Some(Token::Word(word)) if word.ends_with('$'))
            {
                return Err(self.mistake("variables are not expanded".into()));
            } else if self.rest.starts_with("// ") {
                return Err(self.mistake("a comment starts with #".into()));
            } else if self.rest.starts_with('{')
                && self.line == unclosed.line
                && matches!(tokens.last(), Some(Token::Word(word)) if !word.ends_with('='))
            {
                return Err(
                    self.mistake("braces cannot be nested; write a list such as {*.a:*.b}".into())
                );
            } else if self.rest.is_empty() || self.rest.starts_with('{') {
                return Err(unclosed);
            } else if has_sums && self.take('+') {
                tokens.push(Token::Plus);
            } else if self.rest.starts_with(is_typographic_quote) {
                return Err(self.mistake(TYPOGRAPHIC_QUOTES.into()));
            } else if let Some(quote) = ['"', '\''].into_iter().find(|quote| self.take(*quote)) {
                let text = self.take_while(|character| ![quote, '\n'].contains(&character));
                tokens.push(Token::Quoted(text.into()));
                if !self.take(quote) {
                    return Err(self.mistake("the quote is not closed".to_owned()));
                }
            } else if ![':', ',', ';'].into_iter().any(|separator| self.take(separator)) {
                let is_end = |character: char| {
                    character.is_whitespace()
                        || is_typographic_quote(character)
                        || ":,;{}\"".contains(character)
                        || has_sums && character == '+'
                };
                tokens
                    .push(Token::Word(self.take_while(|character| !is_end(character)).to_owned()));
            }
        }
    }

    fn setting(&mut self, directive: &str) -> Result<Setting, Mistake> {
        let (key, line) = (self.name("the name of a setting")?, self.line);
        self.skip();
        let has_equals = self.take('=');
        self.take_while(|character| " \t".contains(character));
        let word = if has_equals {
            self.take_while(|character| character.is_ascii_alphanumeric())
        } else {
            ""
        };
        if !word.is_empty() {
            return Ok(Setting { line, key, tokens: vec![Token::Word(word.to_owned())] });
        }
        self.skip();
        if !self.take('{') {
            let found = self.expected(&format!("a value in braces after {directive}.{key}"));
            return Err(Mistake { line, ..found });
        }
        Ok(Setting { line, key, tokens: self.list(directive.eq_ignore_ascii_case("ilz"))? })
    }
}

/// Parses text whose lines end with LF.
pub fn parse(text: &str) -> Result<Vec<Directive>, Mistake> {
    let (mut scanner, mut directives) = (Scanner { rest: text, line: 1 }, Vec::new());
    if text.len() > BYTES_MAX {
        return Err(scanner.mistake(format!("the file is larger than {} KiB", BYTES_MAX >> 10)));
    }
    scanner.skip();
    while !scanner.rest.is_empty() {
        let (name, line) = (scanner.name("a directive such as FILES.include={...}")?, scanner.line);
        let mut settings = Vec::new();
        scanner.skip();
        while scanner.take('.') {
            settings.push(scanner.setting(&name)?);
            scanner.skip();
        }
        if settings.is_empty() {
            return Err(Mistake { line, message: format!("expected {name}.SETTING={{VALUE}}") });
        }
        directives.push(Directive { line, name, settings });
    }
    Ok(directives)
}
