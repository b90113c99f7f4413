//! What the tree's owner has done, and what follows from it for the BFS.

use std::collections::{BTreeMap, BTreeSet};

/// Files consist of unique records, each repeated in lines of this length.
const LINE_BYTES: usize = 8;

/// The records in some data. The direct user's lines are not numbers.
pub fn records(data: &[u8]) -> BTreeSet<u64> {
    let mut lines: Vec<&[u8; LINE_BYTES]> = data.as_chunks().0.iter().collect();
    lines.dedup();
    lines.into_iter().filter_map(|line| str::from_utf8(line).ok()?.parse().ok()).collect()
}

#[derive(Default)]
pub struct File {
    pub mode: u32,
    /// `None` for a directory.
    pub data: Option<Vec<u8>>,
    /// The direct user has overwritten or deleted its backing file, so its data is unknown.
    pub is_damaged: bool,
    /// A published record of the file itself, which must stay on the BFS.
    pub saved: Option<u64>,
    /// That of the file which it has replaced. It must stay until one of its own is there.
    pub predecessor: Option<u64>,
}

#[derive(Default)]
pub struct Model {
    /// The file at each path, which starts with a slash. The root has none.
    pub names: BTreeMap<String, u64>,
    pub files: BTreeMap<u64, File>,
    /// The records that any user could read at some time.
    pub public: BTreeSet<u64>,
    last_number: u64,
}

impl Model {
    pub const fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn new_record(&mut self, lines: usize) -> Vec<u8> {
        format!("{:LINE_BYTES$}", self.new_number()).replace(' ', "0").repeat(lines).into_bytes()
    }

    /// The file at a path, which is created with `mode` if necessary.
    pub fn file(&mut self, path: &str, mode: u32) -> &mut File {
        let new = self.new_number();
        let id = *self.names.entry(path.to_owned()).or_insert(new);
        self.files.entry(id).or_insert_with(|| File { mode, ..File::default() })
    }

    pub fn each(&self) -> impl Iterator<Item = (&String, &File)> {
        self.names.iter().map(|(path, id)| (path, &self.files[id]))
    }

    pub fn paths(&self, is_wanted: impl Fn(&File) -> bool) -> Vec<String> {
        self.each().filter(|(_, file)| is_wanted(file)).map(|(path, _)| path.clone()).collect()
    }

    pub fn rename(&mut self, from: &str, to: &str, exchanges: bool) {
        if self.names.get(from) == self.names.get(to) {
            return;
        }
        let mut take = |old: &str, new: &str| -> Vec<(String, u64)> {
            let taken = self
                .names
                .extract_if(.., |path, _| format!("{path}/").starts_with(&format!("{old}/")));
            taken.map(|(path, id)| (format!("{new}{}", &path[old.len()..]), id)).collect()
        };
        let moved = take(from, to);
        let replaced = take(to, from);
        self.names.extend(moved);
        if exchanges {
            self.names.extend(replaced);
        } else if let Some((_, old)) = replaced.first()
            && self.names.values().all(|id| id != old)
        {
            self.file(to, 0).predecessor = self.files[old].saved;
        }
    }

    /// Adds the records that any user can read in the tree now.
    pub fn note_public(&mut self) {
        for (path, id) in &self.names {
            let mut above = path
                .match_indices('/')
                .skip(1)
                .map(|(end, _)| &self.files[&self.names[&path[..end]]]);
            let file = &self.files[id];
            if file.mode & libc::S_IROTH != 0
                && above.all(|directory| directory.mode & libc::S_IXOTH != 0)
            {
                self.public.extend(records(file.data.as_deref().unwrap_or_default()));
            }
        }
    }
}
