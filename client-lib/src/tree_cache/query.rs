//! Answers one question about one name, from the cache or with a query.

use std::sync::Arc;

use bb_erasure::crc32c;
use bb_proto::lease::{Answer, CONTENTS_BYTES_MAX, Query, Version, partition_of_name};
use bb_proto::meta::{self, Credentials};
use bb_proto::{Code, Kind};
use bb_transport::CallError;

use super::TreeCache;
use super::routes::Step;
use super::store::{Cached, Key, Topic};
use crate::client::Inner;
use crate::rpc::Request;

/// Serves one call of one user.
pub struct Resolver<'a> {
    pub client: &'a Inner,
    pub cache: TreeCache,
    pub caller: &'a Credentials,
}

impl<'a> Resolver<'a> {
    pub async fn new(client: &'a Inner, caller: &'a Credentials) -> Self {
        client.discover_trees().await;
        Self { client, cache: client.trees.cache(), caller }
    }

    pub async fn ask(&self, step: &Step, topic: Topic) -> Option<Arc<Cached>> {
        let (is_lookup, key) = (topic == Topic::Entry, Key::new(step, topic, self.caller));
        let (known, version) = {
            let (mut state, now) = (self.cache.lock(), self.client.rt().now());
            let version = state.leases.get(&step.tree).filter(|of| now < of.expires)?.version();
            (state.valid_answer(&key, now), version)
        };
        let cached = if let Some(cached) = known {
            cached
        } else {
            let cached = Arc::new(Box::pin(self.query(step, &key.topic, version)).await?);
            self.cache.lock().store.add_answer(key, &cached);
            cached
        };
        if is_lookup {
            self.cache.lock().note_origin(step, &cached);
        }
        Some(cached)
    }

    async fn query(&self, step: &Step, topic: &Topic, version: Version) -> Option<Cached> {
        let Inner { rpc, session, reading, namespace_requests, .. } = self.client;
        let query = Query {
            tree: step.tree,
            version,
            credentials: session.identity.credentials(self.caller),
            directory: step.directory.as_deref().cloned(),
            name: step.name.clone(),
            session: session.id().0,
            question: match topic {
                Topic::Entry => None,
                Topic::Asked(question) => Some(question.clone()),
                Topic::Xattr(_) => return None,
            },
        };
        let mut request = Request::new(Kind::TreeQuery, meta::encode(&query));
        let _memory = if *topic == Topic::CONTENTS {
            request.sink_bytes = usize::try_from(CONTENTS_BYTES_MAX).ok()?;
            Some(reading.acquire(CONTENTS_BYTES_MAX).await)
        } else {
            None
        };
        namespace_requests.set(namespace_requests.get() + 1);
        let partitions = rpc.map().partition_count();
        let partition = partition_of_name(step.directory_fid(), &step.name, partitions);
        let reply = match rpc.call_once(partition, request).await {
            Ok(reply) => reply,
            Err(CallError::Refused(failure, _)) if failure.kind() != Code::Fenced => return None,
            Err(_) => {
                let rpc = rpc.clone();
                self.client.rt().spawn(async move { rpc.refresh_map().await });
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
        Some(Cached { answer, data })
    }
}
