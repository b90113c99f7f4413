//! Tests of invariant 17 (client trust) in the handshake, with a fake munged: a peer with a false
//! identity is rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use futures_util::FutureExt;

use super::*;
use crate::auth::KEY_BYTES;

/// A site's fake munged. It records each credential and its creator.
#[derive(Default)]
struct Site {
    issued: RefCell<Vec<(Decoded, u64)>>,
    decoded: RefCell<BTreeSet<usize>>,
    now: Cell<u64>,
    nonces: Cell<u8>,
}

/// munged's default credential lifetime, in seconds.
const TIME_TO_LIVE: u64 = 300;

/// A process of that site.
struct Process {
    site: Rc<Site>,
    uid: Cell<u32>,
}

impl Munged for Process {
    fn encode(&self, payload: Vec<u8>) -> MungeFuture<Vec<u8>> {
        let mut made = self.site.issued.borrow_mut();
        let uid = self.uid.get();
        made.push((Decoded { payload, uid, gid: 100 + uid }, self.site.now.get()));
        Box::pin(std::future::ready(Ok(vec![u8::try_from(made.len() - 1).unwrap()])))
    }

    fn decode(&self, credential: Vec<u8>) -> MungeFuture<Decoded> {
        let decode = || {
            let refused = |why: &str| MungeError::Rejected(why.to_owned());
            let [number] = credential.as_slice() else { return Err(refused("forged")) };
            let number = usize::from(*number);
            let made = self.site.issued.borrow();
            let (decoded, at) = made.get(number).ok_or_else(|| refused("forged"))?;
            if self.site.now.get() - at > TIME_TO_LIVE {
                return Err(refused("expired"));
            }
            if !self.site.decoded.borrow_mut().insert(number) {
                return Err(refused("replayed"));
            }
            Ok(decoded.clone())
        };
        Box::pin(std::future::ready(decode()))
    }

    fn nonce(&self) -> Result<[u8; NONCE_BYTES], MungeError> {
        self.site.nonces.set(self.site.nonces.get() + 1);
        Ok([self.site.nonces.get(); NONCE_BYTES])
    }
}

const SERVER: u32 = 0;
const USER: u32 = 1000;
const KEY: ClusterKey = ClusterKey::new([7; KEY_BYTES]);

fn client(site: &Rc<Site>, uid: u32) -> Munge {
    Munge::client(Rc::new(Process { site: site.clone(), uid: uid.into() }), vec![SERVER])
}

fn server(site: &Rc<Site>, uid: u32, key: ClusterKey) -> Munge {
    Munge::server(Rc::new(Process { site: site.clone(), uid: uid.into() }), uid, key)
}

/// The two sides of a connection, and how their messages are tampered with.
struct Connection<'a> {
    connecting: Munge,
    accepting: Munge,
    role: Role,
    /// The cluster UUID that each side expects.
    clusters: [&'a [u8]; 2],
    /// Modifies the connecting side's last message.
    tamper: &'a dyn Fn(Vec<u8>) -> Vec<u8>,
    binding: Option<Binding>,
}

type Both = (Box<dyn Exchange>, Box<dyn Exchange>);

impl Connection<'_> {
    fn new(connecting: Munge, accepting: Munge, role: Role) -> Self {
        let clusters: [&[u8]; 2] = [b"cluster"; 2];
        Self { connecting, accepting, role, clusters, tamper: &|bytes| bytes, binding: None }
    }

    /// Runs the exchange as the handshake does.
    fn establish(&self) -> Result<Both, String> {
        let (mut c, mut a) = (self.connecting.initiate(), self.accepting.respond());
        if let Some(binding) = self.binding {
            c.bind(binding);
            a.bind(binding);
        }
        let step = |exchange: &mut Box<dyn Exchange>, bytes: &[u8], cluster| {
            let received = Received { bytes, method: "munge", cluster, role: self.role };
            exchange.step(received).now_or_never().expect("at once").map_err(|e| e.to_string())
        };
        let [cc, ac] = self.clusters;
        assert_eq!(step(&mut c, &[], &[])?, Step::Continue(Vec::new()));
        let Step::Continue(nonce) = step(&mut a, &[], ac)? else { panic!("no nonce") };
        let Step::Continue(proof) = step(&mut c, &nonce, cc)? else { panic!("no credential") };
        let Step::Done(reply) = step(&mut a, &(self.tamper)(proof), ac)? else {
            panic!("not done")
        };
        assert_eq!(step(&mut c, &reply, cc)?, Step::Done(Vec::new()));
        Ok((c, a))
    }

    fn rejection(&self) -> String {
        self.establish().err().expect("refused")
    }
}

#[test]
fn invariant_17_both_sides_learn_authenticated_uid_and_gid() {
    let site = Rc::new(Site::default());
    let server = server(&site, SERVER, KEY);
    let (c, a) = Connection::new(client(&site, USER), server, Role::Client).establish().unwrap();
    assert_eq!(a.proven(), Some(Proven { uid: USER, gid: 100 + USER }));
    assert_eq!(c.proven(), Some(Proven { uid: SERVER, gid: 100 }));
}

#[test]
fn invariant_17_forged_replayed_and_expired_credentials_are_rejected() {
    let site = Rc::new(Site::default());
    let connect = || Connection::new(client(&site, USER), server(&site, SERVER, KEY), Role::Client);
    let forged =
        Connection { tamper: &|bytes| [&bytes[..NONCE_BYTES], b"xyz"].concat(), ..connect() };
    assert_eq!(forged.rejection(), "forged");
    // Replay a credential captured on another connection.
    let seen = RefCell::new(Vec::new());
    let see = |bytes: Vec<u8>| {
        seen.replace(bytes.clone());
        bytes
    };
    Connection { tamper: &see, ..connect() }.establish().unwrap();
    let again = |_| seen.borrow().clone();
    assert_eq!(Connection { tamper: &again, ..connect() }.rejection(), "replayed");
    // Replay it to a machine whose munged has not seen it. The nonce does not match.
    site.decoded.borrow_mut().clear();
    let rejection = Connection { tamper: &again, ..connect() }.rejection();
    assert!(rejection.contains("another connection"), "{rejection}");
    let old = |bytes| {
        site.now.set(site.now.get() + TIME_TO_LIVE + 1);
        bytes
    };
    assert_eq!(Connection { tamper: &old, ..connect() }.rejection(), "expired");
    for len in [0, 1, NONCE_BYTES] {
        let cut = |bytes: Vec<u8>| bytes[..len].to_vec();
        Connection { tamper: &cut, ..connect() }.rejection();
    }
    // Reflect a credential for the accepting side back to the server.
    let mirrored = |bytes: Vec<u8>| {
        let mut mirrored = bytes[..NONCE_BYTES].to_vec();
        let payload = site.issued.borrow().last().unwrap().0.payload.clone();
        let mirror = Process { site: site.clone(), uid: SERVER.into() };
        let mut payload = payload;
        payload[8] = ACCEPTING;
        mirrored.extend(mirror.encode(payload).now_or_never().unwrap().unwrap());
        mirrored
    };
    let rejection = Connection { tamper: &mirrored, ..connect() }.rejection();
    assert!(rejection.contains("another connection, cluster or role"), "{rejection}");
}

#[test]
fn invariant_17_credential_for_another_cluster_is_rejected() {
    let site = Rc::new(Site::default());
    let connection = Connection {
        clusters: [b"another", b"cluster"],
        ..Connection::new(client(&site, USER), server(&site, SERVER, KEY), Role::Client)
    };
    assert!(connection.rejection().contains("another connection, cluster or role"));
}

#[test]
fn invariant_17_server_role_requires_server_uid_and_cluster_key() {
    let site = Rc::new(Site::default());
    let other_key = ClusterKey::new([8; KEY_BYTES]);
    let connect =
        |connecting| Connection::new(connecting, server(&site, SERVER, KEY), Role::Server);
    let (c, a) = connect(server(&site, SERVER, KEY)).establish().unwrap();
    assert_eq!(a.proven().map(|p| p.uid), Some(SERVER));
    assert_eq!(c.proven().map(|p| p.uid), Some(SERVER));
    // An ordinary user with a stolen key, and root without the key, as on any compute node.
    let rejection = connect(server(&site, USER, KEY)).rejection();
    assert!(rejection.contains("user 1000"), "{rejection}");
    for without in [client(&site, SERVER), server(&site, SERVER, other_key)] {
        let rejection = connect(without).rejection();
        assert!(rejection.contains("cluster keys differ"), "{rejection}");
    }
}

#[test]
fn invariant_17_client_rejects_server_with_untrusted_uid() {
    let site = Rc::new(Site::default());
    let impostor = server(&site, 2000, KEY);
    let rejection = Connection::new(client(&site, USER), impostor, Role::Client).rejection();
    assert!(rejection.contains("user 2000"), "{rejection}");
}

/// Returns the user that the server has authenticated.
fn connect_as(process: &Process, uid: u32, connection: &Connection<'_>) -> u32 {
    process.uid.set(uid);
    connection.establish().unwrap().1.proven().unwrap().uid
}

#[test]
fn invariant_17_only_a_client_that_was_root_over_tls_stays_root() {
    const TLS: Option<Binding> = Some([9; 32]);
    for (first_uid, first_binding, expected) in [(0, TLS, 0), (0, None, USER), (2000, TLS, USER)] {
        let site = Rc::new(Site::default());
        let process = Rc::new(Process { site: site.clone(), uid: first_uid.into() });
        let client = Munge::client(process.clone(), vec![SERVER]);
        let mut connection = Connection::new(client, server(&site, SERVER, KEY), Role::Client);
        connection.binding = first_binding;
        assert_eq!(connect_as(&process, first_uid, &connection), first_uid);
        // The ticket is valid at another server, and on a verbs rail.
        connection.accepting = server(&site, SERVER, KEY);
        for binding in [None, TLS, TLS] {
            connection.binding = binding;
            assert_eq!(connect_as(&process, USER, &connection), expected);
        }
        connection.accepting = server(&site, SERVER, ClusterKey::new([8; KEY_BYTES]));
        assert_eq!(connect_as(&process, USER, &connection), USER);
    }
}

#[test]
fn invariant_17_proof_of_a_ticket_is_valid_for_one_connection() {
    let site = Rc::new(Site::default());
    let nonce = RefCell::new(Vec::new());
    let record = |bytes: Vec<u8>| {
        nonce.replace(bytes[..NONCE_BYTES].to_vec());
        bytes
    };
    let mut of_root = Connection::new(client(&site, 0), server(&site, SERVER, KEY), Role::Client);
    of_root.binding = Some([9; 32]);
    of_root.establish().unwrap();
    Connection { binding: None, tamper: &record, ..of_root }.establish().unwrap();

    let received =
        Received { bytes: &[], method: "munge", cluster: b"cluster", role: Role::Client };
    let mut accepting = server(&site, SERVER, KEY).respond();
    let Ok(Step::Continue(challenge)) = accepting.step(received).now_or_never().unwrap() else {
        panic!("no nonce")
    };
    let transcript = Transcript {
        accepting: challenge.try_into().unwrap(),
        connecting: nonce.take().try_into().unwrap(),
        binding: None,
        received,
    };
    let user = Process { site, uid: USER.into() };
    let payload = transcript.payload(CONNECTING, Proof::default());
    let credential = user.encode(payload).now_or_never().unwrap().unwrap();
    let bytes = [transcript.connecting.as_slice(), &credential].concat();
    accepting.step(Received { bytes: &bytes, ..received }).now_or_never().unwrap().unwrap();
    assert_eq!(accepting.proven().unwrap().uid, USER);
}
