//! Turns the id of a dataset into a name that `bbctl` knows. `bbctl` checks the rest of the grammar.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use crate::boundary::{Code, Error, Result, invalid};
use crate::pfs;
use crate::storage::{self, Storage};

/// In a job that has ad hoc storage, these tiers are that storage.
const OF_JOB: [&str; 4] = ["adhoc", "gekkofs", "hercules", "expand"];
const INSTANCE_PREFIX: &str = "adhoc.";

#[derive(Clone)]
pub struct Name {
    hosts: Option<String>,
    pub tier: String,
    /// With its options, such as a range.
    pub path: Vec<u8>,
}

/// The rest of `path` below `directory`, which is empty or starts with a slash.
pub fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(directory.strip_suffix(b"/").unwrap_or(directory))?;
    (rest.is_empty() || rest.starts_with(b"/")).then_some(rest)
}

/// A later chdir(2) must not change the meaning of a path.
pub fn absolute(path: &[u8]) -> Result<Vec<u8>> {
    let absolute = std::path::absolute(OsStr::from_bytes(path));
    let absolute = absolute.map_err(|why| invalid(format!("no working directory: {why}")))?;
    Ok(absolute.into_os_string().into_vec())
}

impl Name {
    /// `own` is the storage of the dataset's job.
    pub fn resolve(id: &[u8], own: Option<&Storage>) -> Result<Self> {
        let Some(mut name) = Self::split(id) else { return Ok(Self::of_path(absolute(id)?)) };
        let own = own.filter(|own| OF_JOB.contains(&&*name.tier) || own.name == name.tier);
        if let Some(storage) = storage::find(|it| it.name == name.tier) {
            name.tier = format!("{INSTANCE_PREFIX}{}", storage.name);
        } else if let Some(pfs) = pfs::find(&name.tier) {
            (name.tier, name.path) = ("file".to_owned(), pfs.locate(&name.path)?);
        } else if let Some(own) = own {
            name.tier = format!("{INSTANCE_PREFIX}{}", own.name);
        }
        Ok(name)
    }

    /// `None` for a plain path.
    fn split(id: &[u8]) -> Option<Self> {
        let colon = id.iter().position(|byte| *byte == b':')?;
        let head = str::from_utf8(&id[..colon]).ok().filter(|head| !head.contains('/'))?.trim();
        let (hosts, tier) = match head.strip_suffix(']').and_then(|it| it.rsplit_once('[')) {
            Some((hosts, tier)) => (Some(hosts.to_owned()), tier),
            None => (None, head),
        };
        let path = id[colon + 1..].trim_ascii_start().to_vec();
        Some(Self { hosts, tier: tier.to_owned(), path })
    }

    fn of_path(path: Vec<u8>) -> Self {
        let inside = |storage: &Storage| below(&path, &storage.mount_point).map(<[u8]>::to_vec);
        let (tier, path) = match storage::find(|it| inside(it).is_some()) {
            Some(storage) => {
                let rest = inside(&storage).filter(|rest| !rest.is_empty());
                (format!("{INSTANCE_PREFIX}{}", storage.name), rest.unwrap_or_else(|| b"/".into()))
            }
            None => ("file".to_owned(), path),
        };
        Self { hosts: None, tier, path }
    }

    /// The ad hoc instance that the tier names.
    pub fn instance(&self) -> Option<&str> {
        self.tier.strip_prefix(INSTANCE_PREFIX)
    }

    /// True if a name in the queue can be that of a dataset on the instance.
    pub fn may_be_on(name: &str, instance: &str) -> bool {
        Self::split(name.as_bytes())
            .is_some_and(|name| name.instance() == Some(instance) || OF_JOB.contains(&&*name.tier))
    }

    /// True if a submission was refused because this dataset or its tier does not exist.
    pub fn is_missing(&self, error: &Error) -> bool {
        let name = self.to_bytes();
        error.code == Code::NotFound
            && error.path.as_deref() == Some(&*String::from_utf8_lossy(&name))
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let head = match &self.hosts {
            Some(hosts) => format!("{hosts}[{}]:", self.tier),
            None => format!("{}:", self.tier),
        };
        [head.as_bytes(), &self.path].concat()
    }
}
