//! Turns a name into the dataset that it means for the submitter.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use bb_hosted::host_file::{comparable, own_name};
use bb_staging::error::{Result, invalid};
use bb_staging::paths::{Effect, Mounted, Resolver};
use bb_staging::session::Session;
use bb_staging::store::location::means_directory;
use bb_staging::text;

use crate::clusters::{Cluster, name_of};
use crate::name::Name;
use crate::plan::{ClusterName, Dataset, Endpoint, Store};
use crate::queue::Queue;
use crate::tiers::{Tier, Tiers, s3_error};

/// This host, as the queue spells it.
pub fn own_host() -> String {
    comparable(&own_name())
}

/// Resolves the names of one transfer.
pub struct Names<'a> {
    queue: &'a Queue<'a>,
    tiers: Tiers,
    job: &'a str,
    /// A held transfer runs where it is released, perhaps on an instance that starts later.
    is_held: bool,
}

/// Appends a typed path to a tier's root. It cannot lead above that.
fn below(root: &Path, path: &[u8]) -> Result<Vec<u8>> {
    let mut joined: PathBuf = root.components().collect();
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => joined.push(name),
            Component::ParentDir => return Err(invalid("a path in this tier cannot contain '..'")),
            _ => {}
        }
    }
    Ok(joined.into_os_string().into_vec())
}

/// An absolute path without "..", whose meaning depends on symbolic links.
fn absolute(path: &[u8]) -> Result<Vec<u8>> {
    let mut path = PathBuf::from(OsStr::from_bytes(path));
    if path.is_relative() {
        path = bb_staging::paths::working_directory()?.join(path);
    }
    let Some(up) = path.ancestors().find(|it| it.ends_with("..")) else {
        return below(Path::new("/"), path.as_os_str().as_bytes());
    };
    below(&up.canonicalize()?, path.strip_prefix(up).unwrap_or(&path).as_os_str().as_bytes())
}

fn resolver(session: &Session) -> Resolver<'_> {
    Resolver::new(session, Effect::Harmless)
}

impl<'a> Names<'a> {
    /// Reads the files of tiers.
    pub fn new(queue: &'a Queue<'a>, job: &'a str, is_held: bool) -> Result<Self> {
        Ok(Self { queue, tiers: Tiers::load()?, job, is_held })
    }

    /// Resolves a name. The dataset need not exist.
    pub async fn dataset(&self, text: &OsStr) -> Result<Dataset> {
        let text = text.as_bytes();
        let found = self.resolve(Name::parse(text).map_err(invalid)?).await;
        let found = found.map_err(|why| why.cannot("use", text))?;
        Ok(Dataset { text: text::json_path(text), ..found })
    }

    fn tier(&self, name: &mut Name) -> Result<Tier> {
        let url = name.path.strip_prefix(b"//").filter(|_| name.tier == "s3");
        if let Some(rest) = url.filter(|_| !self.tiers.defines("s3")) {
            let slash = rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
            let bucket = String::from_utf8_lossy(&rest[..slash]).into_owned();
            name.path = [b"/", &rest[slash..]].concat();
            let location = bb_s3::Location { bucket, ..bb_s3::Location::default() };
            return Ok(Tier::Bucket { location, prefix: String::new() });
        }
        self.tiers.find(&name.tier, &self.queue.clusters, &self.queue.name, self.job)
    }

    async fn resolve(&self, mut name: Name) -> Result<Dataset> {
        let tier = self.tier(&mut name)?;
        let Name { hosts, path, ranges, .. } = name;
        let mut hosts: Vec<String> = hosts.iter().map(|host| comparable(host)).collect();
        let (mut is_local, mut is_backing) = (false, matches!(tier, Tier::Backing(_)));
        let (store, resolved) = match tier {
            Tier::Buffer(cluster) | Tier::Backing(cluster) => {
                let resolved = self.in_cluster(&cluster, &path, is_backing).await?;
                (Store::Cluster(cluster), resolved)
            }
            Tier::Instance(instance) => {
                if !self.is_held {
                    instance.state()?;
                }
                (Store::Cluster(name_of(&instance)), below(Path::new("/"), &path)?)
            }
            Tier::Directory { root, is_shared } => {
                let is_root = root.parent().is_none();
                let local = if is_root { absolute(&path) } else { below(&root, &path) }?;
                if let Some((cluster, mounted)) =
                    self.under_mount(Path::new(OsStr::from_bytes(&local))).await?
                {
                    is_backing = mounted.is_backing && !cluster.is_scratch;
                    let inside =
                        resolver(&cluster.session).through_mounts(&mounted.path, true).await;
                    (Store::Cluster(cluster.name.clone()), inside.unwrap_or(mounted.path))
                } else {
                    is_local = !is_shared;
                    (Store::Directory, local)
                }
            }
            Tier::Bucket { location, prefix } => {
                let bb_s3::Location { bucket, endpoint, region, profile } =
                    location.resolved().map_err(s3_error)?;
                let endpoint = endpoint.unwrap_or_default();
                let key = below(Path::new("/"), &[prefix.as_bytes(), b"/", &path].concat())?;
                (Store::Bucket { bucket, endpoint, region, profile }, key)
            }
        };
        if is_local && hosts.is_empty() && !self.is_held {
            hosts.push(own_host());
        }
        let is_directory = means_directory(&path) || path == b".";
        let endpoint = Endpoint { is_directory, ..Endpoint::new(store, resolved) };
        Ok(Dataset { text: String::new(), endpoint, hosts, is_local, is_backing, ranges })
    }

    /// A path under a mount point has two readings. In `bb` the one from the root wins if it can
    /// exist, as in the other commands.
    async fn in_cluster(
        &self,
        name: &ClusterName,
        path: &[u8],
        is_backing: bool,
    ) -> Result<Vec<u8>> {
        let session = &self.queue.clusters.get(name).await?.session;
        let path = path.strip_prefix(b"/").filter(|rest| rest.starts_with(b"/")).unwrap_or(path);
        let reading = resolver(session).single(path, is_backing).await?;
        if !reading.cancelled.is_empty() {
            return Err(invalid("a path in this tier cannot contain '..'"));
        }
        Ok(reading.path())
    }

    /// The cluster that buffers a local path, and the path there. Direct access would miss its data.
    async fn under_mount(&self, local: &Path) -> Result<Option<(Rc<Cluster>, Mounted)>> {
        let enter = |cluster: Rc<Cluster>| {
            let mounted = resolver(&cluster.session).local(local)?;
            Some((cluster, mounted))
        };
        if let Some(found) = enter(self.queue.cluster.clone()) {
            return Ok(Some(found));
        }
        let clusters = &self.queue.clusters;
        match clusters.owner_of(local) {
            Some(name) => Ok(enter(clusters.get(&name).await?)),
            None => Ok(None),
        }
    }

    /// The parent of the spool: the given directory, the working directory, or the root.
    pub async fn spool_parent(&self, given: Option<&OsStr>) -> Result<Endpoint> {
        if let Some(text) = given {
            let dataset = self.dataset(text).await?;
            let why = "--spool must be in a buffer or an instance, such as bb:/project";
            return dataset
                .endpoint
                .is_in_cluster()
                .then_some(dataset.endpoint)
                .ok_or_else(|| invalid(why));
        }
        let here = resolver(self.queue.session()).local(Path::new("."));
        let path = here.map_or_else(|| b"/".to_vec(), |found| found.path);
        Ok(Endpoint::new(Store::Cluster(self.queue.name.clone()), path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_path_stays_below_its_tier() {
        let joined = |path: &str| below(Path::new("/local/"), path.as_bytes());
        assert_eq!(joined("//a/./b/").unwrap(), b"/local/a/b");
        assert_eq!(joined("/").unwrap(), b"/local");
        assert!(joined("/a/../../etc").is_err());
    }
}
