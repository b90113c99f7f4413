//! Serves queries from this shard's cache. The shard has a copy of each tree's recall log, and
//! updates it when a query names a later version.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use bb_cluster::Tree;
use bb_context::Context;
use bb_context::authorize;
use bb_files::opens::FileLocks;
use bb_files::{FileContext, fid_of};
use bb_mutants::Mutant;
use bb_proto::lease::{
    Answer, EVERYTHING, Follow, FollowReply, NamedAnswer, Query, Question, RecallLog, Version,
    Wanted, exclusive_key, owner_of,
};
use bb_proto::lease::{file_key, listing_key};
use bb_proto::meta::{
    Credentials, Namespace as Request, NamespaceOp, OpAt, OpPath, SignedHandle, encode,
};
use bb_proto::{Capability, Code, Failure, Fid, Kind, LookupReply, SessionId};
use bb_runtime::BufPool;
use bb_transport::{Peer, Response};
use prost::Message;

use super::answer_cache::{AnswerCache, Filled, Key};
use super::fill::{Filler, declined, may_be_read};
use crate::Namespace;
use crate::write_back::routing::Place;

/// Long links and many fragments shorten a page.
const PAGE_BYTES_MAX: usize = 64 << 10;
/// The cache keeps the data of a file up to this size even if it has its places.
const KEPT_BYTES_MAX: usize = 16 << 10;

/// What this shard has last heard from a tree's owner.
#[derive(Default)]
struct Follower {
    log: RefCell<RecallLog>,
    held: RefCell<Rc<BTreeSet<u64>>>,
    may_lend: Cell<bool>,
}

fn limit_page(page: &mut Vec<NamedAnswer>) {
    let mut bytes = 0;
    page.retain(|named| {
        bytes += named.encoded_len();
        bytes <= PAGE_BYTES_MAX
    });
}

impl Follower {
    fn version(&self) -> Version {
        self.log.borrow().version()
    }

    fn has_reached(&self, version: Version) -> bool {
        self.version().term == version.term && self.version().sequence >= version.sequence
    }

    fn is_current(&self, answer: &Answer) -> bool {
        self.log.borrow().is_current(answer.version, &answer.keys)
    }

    fn get(&self, cache: &RefCell<AnswerCache>, key: &Rc<Key>) -> Option<Filled> {
        let (answer, contents) = cache.borrow_mut().get(key)?;
        self.is_current(&answer).then(|| (Answer { version: self.version(), ..answer }, contents))
    }

    /// The current answers in the page of `key`.
    fn page(&self, cache: &RefCell<AnswerCache>, key: &Rc<Key>) -> Vec<NamedAnswer> {
        let keys = cache.borrow().page_of(key);
        let named = |key: &Rc<Key>| {
            let (answer, _) = match Mutant::PageRecalledAnswers.is_active() {
                true => cache.borrow_mut().get(key)?,
                false => self.get(cache, key)?,
            };
            let answer = Answer { version: self.version(), ..answer };
            Some(NamedAnswer { name: key.name.to_vec(), answer })
        };
        let mut page = keys.iter().filter_map(named).collect();
        limit_page(&mut page);
        page
    }
}

pub(super) struct Queries {
    ctx: FileContext,
    pool: BufPool,
    namespace: Rc<Namespace>,
    filler: Filler,
    followers: RefCell<BTreeMap<u64, Rc<Follower>>>,
    /// The answer to a lookup also has the result of an open, if a query has needed that.
    names: RefCell<AnswerCache>,
    /// The files that were read from the backing file system, tiny ones, and the refused opens.
    /// They are separate, so that a pass over a training set does not evict the names.
    contents: RefCell<AnswerCache>,
    /// Admits one fill at a time for each query.
    fills: FileLocks,
}

impl Queries {
    pub fn new(ctx: &Context, namespace: Rc<Namespace>, bytes_max: u64) -> Self {
        Self {
            ctx: ctx.into(),
            pool: ctx.pool.clone(),
            filler: Filler::new(ctx, namespace.clone()),
            namespace,
            followers: RefCell::default(),
            names: AnswerCache::new(bytes_max / 2).into(),
            contents: AnswerCache::new(bytes_max / 2).into(),
            fills: FileLocks::default(),
        }
    }

    pub async fn serve(&self, query: Query, peer: &Peer) -> Result<Response, Failure> {
        let (request, shared) = (self.authorize(&query, peer).await?, &self.ctx.shared);
        let annex = shared.annex();
        let (mut answer, contents) = match annex.tree(query.tree) {
            Some(tree) => self.answer(tree, &query, &request).await?,
            None => declined(),
        };
        self.sign(&mut answer, request.owner);
        for named in &mut answer.page {
            self.sign(&mut named.answer, request.owner);
        }
        let mut response = Response::body(encode(&answer));
        if !contents.is_empty() {
            let mut buffer = self.pool.alloc(contents.len()).await;
            buffer.set_len(contents.len());
            buffer.copy_from_slice(&contents);
            response.payload.push(buffer.freeze());
        }
        Ok(response)
    }

    /// Root's mount shares answers with its users' own clients, but not signatures.
    fn sign(&self, answer: &mut Answer, owner: Option<u32>) {
        let shared = &self.ctx.shared;
        let Some(handle) = answer.entry.as_mut().map(|entry| &mut entry.handle) else { return };
        let fid = handle.fid.into();
        handle.signature = authorize::handle_signature(shared, fid, owner);
        if let Some(proof) = &mut answer.capability {
            // The query's session is not verified, and its id would give access to its blocks.
            let plain =
                Capability { session: SessionId(0), signature: [0; 16], ..(&*proof).into() };
            *proof = (&authorize::signed(shared, plain, owner)).into();
        }
        if let Some(Ok(mut places)) = answer.known_places().map(LookupReply::decode) {
            for (group, permission) in &mut places.groups {
                *permission = authorize::group_permission(shared, group.pg, fid, owner);
            }
            answer.places = Some(places.encode());
        }
    }

    /// Verifies the caller and its handle. Returns the request on whose behalf a fill runs.
    async fn authorize(&self, query: &Query, peer: &Peer) -> Result<Request, Failure> {
        let shared = &self.ctx.shared;
        let Credentials { uid, gid, mut groups, .. } =
            authorize::effective_credentials(shared, query.credentials.clone(), peer).await?;
        groups.retain(|group| *group != gid);
        groups.sort_unstable();
        groups.dedup();
        let op = Some(NamespaceOp::Lookup(OpPath { path: query.name.clone(), no_follow: true }));
        let at = OpAt { base: query.directory.clone(), op, ..OpAt::default() };
        let mut request = Request {
            session: query.session,
            sequence: self.ctx.rt.random_u64(),
            credentials: Credentials { uid, gid, groups, umask: 0 },
            owner: authorize::owner(shared, peer)?,
            sent_tick: shared.tick().0,
            with_xattr_names: true,
            keeps_ctime: true,
            op: Some(NamespaceOp::At(Box::new(at))),
            ..Request::default()
        };
        if !self.namespace.access.anchor_paths(&mut request)?.is_empty() {
            // The client then sends a namespace request, which checks the caller's permissions.
            return Err(Failure::new(Code::Denied, "the handle was not issued to this user"));
        }
        Ok(request)
    }

    async fn answer(
        &self,
        tree: &Tree,
        query: &Query,
        request: &Request,
    ) -> Result<Filled, Failure> {
        let Some((directory, is_ancestor)) = directory_of(tree, query) else {
            return Ok(declined());
        };
        let follower = self.follower(tree.id);
        if tree.write_back.is_some() {
            match Box::pin(Filler::place_of(&self.namespace.write_back, request, query)).await? {
                Some(place) => {
                    return Box::pin(self.answer_at((place, directory), &follower, query, request))
                        .await;
                }
                None if !is_ancestor => return Ok(declined()),
                None => {}
            }
        }
        let key = cache_key(directory, query, &request.credentials);
        let _fill = self.fills.lock(Fid(key.digest())).await;
        if !follower.has_reached(query.version) {
            self.follow(tree.id, &follower, None).await?;
        }
        if !follower.has_reached(query.version) {
            return Ok(declined());
        }
        let is_contents = query.question == Some(Question::Contents(()));
        let counters = &self.ctx.shared.process_wide.trees;
        if let Some(mut filled) = self.cached(&follower, &key, query) {
            counters.hits.fetch_add(1, Relaxed);
            // After a miss, the client is usually the one that has filled the rest of the page.
            if query.with_page && (is_contents || query.question.is_none()) {
                filled.0.page = follower.page(&self.names, &key);
            }
            return Ok(filled);
        }
        counters.misses.fetch_add(1, Relaxed);
        let checked = query.directory.as_ref().filter(|_| !is_ancestor);
        if !self.prepare_fill(tree.id, &follower, checked).await? {
            return Ok(declined());
        }
        let (version, held) = (follower.version(), follower.held.borrow().clone());
        // Pages of one version may come from one scan.
        let is_changing =
            held.contains(&listing_key(directory)) || held.contains(&file_key(directory));
        let listing =
            if is_changing { 0 } else { listing_key(directory) ^ version.term ^ version.sequence };
        let mut filled = Box::pin(self.filler.fill(request, query, directory, listing)).await?;
        let (answer, payload) = &mut filled;
        answer.version = version;
        if Mutant::LateGrant.is_active() {
            self.follow(tree.id, &follower, None).await?;
            answer.version = follower.version();
        } else if answer.keys.iter().any(|key| held.contains(key)) {
            answer.keys.clear();
        }
        if !payload.is_empty() {
            // A read is not atomic, so a new writer may have torn it.
            self.follow(tree.id, &follower, None).await?;
            if answer.keys.is_empty() || !follower.is_current(answer) {
                return Ok(declined());
            }
        }
        if !answer.keys.is_empty() {
            self.store(&key, &filled, is_contents);
        }
        Ok(with_source(filled))
    }

    fn cached(&self, follower: &Follower, key: &Rc<Key>, query: &Query) -> Option<Filled> {
        let named = || follower.get(&self.names, key);
        if query.question != Some(Question::Contents(())) {
            return named();
        }
        let with_payload = || follower.get(&self.contents, key);
        let is_failure = |(answer, _): &Filled| answer.errno != 0;
        match query.wanted() {
            Wanted::Payload => with_payload().or_else(|| named().filter(is_failure)),
            Wanted::PlacesOrPayload => with_payload().or_else(|| {
                named()
                    .filter(|(answer, _)| !may_be_read(answer) || answer.known_places().is_some())
            }),
            Wanted::Places => {
                named().filter(|(answer, _)| !may_be_read(answer) || answer.places.is_some())
            }
            Wanted::NewPlaces => None,
        }
    }

    fn store(&self, key: &Rc<Key>, (answer, payload): &Filled, is_contents: bool) {
        let mut names = self.names.borrow_mut();
        let mut contents = self.contents.borrow_mut();
        let before = names.bytes() + contents.bytes();
        // A lookup may succeed although the open is refused.
        let is_refused = is_contents && answer.errno == libc::EACCES;
        let is_on_devices = answer.known_places().is_some() && payload.len() > KEPT_BYTES_MAX;
        if is_refused || !payload.is_empty() && !is_on_devices {
            contents.insert(key, answer, payload.clone());
        } else if is_contents {
            contents.remove(key);
        }
        if !is_refused {
            names.insert(key, answer, Rc::default());
        }
        let total = &self.ctx.shared.process_wide.trees.cached_bytes;
        total.fetch_add((names.bytes() + contents.bytes()).wrapping_sub(before), Relaxed);
    }

    /// Answers a query in a write-back tree, whose records need no cache on the servers.
    async fn answer_at(
        &self,
        (place, directory): (Place, Fid),
        follower: &Follower,
        query: &Query,
        request: &Request,
    ) -> Result<Filled, Failure> {
        if !follower.has_reached(query.version) || !follower.held.borrow().is_empty() {
            self.follow(query.tree, follower, None).await?;
        }
        if !follower.has_reached(query.version) {
            return Ok(declined());
        }
        let (version, held) = (follower.version(), follower.held.borrow().clone());
        let may_lend = follower.may_lend.get();
        let mut filled = self.filler.fill_at(request, query, (place, directory), may_lend).await?;
        let date = |answer: &mut Answer| {
            // The holder knows only that it had its exclusive lease at the version in its query.
            let is_exclusive = answer.keys.contains(&exclusive_key(directory));
            answer.version = if is_exclusive { query.version } else { version };
            if answer.keys.iter().chain(&[EVERYTHING]).any(|key| held.contains(key)) {
                answer.keys.clear();
            }
        };
        date(&mut filled.0);
        filled.0.page.iter_mut().for_each(|named| date(&mut named.answer));
        limit_page(&mut filled.0.page);
        Ok(with_source(filled))
    }

    /// Learns which holds have ended, and has the owner check `directory` for direct changes. Returns
    /// false if nothing in the directory may be cached.
    async fn prepare_fill(
        &self,
        tree: u64,
        follower: &Follower,
        directory: Option<&SignedHandle>,
    ) -> Result<bool, Failure> {
        if !follower.held.borrow().is_empty() {
            self.follow(tree, follower, None).await?;
        }
        if let Some(fid) = directory.map(|directory| fid_of(&directory.bfs_handle))
            && let key = Key::new(fid.0.to_le_bytes().into(), b"")
            && follower.get(&self.names, &key).is_none()
        {
            // The owner's promise is cached as an empty answer.
            let reply = self.follow(tree, follower, directory).await?;
            let (version, keys) = (reply.recalls.version, vec![file_key(fid)]);
            let promise = Answer { version, keys, ..Answer::default() };
            if !reply.is_checked || !follower.is_current(&promise) {
                return Ok(false);
            }
            self.store(&key, &(promise, Rc::default()), false);
        }
        Ok(!follower.held.borrow().contains(&EVERYTHING))
    }

    fn follower(&self, tree: u64) -> Rc<Follower> {
        let mut followers = self.followers.borrow_mut();
        if !followers.contains_key(&tree) {
            followers.retain(|id, _| self.ctx.shared.annex().tree(*id).is_some());
        }
        // Until the owner has replied, nothing may be cached.
        let held = || RefCell::new(Rc::new([EVERYTHING].into()));
        let new = || Rc::new(Follower { held: held(), ..Follower::default() });
        followers.entry(tree).or_insert_with(new).clone()
    }

    async fn follow(
        &self,
        tree: u64,
        follower: &Follower,
        directory: Option<&SignedHandle>,
    ) -> Result<FollowReply, Failure> {
        let follow = Follow {
            tree,
            version: follower.version(),
            directory: directory.map(|handle| handle.bfs_handle.clone()),
            location: directory.map(|handle| handle.location.clone()).unwrap_or_default(),
        };
        let owner = owner_of(tree, self.ctx.shared.map().partition_count());
        let reply: FollowReply = self.ctx.call(Kind::TreeFollow, owner, &follow).await?;
        // A late reply must not bring back the term of a previous owner.
        if [follow.version.term, reply.recalls.version.term].contains(&follower.version().term) {
            follower.log.borrow_mut().apply(&reply.recalls);
        }
        if follower.version() == reply.recalls.version {
            follower.held.replace(Rc::new(reply.held.iter().copied().collect()));
            follower.may_lend.set(reply.may_lend);
        }
        Ok(reply)
    }
}

/// Marks a new answer whose payload the buffer lacked. Its cached copy stays unmarked, because a
/// later query does not reach the backing file system.
fn with_source((answer, payload): Filled) -> Filled {
    let is_read_through = !payload.is_empty() && answer.places.as_ref().is_some_and(Vec::is_empty);
    (Answer { is_read_through, ..answer }, payload)
}

/// The query's directory, and whether it is an ancestor. `None` if the query leaves the path to the
/// root, because no change there is recalled.
fn directory_of(tree: &Tree, query: &Query) -> Option<(Fid, bool)> {
    let directory = match &query.directory {
        Some(handle) => fid_of(&handle.bfs_handle),
        None => tree.chain().next()?.1,
    };
    let Some((next, _)) = tree.chain().skip_while(|(_, fid)| *fid != directory).nth(1) else {
        return Some((directory, false));
    };
    let is_on_path =
        query.name.is_empty() || next.rsplit(|byte| *byte == b'/').next() == Some(&query.name);
    (is_on_path && !matches!(query.question, Some(Question::List(_)))).then_some((directory, true))
}

/// A query for contents has the key of its lookup.
fn cache_key(directory: Fid, query: &Query, credentials: &Credentials) -> Rc<Key> {
    let question = query.question.clone().filter(|question| *question != Question::Contents(()));
    let credentials = credentials.clone();
    let rest = Query { tree: query.tree, credentials, question, ..Query::default() };
    Key::new([&directory.0.to_le_bytes()[..], &encode(&rest)].concat(), &query.name)
}
