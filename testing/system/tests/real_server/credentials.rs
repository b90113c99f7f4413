//! Authentication with munge: invariant 17 (client trust). Each test runs its own munged.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use bb_client::blocking::Client;
use bb_client::{Authentication, AuthenticationMode, ClientOptions, Error, Handle, Place};
use bb_proto::meta::{self, Credentials, Lookup, Namespace, NamespaceOp, OpPath, SessionRenew};
use bb_proto::{Capability, Code, Fid, GetBlock, Kind, PartitionId, PgId, Rights};
use bb_proto::{ServiceClass, SessionId, Tick};
use bb_runtime::BufPool;
use bb_testkit::{Auth, ClusterSpec, Kernel, ServerSpec};
use bb_transport::auth::{Choice, LibMunge, Munge, NoAuth};
use bb_transport::encryption::Encryption;
use bb_transport::{Address, CallError, Caller, ClientConfig, Identity, Outgoing, Role, Tcp};

use crate::support::cluster::{server, single, spec};
use crate::support::munged::Munged;
use crate::support::{TestCluster, bytes, is_root, not_run, now, read, write};

/// A user without an entry in any database.
const USER: u32 = 4242;
const SOCKET: &str = "BB_MUNGE_SOCKET";
const SERVER: &str = "BB_TEST_SERVER";

fn as_user(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, groups: Vec::new(), umask: 0o022 }
}

fn connect(address: &str, uid: u32, auth: Authentication) -> Result<Client, Error> {
    let options = ClientOptions {
        credentials: as_user(uid),
        auth,
        command_timeout: Duration::from_secs(20),
        request_timeout: Duration::from_secs(5),
        ..ClientOptions::default()
    };
    Client::connect(&[address], options, 32 << 20)
}

fn errno(result: Result<impl Sized, Error>) -> i32 {
    match result {
        Err(Error::Errno { errno, .. }) => errno,
        Err(other) => panic!("{other}"),
        Ok(_) => 0,
    }
}

/// Opens a file for reading and closes it.
fn open(client: &Client, path: &[u8]) -> Result<(), Error> {
    client.open(path, libc::O_RDONLY, 0)?.close()
}

/// Creates a file that only root may read, and a directory that [`USER`] owns.
fn populate(cluster: &TestCluster, auth: Authentication) {
    let root = connect(cluster.address(), 0, auth).expect("root connects");
    write(&root, "/secret", &bytes(1, 300_000)).expect("written");
    root.chmod(b"/secret", 0o600).expect("chmod");
    root.mkdir(b"/mine", 0o755).expect("mkdir");
    root.chown(b"/mine", Some(USER), Some(USER)).expect("chown");
    root.mkdir(b"/closed", 0o700).expect("mkdir");
    let handle = root.mkdir_at(Place::Path(b"/closed/open"), 0o777).expect("mkdir").handle;
    write(&root, "/handle", &handle.to_bytes()).expect("written");
    assert_eq!(read(&root, "/secret"), bytes(1, 300_000));
    root.disconnect().expect("disconnects");
}

#[test]
fn real_munge_authenticates_users_and_enforces_permissions() {
    authenticate_users(Kernel::from_environment());
}

#[test]
fn real_munge_authenticates_users_on_linux_4_18() {
    authenticate_users(Kernel::Rhel8);
}

fn authenticate_users(kernel: Kernel) {
    let munged = match Munged::start("munge") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    // Each of the two reactors authenticates its own connections.
    let tables = munged.section("cluster.key");
    let server = ServerSpec { reactors: Some(2), tables, ..server(4, 256) };
    let mut cluster = TestCluster::formatted(ClusterSpec { kernel, ..spec(vec![server]) });
    let key = munged.path("cluster.key");
    let mode = fs::metadata(&key).expect("bbd format created the key").mode();
    assert_eq!(mode & 0o777, 0o600);
    cluster.start(0);
    populate(&cluster, munged.authentication());
    // A client that cannot reach munged gets an error that says so.
    let socket = Some(munged.path("nothing"));
    let without = Authentication { socket, ..Authentication::default() };
    let refused = connect(cluster.address(), 0, without).err().expect("refused").to_string();
    assert!(refused.contains("munged"), "{refused}");
    // The unprivileged part runs from a directory that the user can access.
    let program = munged.path("user");
    fs::copy(std::env::current_exe().expect("this program"), &program).expect("a copy");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("mode");
    let output = Command::new(&program)
        .args(["--exact", "credentials::unprivileged_part", "--ignored", "--nocapture"])
        .env(SOCKET, munged.socket())
        .env(SERVER, cluster.address())
        .env("HOME", "/")
        .current_dir("/")
        .uid(USER)
        .gid(USER)
        .output()
        .expect("starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}\n{errors}");
    println!("{stdout}");
    // On the backing file system, the file belongs to the user.
    let found = fs::metadata(cluster.path("bfs/mine/own")).expect("there");
    assert_eq!((found.uid(), found.gid()), (USER, USER));
    // Root's session did not write these blocks, so it reads them with the permission that comes
    // with the fragment map.
    let root = connect(cluster.address(), 0, munged.authentication()).expect("root connects");
    assert_eq!(read(&root, "/mine/own"), bytes(2, 500_000));
    // The last byte is an inline group, in a file that is too large for the open reply.
    write(&root, "/tail", &bytes(3, (2 << 20) + 1)).expect("written");
    root.disconnect().expect("disconnects");
    let root = connect(cluster.address(), 0, munged.authentication()).expect("root connects");
    assert_eq!(read(&root, "/tail"), bytes(3, (2 << 20) + 1));
    root.disconnect().expect("disconnects");
}

/// The part of the test above that runs as [`USER`].
#[test]
#[ignore = "started by the munge test, as an unprivileged user"]
fn unprivileged_part() {
    let Ok(address) = std::env::var(SERVER) else { return not_run("no server is named") };
    assert_eq!(rustix::process::geteuid().as_raw(), USER);
    let auth = || Authentication { mode: AuthenticationMode::Auto, ..Authentication::default() };
    let user = connect(&address, USER, auth()).expect("connects");
    write(&user, "/mine/own", &bytes(2, 500_000)).expect("written");
    assert_eq!(read(&user, "/mine/own"), bytes(2, 500_000));
    assert_eq!(errno(open(&user, b"/secret")), libc::EACCES);
    // A handle skips the permissions of the ancestors, so another user must be able to look it up.
    let own = user.lookup(Place::Path(b"/mine")).expect("looks up").handle;
    user.lookup(Place::Name(&own, b"own")).expect("the user's handle works");
    let roots = Handle::from_bytes(&read(&user, "/handle")).expect("a handle");
    assert!(user.lookup(Place::Name(&roots, b"own")).unwrap_err().is(Code::Denied));
    user.disconnect().expect("disconnects");
    // A second session of the same user reads blocks that it did not write.
    let again = connect(&address, USER, auth()).expect("connects");
    assert_eq!(read(&again, "/mine/own"), bytes(2, 500_000));
    again.disconnect().expect("disconnects");
    for claimed in [0, USER + 1] {
        let liar = connect(&address, claimed, auth()).expect("connects");
        assert_eq!(errno(open(&liar, b"/secret")), libc::EPERM, "as user {claimed}");
        liar.disconnect().expect("disconnects");
    }
    let (executor, ring) = bb_client::executor().expect("a ring");
    executor.block_on(forge(&executor, &ring, &address));
}

/// Sends forged requests that the client library never sends.
async fn forge(executor: &bb_runtime::Executor, ring: &bb_runtime::uring::Uring, address: &str) {
    let pool = BufPool::new(8 << 20, false).expect("memory");
    let caller = |role, auth| {
        let identity =
            Identity { role, host: "forger".into(), cluster: Vec::new(), incarnation: 0, auth };
        let config = ClientConfig::new(identity, pool.clone());
        bb_transport::Client::new(&executor.rt(), Tcp::network(ring), config)
    };
    let to = Address::from(address);
    let send = async |caller: &bb_transport::Client, kind, (target, fence), body: Vec<u8>| {
        let limit = Duration::from_secs(10);
        let request = Outgoing::new(kind, ServiceClass::Client, limit, body).to(target, fence);
        match caller.call(&to, request).await {
            Ok(_) => Ok(()),
            Err(CallError::Refused(failure, _)) => Err(failure.kind()),
            Err(other) => panic!("{kind:?}: {other}"),
        }
    };
    let authenticated = caller(Role::Client, Choice::default().method());
    let forged =
        |rights| Capability { session: SessionId(5), fid: Fid(7), rights, signature: [9; 16] };
    let observer = bb_client::Observer::over_tcp(executor, ring, &[address.to_owned()], "forger");
    let map = observer.expect("memory").poll(Duration::from_secs(10)).await.expect("a map").map;
    let partition = (3, map.partition(PartitionId(3)).expect("there").config);
    assert_eq!(map.devices.len(), 4);
    for (rights, refusal) in [(Rights::READ, Code::NoSession), (Rights::SERVER, Code::Denied)] {
        let lookup = Lookup {
            capability: (&forged(rights)).into(),
            offset: 0,
            len: 10,
            readahead: 0,
            rest_of_group: None,
            records: None,
        };
        let reply = send(&authenticated, Kind::Lookup, partition, meta::encode(&lookup)).await;
        assert_eq!(reply, Err(refusal), "{rights:?}");
        let pg = PgId { slot: Tick(1), session: SessionId(5), sequence: 1, home: PartitionId(1) };
        let get = GetBlock {
            pg,
            capability: forged(rights),
            index: 0,
            chunk_log2: 12,
            chunk_first: 0,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 0..0,
        };
        for device in &map.devices {
            let to = (device.id, device.incarnation);
            let reply = send(&authenticated, Kind::GetBlock, to, get.encode()).await;
            assert_eq!(reply, Err(refusal), "device {}", device.id);
        }
    }
    for kind in [Kind::Namespace, Kind::SessionRenew] {
        // This session does not exist. Using another user's session requires its id, which the
        // server's authorization tests cover.
        let renew = meta::encode(&SessionRenew { session: 5, ..SessionRenew::default() });
        let stat = OpPath { path: b"/secret".to_vec(), no_follow: true };
        let stat = meta::encode(&Namespace {
            session: 5,
            sequence: 1,
            acknowledged: 0,
            credentials: as_user(0),
            owner: Some(USER),
            op: Some(NamespaceOp::Stat(stat)),
            ..Namespace::default()
        });
        let body = if kind == Kind::Namespace { stat } else { renew };
        assert_eq!(
            send(&authenticated, kind, partition, body).await,
            Err(Code::NoSession),
            "{kind:?}"
        );
    }
    // A user claims the server role, with every credential that a user can create.
    let munged = || Rc::new(LibMunge::inline(None));
    let made_up = bb_transport::auth::ClusterKey::new([1; 32]);
    for auth in [
        NoAuth::shared(),
        Rc::new(Munge::client(munged(), vec![0])),
        Rc::new(Munge::server(munged(), 0, made_up)),
    ] {
        let server = caller(Role::Server, Encryption::Preferred.for_server(auth, None, false));
        let limit = Duration::from_secs(10);
        let request = Outgoing::new(Kind::Ping, ServiceClass::Control, limit, Vec::new());
        let refused = server.call(&to, request).await.err();
        assert!(matches!(refused, Some(CallError::Rejected(_))), "{refused:?}");
    }
    println!("connecting with munge: {:?}", mean_connect_time(executor, ring, address).await);
}

#[test]
fn real_servers_with_different_cluster_keys_do_not_join() {
    let munged = match Munged::start("keys") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let servers = ["cluster.key", "other.key"]
        .map(|key| ServerSpec { tables: munged.section(key), ..server(4, 256) });
    let mut cluster = TestCluster::formatted(spec(servers.to_vec()));
    cluster.start(0);
    // Formatting an unrelated cluster creates the other key.
    drop(TestCluster::formatted(spec(servers[1..].to_vec())));
    let format = || {
        let mut bbd = cluster.servers[1].command();
        bbd.args(["format", "--sparse", "--force"]).output().expect("bbd starts")
    };
    let output = format();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("cluster keys differ"), "{errors}");
    // Without a key file, the error says where to get one.
    fs::remove_file(munged.path("other.key")).expect("removed");
    let output = format();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("needs a copy"), "{errors}");
    fs::copy(munged.path("cluster.key"), munged.path("other.key")).expect("copied");
    let output = format();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn real_server_without_auth_warns_and_trusts_the_claimed_user() {
    if !is_root() {
        return not_run("a server acts for other users only as root");
    }
    let cluster = TestCluster::started(ClusterSpec { auth: Auth::None, ..single(256) });
    let none = Authentication { mode: AuthenticationMode::None, ..Authentication::default() };
    let log = cluster.log(0);
    assert!(log.contains("clients are trusted"), "{log}");
    let checked = cluster.bbd(&["check"]).output().expect("bbd starts");
    assert!(String::from_utf8_lossy(&checked.stdout).contains("clients are trusted"));
    populate(&cluster, none.clone());
    let user = connect(cluster.address(), USER, none).expect("connects");
    assert_eq!(errno(open(&user, b"/secret")), libc::EACCES);
    write(&user, "/mine/own", b"mine").expect("written");
    assert_eq!(read(&user, "/mine/own"), b"mine");
    user.disconnect().expect("disconnects");
    // A client that requires munge refuses this server.
    let munge_only =
        Authentication { mode: AuthenticationMode::Munge, ..Authentication::default() };
    let refused = connect(cluster.address(), 0, munge_only).err().expect("refused").to_string();
    assert!(refused.contains("none"), "{refused}");
}

/// The mean time to connect and complete one request.
async fn mean_connect_time(
    executor: &bb_runtime::Executor,
    ring: &bb_runtime::uring::Uring,
    address: &str,
) -> Duration {
    let pool = BufPool::new(8 << 20, false).expect("memory");
    let (started, rounds) = (now(), 50);
    for _ in 0..rounds {
        let identity = Identity {
            role: Role::Client,
            host: "new".into(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: Choice::default().method(),
        };
        let config = ClientConfig::new(identity, pool.clone());
        let fresh = bb_transport::Client::new(&executor.rt(), Tcp::network(ring), config);
        let limit = Duration::from_secs(10);
        let ping = Outgoing::new(Kind::Ping, ServiceClass::Control, limit, Vec::new());
        fresh.call(&Address::from(address), ping).await.expect("a reply to the ping");
        fresh.close();
    }
    started.elapsed() / rounds
}
