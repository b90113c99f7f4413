//! Tests of invariant 17 (client trust): forged, stolen and falsely claimed rights are rejected.

use std::cell::Cell;
use std::rc::Rc;

use bb_cluster::ClusterMap;
use bb_proto::{Incarnation, NodeId, PartitionId, SessionId, Tick};
use bb_runtime::Executor;
use bb_transport::Address;
use bb_transport::auth::{ClusterKey, KEY_BYTES, Proven};

use super::*;
use crate::auth::signer::{GroupDatabase, GroupIdFuture, GroupsFuture, SecurityConfig, UserGroups};

const USER: u32 = 1000;
const OTHER: u32 = 1001;
const FID: Fid = Fid(7);

/// A group database in which every user is in group 50 and in the group with its own id.
struct FakeGroups {
    works: Rc<Cell<bool>>,
}

impl GroupDatabase for FakeGroups {
    fn groups_of(&self, uid: u32) -> GroupsFuture {
        let result = if self.works.get() {
            Ok(Rc::new(UserGroups { groups: vec![uid, 50] }))
        } else {
            Err("it hangs".to_owned())
        };
        Box::pin(std::future::ready(result))
    }

    fn id_of(&self, name: &str) -> GroupIdFuture {
        Box::pin(std::future::ready(Ok((name == "staff").then_some(50))))
    }
}

struct World {
    executor: Executor,
    shared: Shared,
    database_works: Rc<Cell<bool>>,
}

impl World {
    fn new(key: Option<u8>) -> Self {
        Self::with_admin_group(key, None)
    }

    fn with_admin_group(key: Option<u8>, admin_group: Option<Group>) -> Self {
        let executor = Executor::simulated(1);
        let map = ClusterMap { cluster: vec![3; 16], ..ClusterMap::default() };
        let (node, address) = (NodeId(1), Address::from("node1"));
        let shared = Shared::new(&executor.rt(), node, address, Incarnation(1), map, Tick(1));
        let database_works = Rc::new(Cell::new(true));
        if let Some(byte) = key {
            let groups = Rc::new(FakeGroups { works: database_works.clone() });
            let key = ClusterKey::new([byte; KEY_BYTES]);
            shared.enable_auth(SecurityConfig { key, groups, admin_group });
        }
        Self { executor, shared, database_works }
    }

    fn act(&self, claimed: &Credentials, peer: &Peer) -> Result<Credentials, Failure> {
        self.executor.block_on(effective_credentials(&self.shared, claimed.clone(), peer))
    }
}

fn peer(role: Role, uid: Option<u32>) -> Peer {
    let proven = uid.map(|uid| Proven { uid, gid: 60 });
    Peer { proven, ..Peer::new(1, role, "host".into()) }
}

fn user(uid: u32) -> Peer {
    peer(Role::Client, Some(uid))
}

fn capability() -> Capability {
    Capability { session: SessionId(5), fid: FID, rights: Rights::READ, signature: [0; 16] }
}

fn pg(session: u64) -> PgId {
    PgId { slot: Tick(9), session: SessionId(session), sequence: 3, home: PartitionId(1) }
}

fn is_denied(result: Result<(), Failure>) -> bool {
    result.is_err_and(|failure| failure.kind() == Code::Denied || failure.is_revoked())
}

#[test]
fn invariant_17_forged_or_stolen_capability_is_rejected() {
    let shared = World::new(Some(1)).shared;
    let issued = signed(&shared, capability(), Some(USER));
    let check = |capability: &Capability, peer: &Peer| {
        check_capability(&shared, capability, Rights::READ, peer)
    };
    check(&issued, &user(USER)).unwrap();
    assert!(is_denied(check(&capability(), &user(USER))), "no signature");
    for changed in [
        Capability { session: SessionId(6), ..issued },
        Capability { fid: Fid(8), ..issued },
        Capability { rights: Rights(3), ..issued },
        Capability { rights: Rights::SERVER, ..issued },
        Capability { signature: [1; 16], ..issued },
        signed(&World::new(Some(2)).shared, capability(), Some(USER)),
        signed(&World::new(None).shared, capability(), Some(USER)),
        signed(&shared, capability(), None),
    ] {
        assert!(is_denied(check(&changed, &user(USER))), "{changed:?}");
    }
    assert!(is_denied(check(&issued, &user(OTHER))), "stolen");
    assert!(is_denied(check(&issued, &user(0))), "root has its own sessions");
    assert!(is_denied(check(&issued, &peer(Role::Client, None))), "not authenticated");
    check(&Capability::server(FID), &peer(Role::Server, Some(0))).unwrap();
    assert!(is_denied(check_capability(&shared, &issued, Rights::WRITE, &user(USER))));
}

#[test]
fn invariant_17_block_read_needs_a_permission_or_the_writing_session() {
    let shared = World::new(Some(1)).shared;
    let issued = signed(&shared, capability(), Some(USER));
    let check =
        |capability: &Capability, pg, uid| check_block_read(&shared, capability, pg, &user(uid));
    check(&issued, pg(5), USER).unwrap();
    // A file capability does not cover groups written by other sessions.
    assert!(is_denied(check(&issued, pg(6), USER)));
    let permit = |pg, fid, uid| {
        let signature = group_permission(&shared, pg, fid, Some(uid)).expect("one is needed");
        Capability { signature, ..capability() }
    };
    check(&permit(pg(6), FID, USER), pg(6), USER).unwrap();
    check_inline_read(&shared, &permit(pg(6), FID, USER), pg(6), &user(USER)).unwrap();
    for (other, wanted, uid) in [
        (permit(pg(6), FID, USER), pg(7), USER),
        (permit(pg(6), FID, OTHER), pg(6), USER),
        (permit(pg(6), FID, USER), pg(6), OTHER),
        (permit(pg(6), Fid(8), USER), pg(6), USER),
    ] {
        assert!(is_denied(check(&other, wanted, uid)));
        assert!(is_denied(check_inline_read(&shared, &other, wanted, &user(uid))));
    }
    // A group permission is not valid as a capability.
    let reading = check_capability(&shared, &permit(pg(5), FID, USER), Rights::READ, &user(USER));
    assert!(is_denied(reading));
}

#[test]
fn invariant_17_session_belongs_to_its_user() {
    let shared = World::new(Some(1)).shared;
    check_session(&shared, Some(USER), &user(USER)).unwrap();
    for uid in [OTHER, 0] {
        assert!(is_denied(check_session(&shared, Some(USER), &user(uid))));
    }
    let before = check_session(&shared, None, &user(USER)).unwrap_err();
    assert!(before.is_revoked(), "the client opens another");
    assert_eq!(owner(&shared, &user(USER)), Ok(Some(USER)));
    assert!(owner(&shared, &peer(Role::Client, None)).is_err());
    check_operation(&shared, Some(USER), &user(USER)).unwrap();
    check_operation(&shared, Some(USER), &user(0)).unwrap();
    assert!(is_denied(check_operation(&shared, Some(USER), &user(OTHER))));
    assert!(is_denied(check_operation(&shared, None, &user(OTHER))));
}

#[test]
fn invariant_17_false_user_or_group_claim_is_rejected() {
    let world = World::new(Some(1));
    let claim = |uid, gid| Credentials { uid, gid, groups: vec![0, 7], umask: 0o27 };
    for gid in [USER, 50, 60] {
        let effective = world.act(&claim(USER, gid), &user(USER)).unwrap();
        assert_eq!(effective, Credentials { groups: vec![50, 60, USER], ..claim(USER, gid) });
    }
    // Omitting groups must not bypass a file mode that denies one of them.
    let fewer = Credentials { groups: vec![], ..claim(USER, 60) };
    assert_eq!(world.act(&fewer, &user(USER)).unwrap().groups, [50, 60, USER]);
    for (uid, gid) in [(0, 0), (OTHER, OTHER), (USER, 0), (USER, 7)] {
        let refused = world.act(&claim(uid, gid), &user(USER)).unwrap_err();
        assert_eq!(refused.errno, libc::EPERM, "{refused}");
    }
    assert_eq!(world.act(&claim(OTHER, 7), &user(0)), Ok(claim(OTHER, 7)), "root acts for others");
    world.database_works.set(false);
    let busy = world.act(&claim(USER, USER), &user(USER)).unwrap_err();
    assert_eq!(busy.kind(), Code::Busy);
}

#[test]
fn without_auth_clients_are_trusted_but_not_as_servers() {
    let world = World::new(None);
    let trusted = peer(Role::Client, None);
    let claim = Credentials { uid: 0, gid: 0, groups: vec![4], umask: 0 };
    assert_eq!(world.act(&claim, &trusted), Ok(claim.clone()));
    check_session(&world.shared, None, &trusted).unwrap();
    check_capability(&world.shared, &capability(), Rights::READ, &trusted).unwrap();
    assert_eq!(signed(&world.shared, capability(), None), capability());
    assert_eq!(group_permission(&world.shared, pg(1), FID, None), None);
    assert!(is_denied(check_authentic(&world.shared, &Capability::server(FID), &trusted)));
}

#[test]
fn only_root_and_the_administrators_group_may_change_the_cluster() {
    let check = |world: &World, peer: &Peer| {
        world.executor.block_on(check_admin(&world.shared, peer, "test")).map_err(|f| f.kind())
    };
    let name = |name: &str| Some(Group::Name(name.to_owned()));
    for (group, expected) in [
        (None, Err(Code::Denied)),
        (Some(Group::Id(51)), Err(Code::Denied)),
        (name("unknown"), Err(Code::Denied)),
        (name("staff"), Ok(())),
        (Some(Group::Id(50)), Ok(())),
        // The group of the caller's process, which munge vouches for.
        (Some(Group::Id(60)), Ok(())),
    ] {
        let world = World::with_admin_group(Some(1), group.clone());
        assert_eq!(check(&world, &user(USER)), expected, "{group:?}");
        assert_eq!(check(&world, &peer(Role::Client, None)), Err(Code::Denied));
        world.database_works.set(false);
        assert_eq!(check(&world, &user(0)), Ok(()));
    }
    let world = World::with_admin_group(Some(1), Some(Group::Id(50)));
    world.database_works.set(false);
    assert_eq!(check(&world, &user(USER)), Err(Code::Busy));
    assert_eq!(check(&World::new(None), &peer(Role::Client, None)), Ok(()));
}

#[test]
fn only_root_starts_an_operation_for_another_user() {
    let shared = World::new(Some(1)).shared;
    let owner = |claimed, uid| operation_owner(&shared, claimed, &user(uid)).unwrap();
    assert_eq!(owner(Some(USER), 0), Some(USER));
    assert_eq!(owner(None, 0), Some(0));
    assert_eq!(owner(Some(OTHER), USER), Some(USER));
}
