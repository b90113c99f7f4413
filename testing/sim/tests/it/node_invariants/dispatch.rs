//! Sends the rows of the table of kinds to a node with several shards and authentication.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::activity::{ActivityRequest, NodeActivity};
use bb_proto::keep::{KeepAction, KeepRequest};
use bb_proto::kind::{Caller, Scope};
use bb_proto::meta::{Credentials, GetMap, PgStatus, decode, encode};
use bb_proto::qos::{self, Class, GetTerms, Payer, RuleChange, RulesReply, RulesRequest, Subject};
use bb_proto::quota::{GroupUsageRequest, QuotaOrder};
use bb_proto::stranded::{StrandedDiscard, StrandedList};
use bb_proto::transfer::QueueRequest;
use bb_proto::tree::{TreeAction, TreeReply, TreeRequest};
use bb_proto::unmap::Unmap;
use bb_proto::{Code, DeviceId, Failure, Header, Kind, PartitionId, ServiceClass};
use bb_runtime::Executor;
use bb_server::files::WHOLE_NODE;
use bb_server::node::Shard;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};
use bb_transport::auth::Proven;
use bb_transport::{CallError, Incoming, Outgoing, Peer, Role, Service};

const USER: u32 = 1000;
const TIMEOUT: Duration = Duration::from_secs(10);
/// No decoder accepts this body, so a request that reaches its handler changes nothing.
const MALFORMED: [u8; 1] = [0xFF];

const SERVERS_ONLY: (Code, &str) = (Code::Denied, "only servers may send this request");
const ADMINS_ONLY: (Code, &str) = (Code::Denied, "user 1000 may not change the cluster");
const OWNER_ONLY: (Code, &str) = (Code::Errno, "you own no file with this id");

/// Runs a test with the node's first shard, which has partition 0.
fn on_node(test: impl AsyncFnOnce(&World, &Rc<Shard>)) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup { devices: 3, data: 2, parity: 1, ..Setup::draw(&rt, Scenario::Calm) };
        let world =
            World::new(&rt, Setup { partitions: 4, shards: 3..=3, authenticates: true, ..setup });
        world.format().await.expect("formatted");
        assert!(world.first().start_until_serving(TIMEOUT).await);
        rt.sleep(TIMEOUT).await;
        test(&world, &world.first().node().expect("it runs").shards[0]).await;
    });
}

/// A header with a valid target and fence.
fn header(shard: &Shard, kind: Kind) -> Header {
    let shared = &shard.context().shared;
    let (target, fence) = match kind.scope() {
        Scope::Device => (1, shared.device_owner(DeviceId(1)).expect("it exists").1),
        Scope::Partition => (0, shared.map().partition(PartitionId(0)).expect("it exists").config),
        Scope::Body | Scope::Node | Scope::AllShards => (0, 0),
    };
    Header { target, fence, ..Header::request(kind, ServiceClass::Client) }
}

/// Sends a request as an authenticated client, and returns its failure.
async fn send(shard: &Rc<Shard>, uid: u32, header: Header, body: Vec<u8>) -> Option<Failure> {
    let proven = Some(Proven { uid, gid: uid });
    let peer = Rc::new(Peer { proven, ..Peer::new(1, Role::Client, "login".into()) });
    match shard.clone().handle(Incoming { header, body, payload: None, peer }).await {
        Ok(reply) if header.kind == Kind::QosRules => {
            decode::<RulesReply>(&reply.body).expect("valid").refusal
        }
        result => result.err(),
    }
}

/// The body of the restricted form of a [`Caller::Varies`] request, and its refusal.
fn restricted_form(header: &mut Header) -> (Vec<u8>, (Code, &'static str)) {
    let credentials = Credentials { uid: USER, gid: USER, ..Credentials::default() };
    match header.kind {
        Kind::SessionClose => {
            header.target = WHOLE_NODE;
            (Vec::new(), SERVERS_ONLY)
        }
        Kind::PgStatus => (encode(&PgStatus { resolve: true, ..Default::default() }), SERVERS_ONLY),
        Kind::GroupUsage => (
            encode(&GroupUsageRequest { orders: vec![QuotaOrder::default()], query: None }),
            SERVERS_ONLY,
        ),
        Kind::Unmap => (encode(&Unmap { start: true, all: false }), ADMINS_ONLY),
        Kind::QosRules => {
            let change = Some(RuleChange::removal(Subject::user(USER + 1)));
            (encode(&RulesRequest { change, ..Default::default() }), ADMINS_ONLY)
        }
        Kind::TransferQueue => {
            let request = QueueRequest { uid: USER + 1, action: None };
            (encode(&request), (Code::Errno, "may not use the transfer queue"))
        }
        Kind::Flush => (Vec::new(), ADMINS_ONLY),
        Kind::StrandedList => {
            let only = Some(Default::default());
            (encode(&StrandedList { credentials, only, ..Default::default() }), OWNER_ONLY)
        }
        Kind::StrandedDiscard => {
            (encode(&StrandedDiscard { credentials, ..Default::default() }), OWNER_ONLY)
        }
        kind => panic!("add the restricted form of {kind:?}"),
    }
}

#[test]
fn invariant_17_every_restricted_kind_refuses_an_ordinary_user() {
    on_node(async |_, shard| {
        for &kind in Kind::ALL {
            let mut header = header(shard, kind);
            let (body, (code, text)) = match kind.caller() {
                Caller::Any => continue,
                Caller::Varies => restricted_form(&mut header),
                Caller::Admin => (Vec::new(), ADMINS_ONLY),
                Caller::Server => (Vec::new(), SERVERS_ONLY),
            };
            let failure = send(shard, USER, header, body).await;
            let failure = failure.unwrap_or_else(|| panic!("{kind:?} was served"));
            assert!(failure.kind() == code && failure.detail.contains(text), "{kind:?}: {failure}");
        }
    });
}

#[test]
fn invariant_17_root_may_send_all_kinds_except_those_of_servers() {
    on_node(async |_, shard| {
        for &kind in Kind::ALL {
            let failure = send(shard, 0, header(shard, kind), MALFORMED.into()).await;
            let is_denied = failure.is_some_and(|failure| failure.kind() == Code::Denied);
            assert_eq!(is_denied, kind.caller() == Caller::Server, "{kind:?}");
        }
    });
}

#[test]
fn every_kind_passes_the_router_and_reaches_its_handler() {
    on_node(async |world, shard| {
        for &kind in Kind::ALL {
            let Header { target, fence, class, .. } = header(shard, kind);
            let request = Outgoing::new(kind, class, TIMEOUT, MALFORMED.into()).to(target, fence);
            match shard.context().caller.call(&world.first().address, request).await {
                // The handler reads no body.
                Ok(_) => {}
                Err(CallError::Refused(failure, load)) => {
                    assert_eq!(failure.kind(), Code::Invalid, "{kind:?}: {failure}");
                    let reports_space = load.free_mib > 0;
                    assert_eq!(reports_space, kind.scope() == Scope::Device, "{kind:?}");
                }
                Err(error) => panic!("{kind:?}: {error}"),
            }
        }
    });
}

#[test]
fn activity_shows_a_user_only_their_own_accounts() {
    on_node(async |world, shard| {
        let process = world.connect(Default::default()).await.expect("connected");
        for uid in [USER, USER + 1] {
            let client = process.client.clone().charged_to(process.client.meter(uid, None));
            client.stat(b"/").await.expect("it exists");
        }
        process.client.report_usage().await;
        for (uid, expected) in [(USER, vec![USER]), (0, vec![USER, USER + 1])] {
            let body = encode(&ActivityRequest { accounts: 10, by_host: true, history: false });
            let reply = reply_to(shard, uid, Kind::Activity, body).await;
            let reply: NodeActivity = decode(&reply).expect("valid");
            assert_eq!(Vec::from_iter(reply.accounts.iter().map(|row| row.account.uid)), expected);
        }
    });
}

/// The body of the reply to an authenticated client.
async fn reply_to(shard: &Rc<Shard>, uid: u32, kind: Kind, body: Vec<u8>) -> Vec<u8> {
    let proven = Some(Proven { uid, gid: uid });
    let peer = Rc::new(Peer { proven, ..Peer::new(1, Role::Client, "login".into()) });
    let request = Incoming { header: header(shard, kind), body, payload: None, peer };
    shard.clone().handle(request).await.expect("served").body
}

/// The commands print only parts of these replies.
#[test]
fn replies_to_a_user_contain_no_private_path() {
    on_node(async |world, shard| {
        let process = world.connect(Default::default()).await.expect("connected");
        let path = b"/private/secret";
        process.client.mkdir(b"/private", 0o700).await.expect("created");
        process.client.mkdir(path, 0o755).await.expect("created");
        let tree = process.client.cache_tree(path).await.expect("started").id;
        let subject = Subject::new(qos::Scope::Path, path);
        let change = Some(RuleChange::limit(subject, Class::Operations, 9));
        let rule = RulesRequest { change, ..RulesRequest::default() };
        reply_to(shard, 0, Kind::QosRules, encode(&rule)).await;
        process.client.keep(path, 600).await.expect("kept");
        let credentials = Credentials { uid: USER, gid: USER, ..Credentials::default() };
        let list_keeps = KeepRequest { credentials, action: Some(KeepAction::List(())) };

        let about_trees = |action| {
            let credentials = Credentials { uid: USER, gid: USER, ..Credentials::default() };
            encode(&TreeRequest { credentials, action: Some(action), ..TreeRequest::default() })
        };
        let epoch = shard.context().shared.map().epoch;
        let payer = Payer { uid: USER, path: 1, ..Payer::default() };
        let names_it = |reply: Vec<u8>| reply.windows(path.len()).any(|part| part == path);
        for (kind, body) in [
            (Kind::Events, Vec::new()),
            (Kind::Tree, about_trees(TreeAction::List(()))),
            (Kind::Tree, about_trees(TreeAction::Get(tree))),
            (Kind::Keep, encode(&list_keeps)),
            (Kind::QosRules, Vec::new()),
            (Kind::QosTerms, encode(&GetTerms { payer, stamp: 0 })),
        ] {
            assert!(names_it(reply_to(shard, 0, kind, body.clone()).await), "{kind:?} for root");
            assert!(!names_it(reply_to(shard, USER, kind, body).await), "{kind:?}");
        }
        let annex = encode(&GetMap { epoch, deltas: true, annex_epoch: Some(0) });
        assert!(!names_it(reply_to(shard, USER, Kind::GetMap, annex).await));
        // A right guess gets the same answer as a wrong one.
        for guess in [&path[..], b"/private/other"] {
            let find = about_trees(TreeAction::Find(guess.into()));
            let reply = reply_to(shard, USER, Kind::Tree, find).await;
            assert_eq!(decode::<TreeReply>(&reply).expect("valid").errno, libc::EACCES);
        }
    });
}
