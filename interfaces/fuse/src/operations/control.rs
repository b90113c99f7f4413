//! The commands of `ime-ctl`. See [`bb_proto::mount_control`].

use bb_client::{Client, Error, Handle, Result};
use bb_proto::log_level::LEVEL_MAX;
use bb_proto::meta::{self, FileState, Residency};
use bb_proto::mount_control::{self, Command, MountedCluster, Reply, Start};
use fuser::Errno;

use super::{Call, FileCall};
use crate::attributes::is_directory;
use crate::mount::{Mount, lock};

/// The most addresses that a command gets from the settings, and again from the cluster map.
const SERVERS_MAX: usize = 32;

impl Mount {
    /// The value of [`mount_control::CLUSTER_XATTR`].
    pub fn describe_cluster(&self, client: &Client) -> Vec<u8> {
        let map = client.map();
        let mut servers: Vec<String> = self.servers.iter().take(SERVERS_MAX).cloned().collect();
        for node in map.data_nodes().take(SERVERS_MAX) {
            if !servers.contains(&node.address) {
                servers.push(node.address.clone());
            }
        }
        let configured = Some(self.backing_path.clone()).filter(|path| !path.is_empty());
        let bfs_mount_point = configured.or_else(|| client.mount_point()).unwrap_or_default();
        meta::encode(&MountedCluster { uuid: map.cluster.clone(), servers, bfs_mount_point })
    }

    /// The value of [`Handle::XATTR`]. The preload library reads it from its working directory, whose
    /// path in the kernel is outdated after a rename by another client.
    pub fn directory_handle(&self, id: u64) -> std::result::Result<Vec<u8>, Errno> {
        let mut nodes = lock(&self.nodes);
        let directory = nodes.get(id).filter(|node| is_directory(&node.attributes));
        directory.and_then(|node| node.handle.as_ref()).map(Handle::to_bytes).ok_or(Errno::ENODATA)
    }
}

fn reply_for(result: Result<Reply>) -> Reply {
    result.unwrap_or_else(|error| match &error {
        Error::Errno { errno, detail } => Reply::failure(*errno, detail),
        other => Reply::failure(other.errno(), &other.to_string()),
    })
}

impl FileCall {
    /// Runs a command on an open file. The servers check it against the rights of that open.
    pub async fn control(self, command: Command) -> Reply {
        match command {
            Command::Start(start) => reply_for(self.start(start).await),
            Command::Describe(with_state) => reply_for(self.describe(with_state).await),
            _ => Reply::failure(libc::ENOTDIR, "the command needs a directory of the mount"),
        }
    }

    async fn start(&self, start: Start) -> Result<Reply> {
        let (file, residency) = (&self.open.file, start.residency());
        let operation = match residency {
            Residency::Prestage if start.keep => file.start_prestage_keeping(0, 0, 0).await?,
            _ => file.start(residency, 0, 0, 0).await?,
        };
        let bytes_done = if start.wait { operation.wait(|_| ()).await?.bytes_done } else { 0 };
        // These change what the programs that have the file open will read.
        if matches!(residency, Residency::PurgeDirty | Residency::Prestage) {
            file.discard_cached_state();
            self.mount.invalidator.attributes(self.open.node);
            self.drop_cached_pages(0..u64::MAX).await;
        }
        Ok(Reply { bytes_done, ..Reply::default() })
    }

    async fn describe(&self, with_state: bool) -> Result<Reply> {
        let mut reply = Reply { fid: Some(self.open.file.fid().into()), ..Reply::default() };
        if with_state {
            // The other fields can be too long for the ioctl's buffer.
            let FileState { size, bytes, pinned, conflict, slices, .. } =
                self.open.file.fragment_statistics().await?;
            reply.state =
                Some(FileState { size, bytes, pinned, conflict, slices, ..FileState::default() });
        }
        if mount_control::pack(&reply).is_none() {
            let why = "the names of the file's slices are too long for ime-ctl; use ime-frag-stat";
            return Ok(Reply::failure(libc::EOVERFLOW, why));
        }
        Ok(reply)
    }
}

impl Call {
    async fn publish(&self, waits: bool) -> Result<Reply> {
        let state = match waits {
            true => self.client.publish(self.target.place(), |_| ()).await?,
            false => self.client.start_publishing(self.target.place()).await?,
        };
        if waits && let Ok(Some(path)) = self.client.real_path(self.target.place()).await {
            let found = Box::pin(self.client.unreachable_below(&[path])).await?;
            if let Some((path, error)) = found.failures.first() {
                let path = String::from_utf8_lossy(path);
                return Ok(Reply::failure(libc::EIO, &format!("'{path}': {error}")));
            }
        }
        Ok(state.failures.first().map_or_else(
            || Reply { bytes_done: state.bytes, ..Reply::default() },
            |first| {
                let (path, error) =
                    (String::from_utf8_lossy(&first.path), Error::from(first.failure.clone()));
                let detail = format!(
                    "{} names were not published; the first is '{path}': {error}",
                    state.failed
                );
                Reply::failure(error.errno(), &detail)
            },
        ))
    }

    /// Runs a command that concerns the whole mount or cluster.
    pub async fn control(self, command: Command) -> Reply {
        if let Command::Start(start) = command
            && start.residency() == Residency::Sync
        {
            return reply_for(self.publish(start.wait).await);
        }
        // The servers see only the user who runs the mount, so they cannot check the caller.
        let owner = self.mount.callers.users.to_host(rustix::process::geteuid().as_raw());
        let uid = self.caller.credentials.uid;
        if uid != 0 && Some(uid) != owner {
            return Reply::failure(libc::EPERM, "this needs root, or the user who runs the mount");
        }
        let done = match command {
            Command::PurgeStale(fid) => self.client.purge_stale(fid.into()).await,
            Command::Unmap(()) => self.client.start_unmap().await,
            Command::UnmapThreshold(percent) => self.client.set_unmap_threshold(percent).await,
            Command::ServerLogLevel(level) => self.client.set_server_log_level(level).await,
            Command::ClientLogLevel(level @ ..=LEVEL_MAX) => {
                crate::log::set_level(level);
                Ok(())
            }
            Command::ClientLogLevel(_) => return Reply::failure(libc::EINVAL, "unknown log level"),
            Command::Start(_) | Command::Describe(_) => return Reply::failure(libc::EISDIR, ""),
        };
        reply_for(done.map(|()| Reply::default()))
    }
}
