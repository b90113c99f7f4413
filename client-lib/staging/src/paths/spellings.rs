//! Remembers how the user wrote each path, so that messages can use the same form.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_hosted::paths::links::absolute;

use super::syntax::{Reading, is_pattern};
use crate::store::location::{ancestors, join};

/// The text of each argument, by its path in the buffer. The first spelling of a path stays.
#[derive(Default)]
pub struct Spellings(RefCell<BTreeMap<Vec<u8>, Vec<u8>>>);

impl Spellings {
    /// Notes that `text` names `path`.
    pub fn add(&self, path: Vec<u8>, text: &[u8]) {
        self.0.borrow_mut().entry(path).or_insert_with(|| text.to_vec());
    }

    /// Notes an argument, up to its first pattern.
    pub fn add_argument(&self, Reading { parts, .. }: &Reading, text: &[u8]) {
        let (fixed, rest) =
            parts.split_at(parts.iter().position(is_pattern).unwrap_or(parts.len()));
        let start = rest.iter().rev().try_fold(text, |text, part| {
            text[..=text.iter().rposition(|byte| *byte != b'/')?].strip_suffix(&part.name[..])
        });
        match start {
            Some(b"") => self.add(absolute(fixed), b"."),
            // A slash after a bare prefix would make the path absolute.
            Some(start) if rest.is_empty() || start.ends_with(b"/") => {
                self.add(absolute(fixed), start);
            }
            _ => {}
        }
    }

    /// The spelling of a path at or under an argument.
    pub fn of(&self, path: &[u8]) -> Option<Vec<u8>> {
        let known = self.0.borrow();
        let (above, text) = ancestors(path).find_map(|at| known.get_key_value(at))?;
        Some(match &path[above.len()..] {
            [] => text.clone(),
            [b'/', rest @ ..] | rest => join(text, rest),
        })
    }
}
