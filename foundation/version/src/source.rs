//! Finds the commit of a source tree.

use std::path::{Path, PathBuf};
use std::process::Command;

/// `git archive` replaces this text with the commit (see .gitattributes).
const ARCHIVED: &str = "$Format:%H$";
const COMMIT_DIGITS: usize = 8;

/// The origin of a source tree.
pub struct Source {
    /// The abbreviated commit, unless the tree is neither a checkout nor an archive of Git.
    pub commit: Option<String>,
    /// The files of which at least one changes with the commit.
    pub watched: Vec<PathBuf>,
}

impl Source {
    /// Examines the tree whose top directory is `root`.
    pub fn at(root: &Path) -> Self {
        let Some(head) = git(root, &["rev-parse", "HEAD"]) else {
            return Self { commit: abbreviated(ARCHIVED), watched: Vec::new() };
        };
        // A packed branch has no file until its next commit, which the log of HEAD shows.
        let mut names = vec!["HEAD".to_owned(), "logs/HEAD".to_owned()];
        names.extend(git(root, &["symbolic-ref", "HEAD"]));
        let paths = names.iter().filter_map(|name| git(root, &["rev-parse", "--git-path", name]));
        let watched = paths.map(|path| root.join(path)).filter(|path| path.is_file()).collect();
        Self { commit: abbreviated(&head), watched }
    }
}

fn abbreviated(commit: &str) -> Option<String> {
    let start = commit.get(..COMMIT_DIGITS)?;
    start.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| start.to_owned())
}

/// Runs Git on the repository of `root` itself, and never on one that contains `root`.
fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    let output = command.current_dir(root).arg("--git-dir=.git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(root: &Path) -> String {
        let line = "-c user.name=test -c user.email=test@example.org -c commit.gpgsign=false \
                    commit --allow-empty --message=test";
        git(root, &line.split(' ').collect::<Vec<_>>()).unwrap();
        git(root, &["rev-parse", "--short=8", "HEAD"]).unwrap()
    }

    fn repository() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        git(directory.path(), &["init"]).unwrap();
        directory
    }

    #[test]
    fn new_commit_on_a_packed_branch_changes_a_watched_file() {
        let root = repository();
        let first = commit(root.path());
        git(root.path(), &["pack-refs", "--all"]).unwrap();
        let source = Source::at(root.path());
        assert_eq!(source.commit, Some(first));
        let contents =
            || Vec::from_iter(source.watched.iter().map(|path| std::fs::read(path).unwrap()));
        let before = contents();
        let second = commit(root.path());
        assert_ne!(contents(), before);
        assert_eq!(Source::at(root.path()).commit, Some(second));
    }

    #[test]
    fn copy_inside_another_repository_does_not_take_its_commit() {
        let outer = repository();
        let other = commit(outer.path());
        let copy = outer.path().join("vendor");
        std::fs::create_dir(&copy).unwrap();
        assert_ne!(Source::at(&copy).commit, Some(other));
    }
}
