//! Wildcard patterns. A match allocates nothing, because a signal handler may open a file.

/// A pattern for absolute paths, or for names if it has no slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    /// The leading directories without a wildcard, with a final slash. It may be empty.
    directory: Vec<u8>,
    /// The same directory without symbolic links, if that differs.
    resolved: Option<Vec<u8>>,
    rest: Vec<Part>,
    is_name: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Byte(u8),
    /// `?` or `[...]`: one character in these ranges, or with the flag one outside them.
    Class(Vec<(char, char)>, bool),
    /// `*`
    Name,
    /// `**`
    Path,
    /// `**/` as a whole component: any number of directories.
    Directories,
}

fn class(chars: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Option<Part> {
    let (is_negated, mut ranges) =
        (chars.next_if(|character| "!^".contains(*character)).is_some(), Vec::new());
    loop {
        match chars.next()? {
            ']' if !ranges.is_empty() => return Some(Part::Class(ranges, is_negated)),
            first if chars.next_if_eq(&'-').is_none() => ranges.push((first, first)),
            first if chars.peek() == Some(&']') => ranges.extend([(first, first), ('-', '-')]),
            first => ranges.push((first, chars.next()?)),
        }
    }
}

impl Pattern {
    /// A relative pattern with a slash starts at `base`, unless it begins with `**`.
    ///
    /// # Errors
    /// A message if a bracket is not closed, or if the pattern cannot match a file.
    pub fn new(text: &str, base: &[u8]) -> Result<Self, String> {
        if text.is_empty()
            || text.starts_with(['~', '$'])
            || bb_proto::bb_conf::has_variable(text, '\\')
            || text.split('/').any(|name| name == "..")
        {
            return Err(format!(
                "{text:?} is no pattern; \"~\", \"..\" and variables are not expanded"
            ));
        }
        let is_name = !text.contains('/');
        let wild = text.find(['*', '?', '[', '\\']).unwrap_or(text.len());
        let (literal, rest) = text.split_at(text[..wild].rfind('/').map_or(0, |slash| slash + 1));
        let mut directory = Vec::new();
        if !is_name && !text.starts_with("**") {
            let base = if text.starts_with('/') { &[][..] } else { base };
            directory.push(b'/');
            for name in
                base.split(|byte| *byte == b'/').chain(literal.split('/').map(str::as_bytes))
            {
                if !matches!(name, b"" | b".") {
                    directory.extend([name, b"/"].concat());
                }
            }
        }
        let (mut chars, mut parts) = (rest.chars().peekable(), Vec::new());
        while let Some(mut next) = chars.next() {
            let is_first =
                matches!(parts.last(), None | Some(Part::Byte(b'/') | Part::Directories));
            parts.push(match next {
                '*' if chars.next_if_eq(&'*').is_none() => Part::Name,
                '*' if is_first && chars.next_if_eq(&'/').is_some() => Part::Directories,
                '*' => Part::Path,
                '?' => Part::Class(Vec::new(), true),
                '[' => class(&mut chars).ok_or_else(|| format!("{text:?} lacks a \"]\""))?,
                _ => {
                    if next == '\\' {
                        next = chars.next().unwrap_or(next);
                    }
                    parts.extend(next.encode_utf8(&mut [0; 4]).bytes().map(Part::Byte));
                    continue;
                }
            });
        }
        // A directory stands for its contents.
        if text.ends_with('/') {
            parts.push(Part::Path);
        }
        Ok(Self { directory, resolved: None, rest: parts, is_name })
    }

    /// The directory that all matches are in, with a final slash. It is empty if there is none.
    pub fn directory(&self) -> &[u8] {
        &self.directory
    }

    /// Also matches below `resolved`, which is another path of [`Self::directory`].
    pub(crate) fn add_alias(&mut self, resolved: &[u8]) {
        self.resolved = Some(resolved.to_vec());
    }

    /// Whether an absolute path or a name matches.
    pub fn matches(&self, path: &[u8]) -> bool {
        if self.is_name {
            return matches(&self.rest, path.rsplit(|byte| *byte == b'/').next().unwrap_or(path));
        }
        [&self.directory].into_iter().chain(&self.resolved).any(|directory| {
            let is_itself =
                || directory.strip_suffix(b"/") == Some(path) && self.rest == [Part::Path];
            path.strip_prefix(&directory[..])
                .map_or_else(is_itself, |rest| matches(&self.rest, rest))
        })
    }
}

/// The length of the first character of `text`, if `part` accepts it.
fn accepted(part: &Part, text: &[u8]) -> Option<usize> {
    match (part, *text.first()?) {
        (Part::Byte(wanted), found) => (*wanted == found).then_some(1),
        (Part::Class(ranges, is_negated), found) if found != b'/' => {
            let found = text[..text.len().min(4)].utf8_chunks().next()?.valid().chars().next();
            let has = |character| {
                ranges.iter().any(|(first, last)| (*first..=*last).contains(&character))
            };
            (found.is_some_and(has) != *is_negated).then(|| found.map_or(1, char::len_utf8))
        }
        _ => None,
    }
}

/// After a mismatch, only the last `*` and the last `**` can take more, so the time is polynomial.
fn matches(parts: &[Part], text: &[u8]) -> bool {
    let (mut part, mut at) = (0, 0);
    let (mut name, mut path) = (None, None);
    loop {
        match parts.get(part) {
            None if at == text.len() => return true,
            Some(Part::Name) => name = Some((part, at)),
            Some(Part::Path | Part::Directories) => (name, path) = (None, Some((part, at))),
            next => match next.and_then(|part| accepted(part, &text[at..])) {
                Some(len) => at += len,
                None => {
                    name =
                        name.filter(|(_, from)| text.get(*from).is_some_and(|byte| *byte != b'/'));
                    let Some((star, from)) = name.as_mut().or(path.as_mut()) else { return false };
                    let is_end = |byte: &u8| parts[*star] != Part::Directories || *byte == b'/';
                    let Some(skipped) = text[*from..].iter().position(is_end) else { return false };
                    *from += skipped + 1;
                    (part, at) = (*star, *from);
                }
            },
        }
        part += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_is_refused_anywhere() {
        assert!(Pattern::new("/scratch/$USER/**", b"/").is_err());
        assert!(Pattern::new("A[$]B.class", b"/").unwrap().matches(b"/A$B.class"));
    }

    fn is_match(pattern: &str, path: &str) -> bool {
        Pattern::new(pattern, b"/ho[me").unwrap().matches(path.as_bytes())
    }

    #[test]
    fn patterns_select_names_directories_and_trees() {
        for (pattern, matching, other) in [
            ("*.dat", "/a/b.dat", "/a.dat/b"),
            ("/bin/*", "/bin/ls", "/bin/x/ls"),
            ("/tmp/**", "/tmp/a/b", "/tmpfile"),
            ("/tmp/**", "/tmp", "/"),
            ("/tmp/", "/tmp/a/b", "/var/tmp/a"),
            ("/a/**/*.h5", "/a/x.h5", "/ax.h5"),
            ("**/out/*", "/a/out/x", "/a/about/x"),
            ("./out/[a-c]?", "/ho[me/out/bä", "/ho[me/out/dx"),
            (r"a\*", "/a*", "/ab"),
        ] {
            assert!(is_match(pattern, matching) && !is_match(pattern, other), "{pattern}");
        }
    }

    fn model(parts: &[Part], text: &[u8]) -> bool {
        let Some((first, rest)) = parts.split_first() else { return text.is_empty() };
        let fits = |taken: &[u8]| match first {
            Part::Name => !taken.contains(&b'/'),
            Part::Path => true,
            Part::Directories => taken.last().is_none_or(|byte| *byte == b'/'),
            one => taken.len() == 1 && accepted(one, taken).is_some(),
        };
        (0..=text.len()).any(|len| fits(&text[..len]) && model(rest, &text[len..]))
    }

    #[test]
    fn matcher_agrees_with_a_recursive_model() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let mut text = |letters: &str, len| -> String {
                (0..random.usize(1..len))
                    .map(|_| random.choice(letters.chars().collect::<Vec<_>>()).unwrap())
                    .collect()
            };
            let (pattern, path) = (text("ab/**?", 9), text("aab/", 9));
            let parts = Pattern::new(&pattern, b"").unwrap().rest;
            let path = path.as_bytes();
            assert_eq!(
                matches(&parts, path),
                model(&parts, path),
                "{pattern} {}",
                path.escape_ascii()
            );
        }
    }
}
