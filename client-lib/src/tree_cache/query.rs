//! Answers one question about one name, from the cache or with a query.

use std::sync::Arc;

use bb_erasure::crc32c;
use bb_proto::lease::{
    Answer, CONTENTS_BYTES_MAX, Query, Question, Wanted, exclusive_key, listing_key, name_key,
    partition_of_name,
};
use bb_proto::meta::{self, Credentials};
use bb_proto::{Code, Kind};
use bb_transport::CallError;

use super::own_changes::DIRECTORY_TIME;
use super::routes::{Step, kind_of};
use super::store::{Cached, Key, Topic};
use super::{TreeCache, TreeClient};
use crate::connection::rpc::Request;

/// Serves one call of one user.
pub struct Resolver<'a> {
    pub client: &'a TreeClient,
    pub cache: TreeCache,
    pub caller: &'a Credentials,
    /// The call registers a local open, and must not wait for that.
    pub registers: bool,
    /// The caller is about to read the file that it looks up.
    pub will_read: bool,
}

impl<'a> Resolver<'a> {
    pub async fn new(client: &'a TreeClient, caller: &'a Credentials) -> Self {
        client.discover_trees().await;
        Self { client, cache: client.cache(), caller, registers: false, will_read: false }
    }

    /// The cached answer, if it is valid.
    pub fn known(&self, step: &Step, topic: Topic) -> Option<Arc<Cached>> {
        let key = Key::new(step, topic, self.caller);
        self.cache.lock().valid_answer(&key, self.client.rpc.rt().now())
    }

    pub async fn ask(&self, step: &Step, topic: Topic) -> Option<Arc<Cached>> {
        match self.known(step, topic.clone()) {
            None => Box::pin(self.fetch(step, topic, Wanted::PlacesOrPayload)).await,
            known => known,
        }
    }

    /// Looks up a name. `is_last` is true if no other follows it in the caller's path.
    pub async fn look_up(&self, step: &Step, is_last: bool) -> Option<Arc<Cached>> {
        let cached = match self.known(step, Topic::Entry) {
            Some(cached) => cached,
            None => Box::pin(self.fetch_entry(step, is_last && self.will_read)).await?,
        };
        self.cache.lock().note_origin(step, &cached);
        Some(cached)
    }

    async fn fetch_entry(&self, step: &Step, will_read: bool) -> Option<Arc<Cached>> {
        let mut found = None;
        if will_read && self.cache.lock().contents_bytes_max() == CONTENTS_BYTES_MAX {
            found = self.fetch(step, Topic::CONTENTS, Wanted::PlacesOrPayload).await;
        }
        let found = match found.filter(|found| stands_for_lookup(&found.answer)) {
            Some(found) => found,
            None => self.fetch(step, Topic::Entry, Wanted::PlacesOrPayload).await?,
        };
        self.fill_after_miss(step, &found).await;
        Some(found)
    }

    /// Sends a query, and caches all that its answer says.
    pub async fn fetch(&self, step: &Step, topic: Topic, wanted: Wanted) -> Option<Arc<Cached>> {
        let (directory, is_write_back) =
            (step.directory_fid(), self.cache.lock().is_write_back(step.tree));
        if is_write_back {
            let key = match topic {
                Topic::Asked(Question::List(_)) => listing_key(directory),
                _ => name_key(directory, &step.name),
            };
            self.settle(step.tree, &[key], false).await;
        }
        let sent_at = self.client.rpc.rt().now();
        let mut query = self.query_for(step, &topic, wanted)?;
        let (own, is_leased) = {
            let mut state = self.cache.lock();
            query.holder = state.id;
            query.with_page = state.wants_pages(step.tree, sent_at);
            let lease = state.leases.get_mut(step.tree).filter(|of| sent_at < of.expires)?;
            query.version = lease.version();
            (lease.own.version(), lease.leased(directory).is_some())
        };
        query.is_not_exclusive = is_write_back && !is_leased;
        let reply = self.send(&query, step).await;
        if is_write_back
            && topic == Topic::CONTENTS
            && reply.as_ref().is_none_or(|(answer, _)| is_left_to_servers(answer))
        {
            self.cache.lock().leases.of(step.tree).pages.note_unlent(directory, sent_at);
        }
        let (mut answer, data) = reply?;
        if !is_leased && answer.keys.contains(&exclusive_key(directory)) {
            answer.keys.clear();
        }
        let is_directory = answer.entry.as_ref().is_some_and(|it| kind_of(it) == libc::S_IFDIR);
        let expires =
            (is_write_back && is_directory && !step.is_outside).then(|| sent_at + DIRECTORY_TIME);
        let page = std::mem::take(&mut answer.page);
        let cached = Arc::new(Cached { answer, data, own, expires });
        let key = Key::new(step, topic, self.caller);
        let mut state = self.cache.lock();
        state.add_page(&key, page, own, sent_at);
        if key.topic == Topic::CONTENTS && stands_for_lookup(&cached.answer) {
            let entry = Cached { answer: cached.answer.clone(), data: Vec::new(), own, expires };
            state.store.add_answer(key.of_neighbour(step.name.clone()), &Arc::new(entry));
            if cached.data.is_empty() && (cached.answer.places.is_some() || !cached.has_contents())
            {
                return Some(cached);
            }
        }
        state.store.add_answer(key, &cached);
        Some(cached)
    }

    fn query_for(&self, step: &Step, topic: &Topic, wanted: Wanted) -> Option<Query> {
        let session = &self.client.session;
        Some(Query {
            tree: step.tree,
            credentials: session.identity.credentials(self.caller),
            directory: step.directory.as_deref().cloned(),
            name: step.name.clone(),
            session: session.id().0,
            wanted: wanted.into(),
            question: match topic {
                Topic::Entry => None,
                Topic::Asked(question) => Some(question.clone()),
                Topic::Xattr(_) => return None,
            },
            ..Query::default()
        })
    }

    /// Returns the answer and its payload, which is empty or the whole file.
    async fn send(&self, query: &Query, step: &Step) -> Option<(Answer, Vec<u8>)> {
        let TreeClient { rpc, buffers, namespace, .. } = self.client;
        let mut request = Request::new(Kind::TreeQuery, meta::encode(query));
        let may_have_payload = query.question == Some(Question::Contents(()))
            && matches!(query.wanted(), Wanted::Payload | Wanted::PlacesOrPayload);
        let _memory = if may_have_payload {
            request.sink_bytes = usize::try_from(CONTENTS_BYTES_MAX).ok()?;
            Some(buffers.read_budget().acquire(CONTENTS_BYTES_MAX).await)
        } else {
            None
        };
        namespace.count_request();
        let partitions = rpc.map().partition_count();
        let partition = partition_of_name(step.directory_fid(), &step.name, partitions);
        let reply = match rpc.call_once(partition, request).await {
            Ok(reply) => reply,
            Err(CallError::Refused(failure, _)) if failure.kind() != Code::Fenced => return None,
            Err(_) => {
                let rpc = rpc.clone();
                self.client.rpc.rt().spawn(async move { rpc.refresh_map().await });
                return None;
            }
        };
        let answer = meta::decode::<Answer>(&reply.body).ok().filter(|it| !it.is_declined)?;
        let mut data = Vec::new();
        let payload = reply.payload.as_deref().unwrap_or_default();
        if !payload.is_empty() {
            let size = answer.entry.as_ref()?.attributes.size;
            if payload.len() as u64 != size || crc32c(payload) != answer.crc {
                tracing::warn!("a cached file was corrupted in transit; reading it again");
                return None;
            }
            data.try_reserve_exact(payload.len()).ok()?;
            data.extend_from_slice(payload);
        }
        Some((answer, data))
    }
}

/// True if an answer about contents is also that of a lookup, which may succeed without the right to
/// read.
const fn stands_for_lookup(answer: &Answer) -> bool {
    matches!(answer.errno, 0 | libc::ENOENT)
}

/// True if an answer about contents has found a regular file, and permits no local open.
fn is_left_to_servers(answer: &Answer) -> bool {
    answer.entry.as_ref().is_some_and(|entry| kind_of(entry) == libc::S_IFREG)
        && (answer.keys.is_empty() || answer.capability.is_none())
}
