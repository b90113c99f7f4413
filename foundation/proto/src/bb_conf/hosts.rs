//! Lists of host names, with the ranges of Slurm: `login,node[01-04,07]`.

use std::collections::BTreeSet;

/// More names than any machine has nodes. The limit stops a mistyped range.
const HOSTS_MAX: usize = 1 << 18;
/// The longest name in the DNS.
const NAME_BYTES_MAX: usize = 255;

/// The items of a list. Commas or white space outside brackets separate them.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut is_in_range = false;
    let is_separator = move |character: char| {
        is_in_range = character == '[' || is_in_range && character != ']';
        !is_in_range && (character == ',' || character.is_whitespace())
    };
    list.split(is_separator).filter(|item| !item.is_empty())
}

/// Expands a list. A repeated name is listed once, because a PBS node file has a line for each
/// rank.
///
/// # Errors
/// A message if the list is empty, malformed or too long.
pub fn expand(list: &str) -> Result<Vec<String>, String> {
    let (mut hosts, mut seen) = (Vec::new(), BTreeSet::new());
    for item in items(list) {
        let names = expand_item(item, hosts.len())?;
        hosts.extend(names.into_iter().filter(|name| seen.insert(name.clone())));
    }
    if hosts.is_empty() { Err("the list names no node".to_owned()) } else { Ok(hosts) }
}

/// Expands an item that follows `earlier` names. It can have several ranges, as in
/// `rack[1-2]node[1-8]`.
///
/// # Errors
/// A message if the item is malformed or makes its list too long.
pub fn expand_item(item: &str, earlier: usize) -> Result<Vec<String>, String> {
    let room = HOSTS_MAX.saturating_sub(earlier);
    let (mut names, mut rest) = (vec![String::new()], item);
    while !rest.is_empty() {
        let (text, after) = rest.split_at(rest.find(['[', ']']).unwrap_or(rest.len()));
        let (numbers, after) = match after.strip_prefix('[').and_then(|it| it.split_once(']')) {
            Some((ranges, after)) => (expand_ranges(ranges)?, after),
            None if after.is_empty() => (vec![String::new()], after),
            None => return Err(format!("'{item}' has an unmatched bracket")),
        };
        if names.len().saturating_mul(numbers.len()) > room {
            return Err(too_many());
        }
        let longest = |texts: &[String]| texts.iter().map(String::len).max().unwrap_or(0);
        if longest(&names) + text.len() + longest(&numbers) > NAME_BYTES_MAX {
            return Err(format!("a name has more than {NAME_BYTES_MAX} bytes"));
        }
        let longer = |name| numbers.iter().map(move |number| format!("{name}{text}{number}"));
        (names, rest) = (names.iter().flat_map(longer).collect(), after);
    }
    Ok(names)
}

/// The width of a range's first number applies to all its numbers.
fn expand_ranges(ranges: &str) -> Result<Vec<String>, String> {
    let number = |text: &str| {
        let is_plain = text.len() <= 18 && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<usize>().ok().filter(|_| is_plain)
    };
    let mut numbers = Vec::new();
    for range in ranges.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len();
        let bounds = number(first).zip(number(last)).filter(|(first, last)| first <= last);
        let (first, last) =
            bounds.ok_or_else(|| format!("'{range}' is neither a number nor a rising range"))?;
        if last - first >= HOSTS_MAX - numbers.len() {
            return Err(too_many());
        }
        numbers.extend((first..=last).map(|number| format!("{number:0width$}")));
    }
    Ok(numbers)
}

fn too_many() -> String {
    format!("the list has more than {HOSTS_MAX} nodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_expand_as_in_slurm() {
        for (list, hosts) in [
            ("node[01-03,07],login", "node01 node02 node03 node07 login"),
            ("n[9-10]-ib", "n9-ib n10-ib"),
            ("r[1-2]n[098-099]", "r1n098 r1n099 r2n098 r2n099"),
            ("b,b\na, b,", "b a"),
        ] {
            assert_eq!(expand(list).unwrap().join(" "), hosts);
        }
    }

    #[test]
    fn malformed_and_huge_lists_are_rejected() {
        let huge = ["n[0-99999999999]", "n[0-999][0-999]", "n[0-99999999999999999999999]"];
        let malformed =
            ["", ",", "n[1", "n1]", "n[]", "n[3-1]", "n[a]", "n[1,]", "n[[1]]", "n[+1]"];
        for list in huge.into_iter().chain(malformed) {
            assert!(expand(list).is_err(), "{list}");
        }
    }

    #[test]
    fn random_lists_cause_no_panic() {
        let (mut random, alphabet) =
            (fastrand::Rng::with_seed(1), ['[', ']', ',', '-', '0', '9', 'é']);
        for _ in 0..4_000 {
            let list: String =
                (0..random.usize(..9)).map(|_| alphabet[random.usize(..7)]).collect();
            assert!(expand(&list).iter().flatten().all(|host| !host.contains(['[', ']', ','])));
        }
    }
}
