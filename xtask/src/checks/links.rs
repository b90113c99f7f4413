//! Checks that relative links in Markdown files point to existing files and headings.

use super::{files, report};
use crate::Outcome;
use crate::cargo::root;

/// Checks all Markdown files of the project.
pub fn check() -> Outcome {
    let root = root();
    let mut problems = Vec::new();
    let mut count = 0;
    for path in files()?.iter().filter(|path| path.ends_with(".md")) {
        let file = root.join(path);
        let text = std::fs::read_to_string(&file).map_err(|error| format!("{path}: {error}"))?;
        let folder = file.parent().unwrap_or(&root);
        for target in relative_links(&text) {
            count += 1;
            let (name, anchor) = target.split_once('#').unwrap_or((target, ""));
            let linked = if name.is_empty() { file.clone() } else { folder.join(name) };
            let has_anchor = || {
                let page = std::fs::read_to_string(&linked).unwrap_or_default();
                anchors(&page).any(|found| found == anchor)
            };
            if !linked.exists() || !anchor.is_empty() && !has_anchor() {
                problems.push(format!("{path}: link target {target} does not exist"));
            }
        }
    }
    println!("checked {count} relative links");
    report(&problems)
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    let is_dropped = |character: char| !character.is_alphanumeric() && !"-_ ".contains(character);
    let headings = page.lines().filter(|line| line.starts_with('#'));
    headings.map(move |line| line.replace(is_dropped, "").trim().to_lowercase().replace(' ', "-"))
}

/// Returns the relative targets of `[text](target)` outside code.
fn relative_links(text: &str) -> Vec<&str> {
    let mut links = Vec::new();
    let mut in_code_block = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        }
        if in_code_block {
            continue;
        }
        // Every second part between backticks is code.
        for prose in line.split('`').step_by(2) {
            for part in prose.split("](").skip(1) {
                let target = part.split([')', ' ']).next().unwrap_or_default();
                if !target.is_empty() && !target.contains("://") && !target.starts_with("mailto:") {
                    links.push(target);
                }
            }
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::{anchors, relative_links};

    #[test]
    fn anchor_has_no_capitals_and_no_punctuation() {
        assert!(
            anchors("text\n## `O_DIRECT`, I/O and write-back?\n")
                .eq(["o_direct-io-and-write-back"])
        );
    }

    #[test]
    fn relative_links_are_found_and_others_are_not() {
        let text = "[a](b.md) [c](d/e.md#f), [g](#h) [i](https://j.k/l)\n`[m](n)` ![o](p.png \"q\")\n\
                    ```\n[r](s)\n```\n[`t`](u.md)\n";
        assert_eq!(relative_links(text), ["b.md", "d/e.md#f", "#h", "p.png", "u.md"]);
    }
}
