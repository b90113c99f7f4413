//! Files with a slice, a group and perhaps a pin, and the checks of where their data may be.

use std::time::Duration;

use bb_client::{Client, ClientOptions, Error};
use bb_cluster::{Change, Quota};
use bb_proto::NodeId;
use bb_proto::meta::Residency;

use crate::check::redundancy::Survey;
use crate::workload::{FixedFile, run_to_end};
use crate::world::{Operator, Setup, World};

/// The group with a quota.
const PROJECT: u32 = 500;
/// The number of files in each slice, without the ballast.
const FILES: usize = 12;
const FILE_BYTES: usize = 100_000;
/// Pinned ballast fills this share of the devices, so that a new node makes their use uneven.
const BALLAST_PERCENT: u64 = 14;
const BALLAST_BLOCK_BYTES: usize = 128 << 10;
const QUOTA_TIMEOUT: Duration = Duration::from_secs(120);

struct TenantFile {
    file: FixedFile,
    slice: Option<&'static str>,
    is_pinned: bool,
    is_in_project: bool,
}

pub(super) struct Tenants {
    files: Vec<TenantFile>,
    /// The quota of [`PROJECT`]. Its pins alone may exceed it, or all its files may fit.
    limit_bytes: Option<u64>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

pub(super) async fn set_quota(
    operator: &Operator<'_>,
    limit_bytes: Option<u64>,
) -> Result<(), String> {
    operator.propose(Change::Quota(Quota { gid: PROJECT, limit_bytes })).await
}

async fn run(client: &Client, path: &str, kind: Residency) -> Result<(), Error> {
    let file = client.open(path.as_bytes(), libc::O_RDWR | libc::O_CREAT, 0o644).await?;
    run_to_end(&file, kind).await?;
    file.close().await
}

/// The dirty bytes of a file, and all its buffered bytes.
async fn buffered(client: &Client, path: &str) -> Result<(u64, u64), Error> {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await?;
    let bytes = file.fragment_statistics().await?.bytes.unwrap_or_default();
    file.close().await?;
    Ok((bytes.dirty, bytes.dirty + bytes.pending + bytes.clean))
}

/// The number of ballast files for a slice. Each has one block on N+K devices.
fn ballast_files(setup: &Setup, slice: Option<&str>) -> usize {
    let nodes = (0..setup.nodes - 1).filter(|at| setup.slices.get(*at).copied() == slice).count();
    let bytes = usize::try_from(setup.device_bytes * BALLAST_PERCENT / 100).unwrap_or(0);
    nodes * setup.devices * bytes / (BALLAST_BLOCK_BYTES * usize::from(setup.data + setup.parity))
}

impl Tenants {
    /// Writes the files. If the last machine joins later, its slice also gets ballast.
    pub(super) async fn write(
        world: &World,
        operator: &Operator<'_>,
        grows: bool,
    ) -> Result<Self, String> {
        let setup = &world.setup;
        let mut slices: Vec<_> = (0..setup.nodes).map(|at| setup.slices.get(at).copied()).collect();
        let growing = slices.last().copied().filter(|_| grows);
        slices.sort_unstable();
        slices.dedup();
        let mut files = Vec::new();
        for slice in slices {
            let options =
                ClientOptions { slice: slice.map(str::to_owned), ..ClientOptions::default() };
            let writer = world.connect(options).await?;
            let ballast = if growing == Some(slice) { ballast_files(setup, slice) } else { 0 };
            for number in 0..FILES + ballast {
                let (client, path) = (&writer.client, format!("/tenant{}", files.len()));
                let (len, is_pinned, is_in_project) = match number {
                    0..FILES => (FILE_BYTES, world.one_in(3), !world.one_in(3)),
                    _ => (BALLAST_BLOCK_BYTES * usize::from(setup.data), true, false),
                };
                if is_pinned {
                    run(client, &path, Residency::Pin).await.map_err(text)?;
                }
                let file = FixedFile::write(world, client, path, 0, len).await.map_err(text)?;
                if is_in_project {
                    client.chown(file.path.as_bytes(), None, Some(PROJECT)).await.map_err(text)?;
                }
                files.push(TenantFile { file, slice, is_pinned, is_in_project });
            }
            world.kill_client(&writer);
        }
        let limit_bytes = (!world.one_in(4)).then(|| 1 + world.draw((FILES * FILE_BYTES) as u64));
        let tenants = Self { files, limit_bytes };
        if limit_bytes.is_some() {
            set_quota(operator, limit_bytes).await?;
        }
        let mut tally = world.tally.borrow_mut();
        tally.sliced += u64::from(!setup.slices.is_empty());
        tally.quotas_exceeded += u64::from(tenants.exceeds_quota());
        tally.pins += tenants.files.iter().filter(|it| it.is_pinned).count() as u64;
        Ok(tenants)
    }

    fn project(&self) -> impl Iterator<Item = &TenantFile> {
        self.files.iter().filter(|it| it.is_in_project)
    }

    fn exceeds_quota(&self) -> bool {
        self.limit_bytes.is_some_and(|limit| (self.project().count() * FILE_BYTES) as u64 > limit)
    }

    /// Waits until the project is within its quota, or has only pinned data left.
    pub(super) async fn check_quota(&self, world: &World) -> Result<(), String> {
        let Some(limit) = self.limit_bytes else { return Ok(()) };
        let pinned = (self.project().filter(|it| it.is_pinned).count() * FILE_BYTES) as u64;
        let reader = world.connect(ClientOptions::default()).await?;
        let deadline = world.rt.now() + QUOTA_TIMEOUT;
        loop {
            let mut used = 0;
            for tenant in self.project() {
                used += buffered(&reader.client, &tenant.file.path).await.map_err(text)?.1;
            }
            if used <= limit.max(pinned) {
                world.kill_client(&reader);
                return Ok(());
            }
            if world.rt.now() >= deadline {
                return Err(format!(
                    "a group keeps {used} bytes, {pinned} pinned, with a quota of {limit}"
                ));
            }
            world.rt.sleep(QUOTA_TIMEOUT / 8).await;
        }
    }

    /// Checks that each file is intact and in its slice, and was synced only if a rule asks for it.
    pub(super) async fn check_files(&self, world: &World) -> Result<(), String> {
        let (reader, survey) =
            (world.connect(ClientOptions::default()).await?, Survey::take(world));
        let is_automatic = world.setup.policy != Setup::manual();
        for TenantFile { file, slice, is_pinned, is_in_project } in &self.files {
            let path = &file.path;
            file.verify(&reader.client).await?;
            let may_leave = !is_pinned && (is_automatic || *is_in_project && self.exceeds_quota());
            let (dirty, _) = buffered(&reader.client, path).await.map_err(text)?;
            if !may_leave && dirty != file.bytes.len() as u64 {
                return Err(format!("{path} (pinned: {is_pinned}) was synced without a reason"));
            }
            let groups = survey.groups.iter().filter(|group| group.fid == file.fid);
            for member in groups.flat_map(|group| &group.members) {
                let device = survey.map.device(member.device);
                let node = device.and_then(|device| survey.map.node(NodeId(device.node)));
                let found = node.map(|node| node.slice.as_str());
                if slice.is_some() && found != *slice {
                    return Err(format!("{path} of slice {slice:?} has a block in {found:?}"));
                }
            }
        }
        world.kill_client(&reader);
        Ok(())
    }
}
