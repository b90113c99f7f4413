//! Uses the Rust API of `bb_client` as it was at c3f7d93. Later versions may add fields and
//! variants, so patterns are not exhaustive.

use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use bb_client::blocking::{self, Completion, Platform, RawBuffer, Ring};
use bb_client::packer::{self, Packer, Placed};
use bb_client::{
    Apart, Authentication, AuthenticationMode, Client, ClientOptions, ClusterMap, ClusterView,
    Counters, DeviceEntry, DeviceState, Error, File, NodeEntry, NodeReport, NodeState, Observer,
    Operation, PartitionEntry, PgStats, Redundancy, Result, candidates, executor, layout_over,
    redundancy,
};
use bb_proto::meta::{
    Attributes, Binding, ByteCounts, Credentials, DeviceStatus, DirEntry, FileState, NodeStatus,
    OperationState, ReplicaCounts, Residency, Space,
};
use bb_proto::{
    Code, ConfigNumber, DeviceId, Epoch, Failure, Fid, Fragment, Incarnation, NodeId, OpId,
    PartitionId,
};
use bb_runtime::{BufPool, Executor, Rt};
use bb_transport::{Address, Caller};

const POOL_BYTES: usize = 32 << 20;
const CREATE: i32 = libc::O_RDWR | libc::O_CREAT;

/// Asserts at compile time that a struct has these fields, with these types.
macro_rules! fields {
    ($name:ty { $($field:ident: $type:ty),* $(,)? }) => {
        $(const _: fn(&$name) -> &$type = |value| &value.$field;)*
    };
}

fields!(Attributes {
    inode: u64,
    mode: u32,
    links: u32,
    uid: u32,
    gid: u32,
    size: u64,
    atime_ns: i64,
    mtime_ns: i64,
    ctime_ns: i64,
    blocks: u64,
    rdev: u64
});
fields!(Binding { bfs: Vec<u8>, handle_type: i32, handle: Vec<u8>, birth_ns: i64 });
fields!(ByteCounts {
    dirty: u64,
    pending: u64,
    clean: u64,
    deletable: u64,
    end: u64,
    fragments: u64,
    groups: u64
});
fields!(ClusterMap {
    format: u32, epoch: u64, cluster: Vec<u8>, bfs: Vec<u8>, nodes: Vec<NodeEntry>,
    devices: Vec<DeviceEntry>, partitions: Vec<PartitionEntry>, data: u32, parity: u32, codec: u32,
    region_log2: u32, window_ticks: u32, deterministic: bool, lease_ms: u32, drift_ms: u32,
    heartbeat_ms: u32, suspect_ms: u32, backups: u32, next_node: u32, next_device: u32,
    next_voter: u64
});
fields!(Counters {
    gets: u64,
    puts: u64,
    read_ahead: u64,
    repeated: u64,
    unacknowledged_bytes_max: u64,
    kept_bytes_max: u64
});
fields!(Credentials { uid: u32, gid: u32, groups: Vec<u32>, umask: u32 });
fields!(DeviceEntry {
    id: u32, uuid: Vec<u8>, incarnation: u64, node: u32, state: i32, capacity_bytes: u64
});
fields!(DeviceStatus {
    device: u32,
    name: String,
    capacity_bytes: u64,
    used_bytes: u64,
    unmap_bytes: u64,
    problem: String,
    blocks: u64,
    read_bytes: u64,
    written_bytes: u64,
    flushes: u64
});
fields!(DirEntry { name: Vec<u8>, inode: u64, kind: u32 });
fields!(Failure { code: u32, errno: i32, value: u64, detail: String });
fields!(FileState {
    size: u64, epoch: u64, mtime_ns: i64, append_at: u64, known: bool, bytes: Option<ByteCounts>,
    pinned: bool, conflict: bool, region_log2: u32, runs: Vec<u32>, binding: Option<Binding>,
    truncating: bool, open: bool, run_ends: Vec<u32>
});
fields!(NodeEntry {
    id: u32, address: String, incarnation: u64, state: i32, log: Vec<u8>, voter: u64, witness: bool,
    damaged: bool, down_since: u64, slice: String
});
fields!(NodeReport { node: u32, address: String, status: Result<NodeStatus> });
fields!(NodeStatus {
    node: u32, epoch: u64, tick: u64, devices: Vec<DeviceStatus>, bytes: ByteCounts, log_bytes: u64,
    log_used_bytes: u64, metadata_bytes: u64, metadata_bytes_max: u64, incarnation: u64,
    bfs_problem: String, reconstructed_blocks: u64, sessions: u64, leader: u32, term: u64,
    voters: Vec<u64>, has_lease: bool, has_joined: bool, replicas: ReplicaCounts,
    degraded_groups: u64, unreadable_groups: u64, crowded_groups: u64, log_written_bytes: u64,
    log_flushes: u64, log_read_bytes: u64, bfs_calls: u64, bfs_us: u64
});
fields!(OperationState {
    op: u64, ended: bool, bytes_total: u64, bytes_done: u64, failure: Option<Failure>
});
fields!(PartitionEntry {
    config: u64, primary: u32, backups: Vec<u32>, filling: Vec<u32>, since: u64, lost: bool,
    born: u64
});
fields!(PgStats {
    gets: u64,
    hedges: u64,
    hedge_gets: u64,
    hedges_won: u64,
    reconstructed: u64,
    puts: u64,
    puts_replaced: u64,
    hedge_puts: u64
});
fields!(Redundancy {
    wanted: u32,
    possible: u32,
    full: u32,
    reduced: u32,
    down: u32,
    lost: u32,
    filling: u32,
    given_up: u32
});
fields!(ReplicaCounts { serving: u32, changing: u32, following: u32, filling: u32, absent: u32 });
fields!(Space {
    block_bytes: u64,
    blocks: u64,
    free: u64,
    files: u64,
    files_free: u64,
    name_max: u32
});

/// The constructors for callers that bring their own transport. They are only type-checked.
const _: () = {
    let _: unsafe fn(Executor, BufPool, Rc<dyn Caller>, Vec<Address>) -> Platform = Platform::own;
    let _: fn(Platform, ClientOptions) -> Result<blocking::Client> = blocking::Client::connect_on;
    let _ = async |rt: Rt, pool: BufPool, caller: Rc<dyn Caller>, addresses: Vec<Address>| {
        let _: Result<Client> = Client::connect(rt, pool, caller, addresses, options()).await;
    };
};

/// Runs against an empty 2+1 cluster of one server with four devices.
pub fn run(server: &str) -> Result<()> {
    errors_and_numbers();
    packing();
    let client = blocking::Client::connect(&[server], options(), POOL_BYTES)?;
    blocking_namespace(&client)?;
    blocking_io(&client)?;
    ring(&client)?;
    let (statistics, counters): (PgStats, Counters) = (client.statistics(), client.counters());
    assert!(statistics.puts > 0 && counters.puts > 0 && !client.is_broken());
    let _: u64 = client.reconstructed_blocks();
    client.flush()?;
    client.disconnect()?;
    blocking::Client::connect(&[server], ClientOptions::default(), POOL_BYTES)?.shut_down()?;

    let (executor, uring) = executor()?;
    let servers = [server.to_owned()];
    executor.block_on(async {
        let observer = Observer::over_tcp(&executor, &uring, &servers, "compat")?;
        let ClusterView { map, reports, .. } = observer.look(Duration::from_secs(30)).await?;
        assert_eq!((reports[0].node, reports[0].address.as_str()), (1, server));
        cluster_map(&map);
        let client = Client::connect_tcp(&executor, &uring, &servers, options(), POOL_BYTES);
        asynchronous(client.await?).await
    })
}

fn options() -> ClientOptions {
    let defaults = ClientOptions::default();
    ClientOptions {
        host: "compat".to_owned(),
        pid: std::process::id(),
        job: 7_u64,
        credentials: defaults.credentials.clone(),
        auth: Authentication { mode: AuthenticationMode::Auto, socket: None, server_uid: None },
        geometry: "2+1".parse().ok(),
        slice: None::<String>,
        command_timeout: Duration::from_secs(60),
        connect_timeout: Some(Duration::from_secs(60)),
        deterministic: Some(false),
        request_timeout: Duration::from_secs(10),
        write_back_bytes: 8_u64 << 20,
        sealed_per_file_max: 4_usize,
        read_cache_bytes: 8_u64 << 20,
        read_ahead_bytes: 2_u64 << 20,
        map_piece_bytes: 16_u64 << 20,
        map_age_max: Duration::from_secs(1),
        inline_bytes_max: 16_usize << 10,
        ..defaults
    }
}

fn errors_and_numbers() {
    let errors = [
        (Error::Errno { errno: libc::ENOENT, detail: String::new() }, libc::ENOENT),
        (Error::Refused(Failure::new(Code::Denied, "").with_value(1)), libc::EACCES),
        (Error::from(Failure::errno(libc::EEXIST, "")), libc::EEXIST),
        (Error::TimedOut { seconds: 1 }, libc::ETIMEDOUT),
        (Error::TooFewDevices, libc::ETIMEDOUT),
        (Error::Rejected(String::new()), libc::EACCES),
        (Error::NoSpace, libc::ENOSPC),
        (Error::Lost(String::new()), libc::EIO),
        (Error::Protocol(String::new()), libc::EIO),
    ];
    for (error, errno) in errors {
        assert_eq!(error.errno(), errno, "{error:?}");
        let _ = std::io::Error::from(error);
    }
    let codes = [
        Code::Unknown,
        Code::Errno,
        Code::Busy,
        Code::Fenced,
        Code::Stale,
        Code::BehindHorizon,
        Code::SlotAhead,
        Code::OldTruncateEpoch,
        Code::NoSpace,
        Code::NoSession,
        Code::Denied,
        Code::Corrupt,
        Code::DeviceFailed,
        Code::Conflict,
        Code::Invalid,
        Code::Unsupported,
        Code::Cancelled,
        Code::CommitCancelled,
        Code::RegionUnknown,
        Code::BfsUnavailable,
        Code::StaleFile,
        Code::NotLeader,
    ];
    for (number, code) in (0..).zip(codes) {
        let failure = Failure::new(code, "");
        assert_eq!((Code::from_wire(number), failure.kind()), (code, code));
        assert!(Error::Refused(failure).is(code));
    }
    use Residency::{Pin, Prestage, Purge, PurgeDirty, Sync, Unpin};
    let operations = [Residency::None, Sync, Prestage, Purge, PurgeDirty, Pin, Unpin];
    assert_eq!(operations.map(|operation| operation as i32), [0, 1, 2, 3, 4, 5, 6]);
    let states = [NodeState::Active, NodeState::Down, NodeState::Joining, NodeState::Left];
    assert_eq!(states.map(|state| state as i32), [0, 1, 2, 3]);
    assert_eq!([DeviceState::Active as i32, DeviceState::Failed as i32], [0, 1]);
    assert!(matches!("munge".parse(), Ok(AuthenticationMode::Munge)));
    let geometry = options().geometry.expect("2+1 parses");
    assert_eq!((geometry.data(), geometry.parity(), geometry.total()), (2, 1, 3));
}

fn packing() {
    let mut packer = Packer::new(4096, 20);
    assert!(packer.is_empty());
    assert_eq!(packer.place(100, 50, 4096), [Placed { offset: 100, pg_offset: 0, len: 50 }]);
    assert!(packer.used() == 50 && !packer.is_full());
    let fragments: Vec<Fragment> = packer.fragments();
    assert_eq!(fragments, [Fragment { offset: 100, pg_offset: 0, len: 50 }]);
    assert_eq!(fragments[0].end(), 150);
    let part = [Placed { offset: 110, pg_offset: 10, len: 10 }];
    assert_eq!(packer.lookup(&(110..120)), part);
    assert_eq!(packer::cut(fragments.into_iter(), &(110..120)), part);
}

fn cluster_map(map: &ClusterMap) {
    assert_eq!(ClusterMap::decode_map(&map.encode_map()).ok().as_ref(), Some(map));
    assert_eq!(map.map_epoch(), Epoch(map.epoch));
    assert_eq!(map.numbered().count(), map.partition_count() as usize);
    let node = map.node(NodeId(1)).expect("node 1");
    assert!(node.is_active() && node.holds_data() && !node.has_left() && map.is_active(1));
    assert_eq!(map.data_nodes().map(NodeEntry::node_id).collect::<Vec<_>>(), [NodeId(1)]);
    let partition = map.partition(PartitionId(0)).expect("partition 0");
    assert_eq!(map.config(PartitionId(0)), ConfigNumber(partition.config));
    assert!(partition.members().eq([1]) && partition.all_nodes().eq([1]));
    assert!(partition.member_count() == 1 && partition.names(1));
    let device = map.device(DeviceId(1)).expect("device 1");
    assert_eq!(map.device_incarnation(DeviceId(1)), Incarnation(device.incarnation));

    let copies: Redundancy = redundancy(map);
    assert_eq!((copies.down, copies.lost), (0, 0));
    let _: bool = copies.is_full();
    let devices = candidates(map, None, |_: DeviceId| 5);
    assert_eq!((devices[0].device, devices[0].node, devices[0].load), (DeviceId(1), 1, 5));
    let layout = layout_over(2, 1, &devices).expect("four devices suffice");
    assert_eq!((layout.data, layout.parity, layout.apart), (2, 1, Apart::Devices));
    assert!(!matches!(layout.apart, Apart::Nodes));
}

fn blocking_namespace(client: &blocking::Client) -> Result<()> {
    let credentials: Credentials = ClientOptions::default().credentials;
    let (uid, gid) = (credentials.uid, credentials.gid);
    client.acting_as(credentials).mkdir(b"/d", 0o755)?;
    client.open(b"/d/a", CREATE, 0o644)?.close()?;
    client.rename(b"/d/a", b"/d/b", 0)?;
    client.chmod(b"/d/b", 0o600)?;
    client.chown(b"/d/b", Some(uid), Some(gid))?;
    client.truncate(b"/d/b", 10)?;
    client.utimens(b"/d/b", None, Some(1_000_000_000))?;
    client.access(b"/d/b", 4)?;
    let attributes: Attributes = client.stat(b"/d/b")?;
    assert_eq!((attributes.mode, attributes.size), (libc::S_IFREG | 0o600, 10));
    assert_eq!(client.lstat(b"/d/b")?.mtime_ns, 1_000_000_000);
    let entries: Vec<DirEntry> = client.readdir(b"/d")?;
    assert!(entries.iter().any(|entry| entry.name == b"b" && entry.inode == attributes.inode));
    let space: Space = client.statvfs(b"/")?;
    assert!(space.blocks > 0);
    client.unlink(b"/d/b")?;
    client.rmdir(b"/d")?;
    assert!(matches!(client.stat(b"/d"), Err(Error::Errno { errno: libc::ENOENT, .. })));
    Ok(())
}

fn blocking_io(client: &blocking::Client) -> Result<()> {
    let file: blocking::File = client.open(b"/blocking", CREATE, 0o644)?;
    assert_eq!(file.pwrite(&vec![1; 100_000], 0)?, 100_000);
    assert_eq!(file.pwritev(&[b"ab", b"cd"], 10)?, 4);
    file.fsync()?;
    file.truncate(90_000)?;
    assert_eq!((file.size_at_open(), file.size_hint()?, file.fstat()?.size), (0, 90_000, 90_000));
    let (mut first, mut second) = ([0; 2], [0; 2]);
    assert_eq!(file.preadv(&mut [&mut first, &mut second], 10)?, 4);
    assert_eq!((&first, &second), (b"ab", b"cd"));
    assert_eq!((file.pread(&mut first, 89_999)?, first[0]), (1, 1));

    let (sender, receiver) = mpsc::channel();
    let callback = || {
        let sender = sender.clone();
        move |result: Result<usize>| sender.send(result).expect("the receiver waits")
    };
    let completed = || receiver.recv().expect("a sender exists");
    let raw = |bytes: &mut [u8]| vec![RawBuffer { address: bytes.as_mut_ptr(), len: bytes.len() }];
    // SAFETY: the buffer is not touched until the callback has run.
    unsafe { file.start_pwritev(raw(&mut second), 0, callback()) };
    assert_eq!(completed()?, 2);
    // SAFETY: as above.
    unsafe { file.start_preadv(raw(&mut first), 0, callback()) };
    assert_eq!((completed()?, &first), (2, b"cd"));

    let sync: blocking::Operation = file.start(Residency::Sync, 0, 0, 0)?;
    let _: OperationState = sync.state()?;
    let state = sync.wait(|_: &OperationState| ())?;
    assert!(state.ended && state.failure.is_none());
    let _: Result<OperationState> = sync.cancel();
    let state: FileState = file.fragment_statistics()?;
    assert_eq!(state.bytes.map(|bytes| (bytes.dirty, bytes.clean)), Some((0, 90_000)));
    file.start_close(callback());
    completed()?;
    client.open(b"/blocking", libc::O_RDONLY, 0)?.close_shared()
}

fn ring(client: &blocking::Client) -> Result<()> {
    let file = client.open(b"/ring", CREATE, 0o644)?;
    let ring: Ring = client.ring(4);
    let complete = |expected: (u64, usize)| {
        let check = |Completion { user_data, result, .. }| {
            assert_eq!((user_data, result.expect("succeeds")), expected);
        };
        assert_eq!(ring.wait(1, 4, check), 1);
    };
    let buffer: usize = ring.register(Box::from(*b"abcd...."));
    ring.write(&file, buffer, 0..4, 0, 1)?;
    assert_eq!((ring.submit(), ring.outstanding()), (1, 1));
    complete((1, 4));
    let mut bytes = *b"xy";
    let raw = |bytes: &mut [u8]| RawBuffer { address: bytes.as_mut_ptr(), len: bytes.len() };
    // SAFETY: the buffer is not touched until the request has completed.
    unsafe { ring.write_raw(&file, raw(&mut bytes), 2, 2) }?;
    complete((2, 2));
    ring.fsync(&file, 3)?;
    complete((3, 0));
    ring.read(&file, buffer, 4..8, 0, 4)?;
    complete((4, 4));
    // SAFETY: as above.
    unsafe { ring.read_raw(&file, raw(&mut bytes), 1, 5) }?;
    complete((5, 2));
    assert_eq!(ring.with_buffer(buffer, |bytes| bytes.to_vec())?, b"abcdabxy");
    assert_eq!(&bytes, b"bx");
    file.close()
}

async fn asynchronous(client: Client) -> Result<()> {
    client.acting_as(ClientOptions::default().credentials).mkdir(b"/e", 0o755).await?;
    let file: File = client.open(b"/e/a", CREATE, 0o644).await?;
    let (_, Fid(_)): (i32, Fid) = (file.flags(), file.fid());
    assert_eq!(file.pwrite(b"abcd", 0).await? + file.pwritev(&[b"ef", b"gh"], 4).await?, 8);
    file.fsync().await?;
    file.truncate(6).await?;
    assert_eq!((file.size_hint(), file.fstat().await?.size), (6, 6));
    let (mut first, mut second) = ([0; 2], [0; 2]);
    assert_eq!(file.pread(&mut first, 0).await? + file.preadv(&mut [&mut second], 4).await?, 4);
    assert_eq!((&first, &second), (b"ab", b"ef"));
    let pin: Operation = file.start(Residency::Pin, 0, 0, 0).await?;
    let (OpId(_), _): (OpId, OperationState) = (pin.id(), pin.state().await?);
    assert!(pin.wait(|_| ()).await?.ended && file.fragment_statistics().await?.pinned);
    let _: Result<OperationState> = pin.cancel().await;
    file.close().await?;

    client.rename(b"/e/a", b"/e/b", 0).await?;
    client.chmod(b"/e/b", 0o600).await?;
    client.chown(b"/e/b", None, None).await?;
    client.truncate(b"/e/b", 3).await?;
    client.utimens(b"/e/b", Some(5), None).await?;
    client.access(b"/e/b", 4).await?;
    assert_eq!((client.stat(b"/e/b").await?.size, client.lstat(b"/e/b").await?.size), (3, 3));
    assert!(client.readdir(b"/e").await?.iter().any(|entry| entry.name == b"b"));
    assert!(client.statvfs(b"/").await?.blocks > 0);
    client.unlink(b"/e/b").await?;
    client.rmdir(b"/e").await?;

    let _: u64 = client.reconstructed_blocks();
    let _: (PgStats, Counters, Rc<ClusterMap>) =
        (client.statistics(), client.counters(), client.map());
    let status: NodeStatus = client.node_reports().await.remove(0).status?;
    assert_eq!(status.devices.len(), 4);
    client.flush().await?;
    client.disconnect().await
}
