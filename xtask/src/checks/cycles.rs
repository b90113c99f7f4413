//! Rejects import cycles between the top-level modules of some crates.

use std::collections::{BTreeMap, BTreeSet};

const CRATES: [&str; 2] = ["server/src/", "interfaces/cli/src/"];

/// Which top-level module imports which.
#[derive(Default)]
pub struct Imports(BTreeMap<String, BTreeSet<String>>);

impl Imports {
    /// Records the `crate::` paths of one source file. Comments and test code do not count.
    pub fn add(&mut self, path: &str, text: &str) {
        let Some(root) =
            CRATES.iter().find(|root| path.starts_with(*root) && !path.contains("test"))
        else {
            return;
        };
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
        let code: String = product.lines().filter_map(|line| line.split("//").next()).collect();
        let imported = code.split("crate::").skip(1).flat_map(modules);
        let module = first_word(&path[root.len()..]);
        let others = imported.filter(|name| *name != module).map(|name| format!("{root}{name}"));
        self.0.entry(format!("{root}{module}")).or_default().extend(others);
    }

    /// Describes each import that is part of a cycle.
    pub fn cycles(&self) -> Vec<String> {
        let imports = self.0.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
        imports
            .filter(|(from, to)| self.reaches(to, from, &mut BTreeSet::new()))
            .map(|(from, to)| format!("{from} imports {to}, which depends on it"))
            .collect()
    }

    fn reaches<'a>(&'a self, from: &'a str, to: &str, seen: &mut BTreeSet<&'a str>) -> bool {
        let mut imported = self.0.get(from).into_iter().flatten();
        from == to || seen.insert(from) && imported.any(|next| self.reaches(next, to, seen))
    }
}

/// The modules at the start of a path, which can be a list in braces.
fn modules(path: &str) -> Vec<&str> {
    match path.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        Some((list, _)) => list.split(',').map(|item| first_word(item.trim())).collect(),
        None => vec![first_word(path)],
    }
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| c != '_' && !c.is_ascii_alphanumeric()).next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cycles_in_product_code_are_reported() {
        let mut imports = Imports::default();
        imports.add("server/src/a/mod.rs", "use crate::b::X;\nuse crate::a::Y;");
        imports.add("server/src/b.rs", "fn f() { crate::c::g() }");
        imports.add("server/src/c.rs", "// crate::a\n#[cfg(test)]\nmod tests {\nuse crate::a;");
        imports.add("server/src/c/tests.rs", "use crate::a;");
        assert!(imports.cycles().is_empty());
        imports.add("server/src/c/inner.rs", "use crate::a::Y;");
        assert_eq!(imports.cycles().len(), 3);
        imports.add("interfaces/cli/src/a.rs", "use crate::{\n    b, c,\n};");
        imports.add("interfaces/cli/src/c.rs", "use crate::a::Y;");
        assert_eq!(imports.cycles().len(), 5);
    }
}
