//! What the operator does after a procedure: "Replacing a node" and "Lost data" of the manual.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions};
use bb_cluster::{
    Change, NodeEntry, PartitionEntry, RecoverPartitions, Recovery, RecreatedPartition,
};
use bb_proto::NodeId;
use bb_proto::meta::Residency;

use super::load::{self, Acknowledged, Load};
use super::{HEALING_TIME, Shift};
use crate::scenario::file_systems::text;
use crate::workload::FixedFile;
use crate::world::Machine;

/// Time for the servers to act on a change of the map.
const SETTLING_TIME: Duration = Duration::from_secs(5);

/// The result of reading a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reading {
    Intact,
    Different,
    Failed { errno: i32 },
}

impl Shift<'_> {
    /// Replaces the dead servers, clears any damage, and checks the files.
    pub(super) async fn recover(&self, load: &Load) -> Result<(), String> {
        let world = self.world;
        world.machines.iter().for_each(|machine| self.start(machine));
        self.replace_dead_servers().await?;
        world.rt.sleep(SETTLING_TIME).await;
        let files = load.take_files();
        let reader = world.connect(ClientOptions::default()).await?;
        let client = &reader.client;
        let map = world.map().ok_or("no server runs")?;
        let has_lost_partitions = map.partitions.iter().any(PartitionEntry::is_abandoned);
        if has_lost_partitions {
            self.ctx.count("recovery", "with lost partitions");
            self.check_nothing_is_wrong(client, &files, load.is_in_tree()).await?;
            self.accept_loss().await?;
            self.clear_damage(client).await?;
        }
        self.wait_until_healthy().await?;
        let lost = self.losses.counted();
        for Acknowledged { file, missing } in &files {
            let must_survive = missing.union(&lost).count() <= self.losses.tolerated();
            let mut reading = read(client, file).await;
            // A rollback makes a tree forget that it has published a file.
            let may_be_hidden = has_lost_partitions && load.is_in_tree();
            if reading != Reading::Intact && may_be_hidden && self.is_on_bfs(file) {
                reading = Reading::Intact;
            }
            self.ctx.count("file", if reading == Reading::Intact { "intact" } else { "lost" });
            if reading != Reading::Intact && (must_survive || !has_lost_partitions) {
                let path = &file.path;
                return Err(format!(
                    "{path}, written without the servers {missing:?}: {reading:?}"
                ));
            }
        }
        Ok(())
    }

    /// Whether the backing file system has the file, under its name or as a conflicting copy.
    fn is_on_bfs(&self, file: &FixedFile) -> bool {
        let start = usize::try_from(file.offset).unwrap_or(usize::MAX);
        let conflict = format!("{}.conflict-", file.path);
        self.world.bfs.files().iter().any(|(path, contents)| {
            let has_name = path == file.path.as_bytes() || path.starts_with(conflict.as_bytes());
            has_name && contents.get(start..) == Some(&file.bytes[..])
        })
    }

    async fn replace_dead_servers(&self) -> Result<(), String> {
        let world = self.world;
        let no_leader = || world.leader().is_none().then(|| "there is no leader".to_owned());
        world.wait_for(HEALING_TIME, no_leader).await?;
        let dead: Vec<&Rc<Machine>> =
            world.machines.iter().filter(|machine| self.losses.is_dead(machine)).collect();
        let nodes = dead.iter().map(|machine| self.node_of(machine).map(|node| node.id));
        let nodes: Vec<u32> = nodes.collect::<Result<_, _>>()?;
        let still_active = || {
            let map = world.map().unwrap_or_default();
            let active = nodes.iter().find(|node| map.is_active(**node));
            active.map(|node| format!("the dead node {node} is not marked down"))
        };
        world.wait_for(HEALING_TIME, still_active).await?;
        for machine in dead {
            self.ctx.log_event(|| format!("{:?} is formatted and joins", machine.address));
            machine.wipe();
            world.add_machine(machine).await?;
        }
        for node in nodes {
            let map = world.map().unwrap_or_default();
            if map.node(NodeId(node)).is_some_and(NodeEntry::has_left) {
                continue;
            }
            self.ctx.log_event(|| format!("bbadm cluster eject {node}"));
            if let Err(refusal) = self.operator.eject(node).await {
                self.ctx.log_event(|| format!("{refusal}; bbadm cluster eject --force {node}"));
                self.operator.eject_by_force(node).await?;
            }
        }
        Ok(())
    }

    /// Until the loss is accepted, each file is intact or fails. A write-back tree may lack a name.
    async fn check_nothing_is_wrong(
        &self,
        client: &Client,
        files: &[Acknowledged],
        is_in_tree: bool,
    ) -> Result<(), String> {
        let unexamined = || {
            let map = self.world.map().unwrap_or_default();
            let is_unexamined = map.partitions.iter().any(PartitionEntry::is_unexamined);
            is_unexamined.then(|| "a partition is not examined".to_owned())
        };
        self.world.wait_for(HEALING_TIME, unexamined).await?;
        for Acknowledged { file, .. } in files {
            match read(client, file).await {
                Reading::Intact | Reading::Failed { errno: libc::EIO } => {}
                Reading::Failed { errno: libc::ENOENT } if is_in_tree => {}
                wrong => return Err(format!("{} before the acceptance: {wrong:?}", file.path)),
            }
        }
        Ok(())
    }

    async fn accept_loss(&self) -> Result<(), String> {
        self.ctx.log_event(|| "bbadm cluster lost --accept".to_owned());
        let map = self.world.map().ok_or("no server runs")?;
        let abandoned = map.numbered().filter(|(_, entry)| entry.is_abandoned());
        let partitions = abandoned
            .map(|(partition, entry)| RecreatedPartition { partition, born: entry.born })
            .collect();
        let accept = RecoverPartitions { partitions, recovery: Recovery::Accepted.into() };
        self.operator.propose(Change::Recover(accept)).await?;
        self.world.rt.sleep(SETTLING_TIME).await;
        Ok(())
    }

    /// Keeps the rest of each listed file, and discards the entries without a file.
    async fn clear_damage(&self, client: &Client) -> Result<(), String> {
        for file in client.lost_data().await.map_err(text)?.files {
            let path = String::from_utf8_lossy(&file.path);
            self.ctx.log_event(|| format!("{path} is listed with {:?}", file.ranges));
            // The sync saves what is readable, and fails for the rest.
            let _ = load::run(client, &file.path, Residency::Sync).await;
            if let Err(error) = load::run(client, &file.path, Residency::PurgeLost).await {
                self.ctx.log_event(|| format!("cannot purge {path}: {error}; bbadm data discard"));
                client.discard_stranded(file.fid.into()).await.map_err(text)?;
            }
        }
        Ok(())
    }
}

async fn read(client: &Client, file: &FixedFile) -> Reading {
    let compared = async {
        let opened = client.open(file.path.as_bytes(), libc::O_RDONLY, 0).await?;
        let matches = file.matches(&opened).await;
        opened.close().await?;
        matches
    };
    match compared.await {
        Ok(true) => Reading::Intact,
        Ok(false) => Reading::Different,
        Err(error) => Reading::Failed { errno: error.errno() },
    }
}
