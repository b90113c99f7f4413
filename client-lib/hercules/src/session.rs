//! The instances and datasets that a process has open.

use std::collections::BTreeMap;
use std::sync::Arc;

use bb_client::Result;
use bb_client::config::excerpt;
use bb_hosted::hercules::{self, Deployment, Holder, ROOT, Scope};

use crate::connection::Connection;
use crate::dataset::{self, Dataset, Shape};
use crate::{error, invalid};

/// The results of `get_type`.
pub enum Kind {
    Nothing = 0,
    Instance = 1,
    Dataset = 2,
}

/// Instances are known by their names.
#[derive(Default)]
pub struct Session {
    /// Set by `stat_init`.
    scope: Option<Scope>,
    /// Set by `hercules_init`.
    attached_bytes_max: Option<u64>,
    /// The attached instances, and the space of each one's servers.
    attached: BTreeMap<String, (Holder, u64)>,
    connections: BTreeMap<String, Connection>,
    datasets: BTreeMap<i32, (String, Arc<Dataset>)>,
    last_id: i32,
}

fn failed(message: String) -> bb_client::Error {
    error(libc::EIO, message)
}

impl Session {
    pub fn begin(&mut self, scope: &Scope) -> Result<()> {
        if self.scope.get_or_insert(scope.clone()) == scope {
            return Ok(());
        }
        Err(error(libc::EBUSY, "another session is open; call stat_release first"))
    }

    pub fn end(&mut self) -> Result<()> {
        self.instance_name(ROOT)?;
        self.scope = None;
        let names: Vec<String> = self.connections.keys().cloned().collect();
        names.iter().for_each(|name| _ = self.close(name));
        Ok(())
    }

    pub fn instance_name(&self, uri: &str) -> Result<String> {
        let scope =
            self.scope.as_ref().ok_or_else(|| error(libc::ENOTCONN, "call stat_init first"))?;
        scope.instance(uri).map_err(invalid)
    }

    pub fn allow_attached(&mut self, bytes: u64) -> Result<()> {
        if self.attached_bytes_max.is_some() {
            return Err(error(libc::EBUSY, "call hercules_release first"));
        }
        self.attached_bytes_max = Some(bytes);
        Ok(())
    }

    pub fn deploy(&mut self, deployment: &Deployment) -> Result<()> {
        let (name, bytes) = (&deployment.name, deployment.capacity_bytes[0]);
        if deployment.owner.is_none() {
            return deployment.ensure().map(drop).map_err(failed);
        }
        if self.attached.contains_key(name) {
            return Ok(());
        }
        let allowed = self.attached_bytes_max.ok_or_else(|| invalid("call hercules_init first"))?;
        let left = allowed - self.attached.values().map(|(_, bytes)| bytes).sum::<u64>();
        if bytes > left {
            return Err(error(
                libc::ENOMEM,
                format!("hercules_init has left only {} KiB", left >> 10),
            ));
        }
        self.attached.insert(name.clone(), (deployment.ensure().map_err(failed)?, bytes));
        Ok(())
    }

    /// Returns false if the instance was open before.
    pub fn open(&mut self, uri: &str) -> Result<bool> {
        let name = self.instance_name(uri)?;
        let is_new = !self.connections.contains_key(&name);
        if is_new {
            self.connections.insert(name.clone(), Connection::open(&name)?);
        }
        Ok(is_new)
    }

    /// Every write has been stored, so nothing can fail. Returns false if the instance is not open.
    fn close(&mut self, name: &str) -> bool {
        self.datasets.retain(|_, (instance, _)| instance != name);
        self.connections.remove(name).is_some()
    }

    pub fn disconnect(&mut self, name: &str) -> Result<()> {
        self.close(name)
            .then_some(())
            .ok_or_else(|| error(libc::ENOENT, format!("instance {name} is not open")))
    }

    pub fn stop(&mut self, name: &str) -> Result<()> {
        if !self.close(name) && !hercules::is_running(name) {
            return Err(error(libc::ENOENT, format!("instance {name} is not running")));
        }
        hercules::stop(name).map_err(failed)?;
        self.attached.remove(name).map_or(Ok(()), |(holder, _)| holder.release().map_err(failed))
    }

    pub fn detach(&mut self, name: &str) -> Result<()> {
        let disconnected = self.disconnect(name);
        self.attached
            .remove(name)
            .map_or(disconnected, |(holder, _)| holder.release().map_err(failed))
    }

    pub fn detach_all(&mut self) -> Result<()> {
        self.attached_bytes_max.take().ok_or_else(|| invalid("call hercules_init first"))?;
        let names: Vec<String> = self.attached.keys().cloned().collect();
        names.iter().map(|name| self.detach(name)).collect::<Vec<_>>().into_iter().collect()
    }

    /// The instance and path that a dataset's URI may mean: first in `imss://NAME`, then in `imss://`.
    fn places(&self, uri: &str) -> Result<Vec<(String, String)>> {
        let root = self.instance_name(ROOT)?;
        let Some(rest) = uri.strip_prefix(ROOT) else { return Ok(Vec::new()) };
        let named = rest.split_once('/').and_then(|(first, path)| {
            Some((self.instance_name(&format!("{ROOT}{first}")).ok()?, format!("/{path}")))
        });
        let all = named.into_iter().chain([(root, format!("/{rest}"))]);
        Ok(all.filter(|(_, path)| dataset::is_valid(path)).collect())
    }

    /// Creates the dataset if it is given a shape.
    pub fn open_dataset(&mut self, uri: &str, shape: Option<Shape>) -> Result<i32> {
        let id = self.last_id.checked_add(1).ok_or_else(|| error(libc::EMFILE, "no id is left"))?;
        for (name, path) in self.places(uri)? {
            let Some(connection) = self.connections.get_mut(&name) else { continue };
            let dataset = match shape {
                Some(shape) => Dataset::create(connection, &path, shape)?,
                None => Dataset::open(connection, &path)?,
            };
            self.datasets.insert(id, (name, Arc::new(dataset)));
            self.last_id = id;
            return Ok(id);
        }
        Err(error(libc::ENOENT, format!("'{}' is not a path in an open instance", excerpt(uri))))
    }

    pub fn dataset(&self, id: i32) -> Result<Arc<Dataset>> {
        let dataset = self.datasets.get(&id).map(|(_, dataset)| dataset.clone());
        dataset.ok_or_else(|| error(libc::EBADF, format!("dataset {id} is not open")))
    }

    pub fn close_dataset(&mut self, id: i32) -> Result<()> {
        let dataset = self.dataset(id)?;
        self.datasets.remove(&id);
        dataset.file.close_shared()
    }

    pub fn kind_of(&self, uri: &str) -> Result<Kind> {
        if self.instance_name(uri).is_ok_and(|name| hercules::is_running(&name)) {
            return Ok(Kind::Instance);
        }
        for (name, path) in self.places(uri)?.iter().filter(|(name, _)| hercules::is_running(name))
        {
            let client = match self.connections.get(name) {
                Some(connection) => connection.client.clone(),
                None => Connection::open(name)?.client,
            };
            if Shape::of(&client, path)?.is_some() {
                return Ok(Kind::Dataset);
            }
        }
        Ok(Kind::Nothing)
    }
}
