//! Reads the two lists that move tests into the first tier and into the last.

use crate::cargo::root;
use crate::vm::at;

/// The page with the tables of features.
pub const FEATURES: &str = "testing/features.md";
/// The file with the names of the tests that only `--long` runs.
pub const SLOW_TESTS: &str = "testing/slow-tests.txt";

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct Feature {
    /// Its name, for people.
    pub name: String,
    /// The functions that test it.
    pub tests: Vec<String>,
    /// The Debian packages that those tests need, besides those of the build.
    pub packages: Vec<String>,
    /// False if the row says "no root". A server for several users needs root.
    pub needs_root: bool,
}

/// Returns the rows of all tables of features.
pub fn features() -> Result<Vec<Feature>, String> {
    Ok(parse(&read(FEATURES)?))
}

/// Returns the names of the slow tests, with their modules.
pub fn slow_tests() -> Result<Vec<String>, String> {
    let text = read(SLOW_TESTS)?;
    let names = text.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(names.filter(|line| !line.starts_with('#')).map(str::to_owned).collect())
}

fn read(file: &str) -> Result<String, String> {
    let path = root().join(file);
    std::fs::read_to_string(&path).map_err(at(&path))
}

fn parse(page: &str) -> Vec<Feature> {
    let row = |line: &str| {
        let mut cells = line.strip_prefix('|')?.split('|');
        let name = cells.next()?.trim().to_owned();
        let tests = code_spans(cells.next()?);
        let needs = cells.next().unwrap_or_default();
        let packages = code_spans(needs);
        let needs_root = !needs.contains("no root");
        (!tests.is_empty()).then_some(Feature { name, tests, packages, needs_root })
    };
    page.lines().filter_map(row).collect()
}

fn code_spans(cell: &str) -> Vec<String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns nextest's filter for the tests with these names, in any module.
pub fn filter<'a>(tests: impl IntoIterator<Item = &'a String>) -> String {
    let names: Vec<&str> = tests.into_iter().map(String::as_str).collect();
    if names.is_empty() {
        return "none()".to_owned();
    }
    format!("test(/(^|::)({})$/)", names.join("|"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_give_tests_and_packages_and_headers_are_skipped() {
        let page = "`a`\n| feature | tests | needs |\n|---|---|---|\n| `b` c | `d`, `e` | `f` |\n";
        let features = parse(page);
        let tests = vec!["d".to_owned(), "e".to_owned()];
        let packages = vec!["f".to_owned()];
        let name = "`b` c".to_owned();
        assert_eq!(features, [Feature { name, tests, packages, needs_root: true }]);
        assert!(!parse("| a | `b` | `c`, no root |")[0].needs_root);
        assert_eq!(filter(&features[0].tests), "test(/(^|::)(d|e)$/)");
        assert_eq!(filter([]), "none()");
    }

    #[test]
    fn no_test_of_a_feature_is_listed_as_slow() {
        let slow = slow_tests().unwrap();
        assert!(!slow.is_empty());
        for test in features().unwrap().iter().flat_map(|feature| &feature.tests) {
            assert!(slow.iter().all(|name| name.rsplit("::").next() != Some(test)), "{test}");
        }
    }

    /// `./x` reports only these packages as missing.
    #[test]
    fn every_package_of_a_feature_is_one_of_the_test_packages() {
        let script = std::fs::read_to_string(root().join("x")).unwrap();
        let lists = script
            .lines()
            .filter(|line| line.contains("TEST_PACKAGES=") || line.contains("CONDA_PACKAGES="));
        let installed: Vec<&str> = lists.flat_map(|line| line.split([' ', '"'])).collect();
        for package in features().unwrap().iter().flat_map(|feature| &feature.packages) {
            assert!(installed.contains(&package.as_str()), "{package}");
        }
    }
}
