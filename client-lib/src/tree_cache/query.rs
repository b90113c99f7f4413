//! Answers one question about one name, from the cache or with a query.

use std::sync::Arc;

use bb_erasure::crc32c;
use bb_proto::lease::{
    Answer, CONTENTS_BYTES_MAX, Query, Question, Version, exclusive_key, name_key,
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
}

impl<'a> Resolver<'a> {
    pub async fn new(client: &'a TreeClient, caller: &'a Credentials) -> Self {
        client.discover_trees().await;
        Self { client, cache: client.cache(), caller, registers: false }
    }

    pub async fn ask(&self, step: &Step, topic: Topic) -> Option<Arc<Cached>> {
        let (is_lookup, key) = (topic == Topic::Entry, Key::new(step, topic, self.caller));
        let known = self.cache.lock().valid_answer(&key, self.client.rpc.rt().now());
        let cached = match known {
            Some(cached) => cached,
            None => Box::pin(self.fetch(step, key)).await?,
        };
        if is_lookup {
            self.cache.lock().note_origin(step, &cached);
        }
        Some(cached)
    }

    async fn fetch(&self, step: &Step, key: Key) -> Option<Arc<Cached>> {
        let (directory, is_write_back) =
            (step.directory_fid(), self.cache.lock().is_write_back(step.tree));
        if is_write_back {
            if matches!(key.topic, Topic::Asked(Question::List(_))) {
                return None;
            }
            self.settle(step.tree, &[name_key(directory, &step.name)], false).await;
        }
        let sent_at = self.client.rpc.rt().now();
        let (holder, version, own, is_leased) = {
            let mut state = self.cache.lock();
            let (id, lease) =
                (state.id, state.leases.get_mut(step.tree).filter(|of| sent_at < of.expires)?);
            (id, lease.version(), lease.exclusive.version(), lease.leased(directory).is_some())
        };
        let (mut answer, data) = self.query(step, &key.topic, version, holder).await?;
        if !is_leased && answer.keys.contains(&exclusive_key(directory)) {
            answer.keys.clear();
        }
        let is_directory = answer.entry.as_ref().is_some_and(|it| kind_of(it) == libc::S_IFDIR);
        let expires =
            (is_write_back && is_directory && !step.is_outside).then(|| sent_at + DIRECTORY_TIME);
        let cached = Arc::new(Cached { answer, data, own, expires });
        self.cache.lock().store.add_answer(key, &cached);
        Some(cached)
    }

    async fn query(
        &self,
        step: &Step,
        topic: &Topic,
        version: Version,
        holder: u64,
    ) -> Option<(Answer, Vec<u8>)> {
        let TreeClient { rpc, session, buffers, namespace, .. } = self.client;
        let query = Query {
            tree: step.tree,
            version,
            credentials: session.identity.credentials(self.caller),
            directory: step.directory.as_deref().cloned(),
            name: step.name.clone(),
            session: session.id().0,
            holder,
            question: match topic {
                Topic::Entry => None,
                Topic::Asked(question) => Some(question.clone()),
                Topic::Xattr(_) => return None,
            },
        };
        let mut request = Request::new(Kind::TreeQuery, meta::encode(&query));
        let _memory = if *topic == Topic::CONTENTS {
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
        if *topic == Topic::CONTENTS && answer.errno == 0 {
            let payload = reply.payload.as_deref().unwrap_or_default();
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
