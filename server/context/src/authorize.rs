//! Authorization. This is the only module that decides whether to trust a peer: see invariant 17
//! (client trust).
//!
//! With authentication "none", a client's claimed identity is trusted. The rights in its
//! capabilities are enforced, but their signatures are not verified. With munge
//! ([`crate::auth`]), each request is authorized as the user that its connection authenticated
//! as.

use bb_mutants::Mutant;
use bb_proto::meta::{Credentials, IDENTITY_DETAIL, OVERFLOW_ID};
use bb_proto::write_back::SCRATCH_DETAIL;
use bb_proto::{Capability, Code, Failure, Fid, Permission, PgId, Rights, ServiceClass};
use bb_transport::{Incoming, Peer, Role};

use crate::Shared;
use crate::auth::signer::Group;

/// A user id that no user has: the kernel reserves it to mean "unchanged".
const NO_UID: u32 = u32::MAX;

fn denied(why: impl Into<String>) -> Failure {
    Failure::new(Code::Denied, why)
}

/// Checks that the peer is a server.
///
/// # Errors
/// [`Code::Denied`].
pub fn check_server(peer: &Peer) -> Result<(), Failure> {
    match peer.role {
        Role::Server => Ok(()),
        Role::Client => Err(denied("only servers may send this request")),
    }
}

/// The service class under which a request takes log and device space. A client cannot raise its
/// priority, because it could then exhaust the reserves that freeing and rebuilding need.
pub fn class_of(request: &Incoming) -> ServiceClass {
    match request.peer.role {
        Role::Client => request.header.class.max(ServiceClass::Client),
        Role::Server => request.header.class,
    }
}

/// Returns the authenticated user of a client connection. Returns `None` for a server, or if
/// authentication is off.
fn authenticated_uid(shared: &Shared, peer: &Peer) -> Result<Option<u32>, Failure> {
    match (shared.security(), peer.role, peer.proven) {
        (None, ..) | (_, Role::Server, _) => Ok(None),
        (Some(_), Role::Client, Some(authenticated_uid)) => Ok(Some(authenticated_uid.uid)),
        (Some(_), Role::Client, None) => Err(denied("the connection is not authenticated")),
    }
}

/// Checks that the peer may change the cluster: with munge, it must be root or in the
/// administrators' group. Logs `action` with the caller, whatever the outcome.
///
/// # Errors
/// [`Code::Denied`], or [`Code::Busy`] if the group lookup fails.
pub async fn check_admin(shared: &Shared, peer: &Peer, action: &str) -> Result<(), Failure> {
    let verdict = admin_verdict(shared, peer).await;
    log_command(peer, action, &verdict);
    verdict
}

/// [`check_admin`] for a command that every shard of the node receives. Only the first logs it.
///
/// # Errors
/// As for [`check_admin`].
pub async fn check_node_command(shared: &Shared, peer: &Peer, action: &str) -> Result<(), Failure> {
    if shared.shard.is_first() {
        check_admin(shared, peer, action).await
    } else {
        admin_verdict(shared, peer).await
    }
}

async fn admin_verdict(shared: &Shared, peer: &Peer) -> Result<(), Failure> {
    let (Some(uid @ 1..), Some(security)) = (authenticated_uid(shared, peer)?, shared.security())
    else {
        return Ok(());
    };
    if is_in_admin_group(shared, peer).await? {
        return Ok(());
    }
    Err(denied(match security.admin_group() {
        Some(group) => {
            format!("user {uid} may not change the cluster; that needs root or group {group}")
        }
        None => format!(
            "user {uid} may not change the cluster; that needs root, because the server's \
             bb.conf has no admin_group"
        ),
    }))
}

/// Whether munge has authenticated the peer as a member of the administrators' group.
///
/// # Errors
/// [`Code::Busy`] if a lookup fails.
pub async fn is_in_admin_group(shared: &Shared, peer: &Peer) -> Result<bool, Failure> {
    let (Some(security), Some(proven)) = (shared.security(), peer.proven) else { return Ok(false) };
    let busy = |why| Failure::new(Code::Busy, why);
    let gid = match security.admin_group() {
        None => return Ok(false),
        Some(Group::Id(gid)) => *gid,
        Some(Group::Name(name)) => {
            let Some(gid) = security.groups().id_of(name).await.map_err(busy)? else {
                tracing::warn!(group = name.as_str(), "admin_group in [auth] does not exist");
                return Ok(false);
            };
            gid
        }
    };
    Ok(proven.gid == gid
        || security.groups().groups_of(proven.uid).await.map_err(busy)?.groups.contains(&gid))
}

/// Logs an administrator's command with its caller. A refusal is not a warning, because the rate
/// limit for warnings would drop some.
pub fn log_command(peer: &Peer, action: &str, verdict: &Result<(), Failure>) {
    let uid = peer.proven.map_or_else(|| "unauthenticated".to_owned(), |user| user.uid.to_string());
    let host = &*peer.host;
    match verdict {
        Ok(()) => tracing::info!(action, %uid, host, "administrator's command"),
        Err(failure) => {
            let reason = failure.detail.as_str();
            tracing::info!(action, %uid, host, reason, "refused an administrator's command");
        }
    }
}

/// Returns the owner of a new session.
///
/// # Errors
/// [`Code::Denied`] if authentication is on and the connection is not authenticated.
pub fn owner(shared: &Shared, peer: &Peer) -> Result<Option<u32>, Failure> {
    authenticated_uid(shared, peer)
}

/// Returns the owner of a new operation that the peer starts for the user `claimed`.
///
/// # Errors
/// As for [`owner`].
pub fn operation_owner(
    shared: &Shared,
    claimed: Option<u32>,
    peer: &Peer,
) -> Result<Option<u32>, Failure> {
    Ok(owner(shared, peer)?.map(|uid| charged_user(Some(uid), claimed.unwrap_or(uid))))
}

/// Returns the user to charge for the usage that a session of `owner` reports for `claimed`. Only
/// root may name another user, because a mount acts for others.
pub const fn charged_user(owner: Option<u32>, claimed: u32) -> u32 {
    match owner {
        None | Some(0) => claimed,
        Some(owner) => owner,
    }
}

/// Returns the only user whose usage the peer may see, or `None` if it may see everyone's.
///
/// # Errors
/// [`Code::Denied`], or [`Code::Busy`] if the group lookup fails.
pub async fn visible_user(shared: &Shared, peer: &Peer) -> Result<Option<u32>, Failure> {
    match authenticated_uid(shared, peer)? {
        Some(uid @ 1..) if !is_in_admin_group(shared, peer).await? => Ok(Some(uid)),
        _ => Ok(None),
    }
}

/// Checks that the peer may act on the transfer queue of `uid`. Root and the administrators may use
/// another user's queue only for an action that `is_open_to_admins`.
///
/// # Errors
/// EPERM, [`Code::Denied`] without authentication, or [`Code::Busy`] if the group lookup fails.
pub async fn check_queue(
    shared: &Shared,
    uid: u32,
    is_open_to_admins: bool,
    peer: &Peer,
) -> Result<(), Failure> {
    let Some(own) = authenticated_uid(shared, peer)?.filter(|own| *own != uid) else {
        return Ok(());
    };
    let why = match visible_user(shared, peer).await? {
        None if is_open_to_admins => return Ok(()),
        None => {
            "an administrator may only list, reorder, limit and cancel another user's transfers"
                .to_owned()
        }
        Some(_) => format!("user {own} may not use the transfer queue of user {uid}"),
    };
    Err(Failure::errno(libc::EPERM, why))
}

/// Checks that the peer owns the session. Root is not exempt.
///
/// # Errors
/// [`Code::Denied`], or [`Failure::revoked`] for a session opened before authentication was enabled.
pub fn check_session(shared: &Shared, owner: Option<u32>, peer: &Peer) -> Result<(), Failure> {
    let Some(uid) = authenticated_uid(shared, peer)? else { return Ok(()) };
    match owner {
        Some(owner) if owner == uid => Ok(()),
        Some(_) => Err(denied("the session belongs to another user")),
        None => Err(Failure::revoked("the session was opened without authentication")),
    }
}

/// Checks that the peer may query or cancel an operation. Only its owner and root may.
///
/// # Errors
/// [`Code::Denied`].
pub fn check_operation(shared: &Shared, owner: Option<u32>, peer: &Peer) -> Result<(), Failure> {
    match authenticated_uid(shared, peer)? {
        None | Some(0) => Ok(()),
        uid if uid == owner => Ok(()),
        Some(_) => Err(denied("the operation belongs to another user")),
    }
}

/// Returns the credentials with which a request acts on the backing file system.
///
/// Root's claims are trusted, because a mount acts for other users. Any other user acts as itself,
/// with a primary group that it belongs to and all supplementary groups known to this server.
/// Claiming fewer groups could bypass a file mode that denies access to one of them.
///
/// # Errors
/// EPERM if the claimed user or group is not the peer's. [`Code::Busy`] if the group lookup fails.
pub async fn effective_credentials(
    shared: &Shared,
    claimed: Credentials,
    peer: &Peer,
) -> Result<Credentials, Failure> {
    let uid = match authenticated_uid(shared, peer)? {
        None | Some(0) => return Ok(claimed),
        Some(uid) => uid,
    };
    if claimed.uid != uid {
        let why = format!("{IDENTITY_DETAIL}user {uid} may not act as user {}", claimed.uid);
        return Err(Failure::errno(libc::EPERM, why));
    }
    let Some(security) = shared.security() else { return Ok(claimed) };
    let known = security.groups().groups_of(uid).await;
    let known = known.map_err(|why| Failure::new(Code::Busy, why))?;
    let mut groups = known.groups.clone();
    groups.extend(peer.proven.map(|authenticated_uid| authenticated_uid.gid));
    groups.sort_unstable();
    groups.dedup();
    if !groups.contains(&claimed.gid) {
        return Err(Failure::errno(libc::EPERM, not_a_member(uid, &[claimed.gid])));
    }
    Ok(Credentials { groups, ..claimed })
}

fn not_a_member(uid: u32, groups: &[u32]) -> String {
    let groups: Vec<String> = groups.iter().map(u32::to_string).collect();
    format!(
        "{IDENTITY_DETAIL}groups come from the server's user database, which does not list user \
         {uid} in group {}",
        groups.join(" or ")
    )
}

/// The groups that a caller has claimed, and that [`effective_credentials`] has not granted.
pub struct IgnoredGroups {
    uid: u32,
    groups: Vec<u32>,
}

impl IgnoredGroups {
    /// The most groups that a message names.
    const SHOWN_MAX: usize = 16;

    /// Compares the claimed groups with the effective ones.
    pub fn new(mut groups: Vec<u32>, effective: &Credentials) -> Self {
        // The effective groups are either the claimed ones, or sorted.
        if groups == effective.groups {
            groups.clear();
        }
        groups.retain(|gid| *gid != OVERFLOW_ID && effective.groups.binary_search(gid).is_err());
        groups.truncate(Self::SHOWN_MAX);
        Self { uid: effective.uid, groups }
    }

    /// Names the groups in a refusal by the backing file system, which they might have prevented.
    pub fn explain(&self, failure: Failure) -> Failure {
        match (failure.kind(), failure.errno) {
            (Code::Errno, errno @ (libc::EACCES | libc::EPERM)) if !self.groups.is_empty() => {
                Failure::errno(errno, not_a_member(self.uid, &self.groups))
            }
            _ => failure,
        }
    }
}

/// Checks that a capability is authentic. Only servers may claim server rights. With authentication
/// on, a client's capability must carry the signature issued to that user at open.
///
/// # Errors
/// [`Code::Denied`], or [`Failure::revoked`] for a wrong signature. The key or the method may have
/// changed, and the client then opens its files again.
pub fn check_authentic(
    shared: &Shared,
    capability: &Capability,
    peer: &Peer,
) -> Result<(), Failure> {
    if capability.rights.allows(Rights::SERVER) {
        return check_server(peer);
    }
    match (authenticated_uid(shared, peer)?, shared.security()) {
        (Some(uid), Some(security)) if !security.signer().verify(capability, uid) => {
            Err(Failure::revoked("the capability was not issued to this user under this key"))
        }
        _ => Ok(()),
    }
}

/// Checks that a capability is authentic and grants `wanted`.
///
/// # Errors
/// As for [`check_authentic`].
pub fn check_capability(
    shared: &Shared,
    capability: &Capability,
    wanted: Rights,
    peer: &Peer,
) -> Result<(), Failure> {
    check_authentic(shared, capability, peer)?;
    if capability.rights.allows(wanted) || Mutant::IgnoreCapability.is_active() {
        Ok(())
    } else {
        Err(denied("the capability does not permit this"))
    }
}

/// Checks that the peer may read the blocks of a group. The session that wrote them needs only a
/// capability for the file. Any other reader needs the group permission from a lookup reply, passed
/// in the capability's signature field.
///
/// # Errors
/// As for [`check_authentic`].
pub fn check_block_read(
    shared: &Shared,
    capability: &Capability,
    pg: PgId,
    peer: &Peer,
) -> Result<(), Failure> {
    if has_group_permission(shared, capability, pg, peer)? {
        return Ok(());
    }
    check_authentic(shared, capability, peer)?;
    match authenticated_uid(shared, peer)? {
        Some(_) if capability.session != pg.session => {
            Err(denied("no permission to read this parity group"))
        }
        _ => Ok(()),
    }
}

/// Checks that the peer may read the data of an inline group. It needs the group permission, as for
/// blocks, or a capability to read the file.
///
/// # Errors
/// As for [`check_authentic`].
pub fn check_inline_read(
    shared: &Shared,
    capability: &Capability,
    pg: PgId,
    peer: &Peer,
) -> Result<(), Failure> {
    if has_group_permission(shared, capability, pg, peer)? {
        return Ok(());
    }
    check_capability(shared, capability, Rights::READ, peer)
}

/// Whether the capability's signature field holds the peer's permission for the group.
fn has_group_permission(
    shared: &Shared,
    capability: &Capability,
    pg: PgId,
    peer: &Peer,
) -> Result<bool, Failure> {
    let (Some(uid), Some(security)) = (authenticated_uid(shared, peer)?, shared.security()) else {
        return Ok(false);
    };
    Ok(security.signer().verify_group(pg, capability.fid, uid, &capability.signature)
        && !capability.rights.allows(Rights::SERVER))
}

/// Signs a capability for a session of `owner`.
pub fn signed(shared: &Shared, capability: Capability, owner: Option<u32>) -> Capability {
    let Some(security) = shared.security() else { return capability };
    let signature = security.signer().sign(&capability, owner.unwrap_or(NO_UID));
    Capability { signature, ..capability }
}

/// Signs the handle of a file for the sessions of `owner`. Empty if authentication is off.
pub fn handle_signature(shared: &Shared, fid: Fid, owner: Option<u32>) -> Vec<u8> {
    let Some(security) = shared.security() else { return Vec::new() };
    security.signer().sign_handle(fid, owner.unwrap_or(NO_UID)).to_vec()
}

/// Whether the handle of a file was issued to `owner`. Always true if authentication is off.
pub fn is_handle_authentic(
    shared: &Shared,
    fid: Fid,
    owner: Option<u32>,
    signature: &[u8],
) -> bool {
    shared.security().is_none_or(|security| {
        <&[u8; 16]>::try_from(signature).is_ok_and(|signature| {
            security.signer().verify_handle(fid, owner.unwrap_or(NO_UID), signature)
        })
    })
}

/// Returns the permission for the authenticated `user` to read a group of a file, or `None` if none
/// is needed.
pub fn group_permission(shared: &Shared, pg: PgId, fid: Fid, user: Option<u32>) -> Permission {
    Some(shared.security()?.signer().sign_group(pg, fid, user?))
}

/// Checks that a requested sync, publication or flush can save data.
///
/// # Errors
/// `EOPNOTSUPP` in a scratch instance, whose backing file system ends with it.
pub fn check_sync(shared: &Shared) -> Result<(), Failure> {
    if shared.annex().is_scratch_instance() {
        return Err(Failure::errno(libc::EOPNOTSUPP, SCRATCH_DETAIL));
    }
    Ok(())
}

#[cfg(test)]
#[path = "authorize_tests.rs"]
mod tests;
