//! Reads the file of a local open: from the cache, from the places in its answer, or with a query.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_pgio::ReadOptions;
use bb_proto::lease::{Answer, Wanted};
use bb_proto::{Capability, LookupReply};

use super::local_open::LocalOpen;
use super::query::Resolver;
use super::routes::is_about;
use super::store::{Cached, Key, Topic};
use crate::accounting::usage::Delivered;
use crate::error::{Error, Result};
use crate::read::index;

/// A slower read of places is left to an ordinary open, which can also use the backing file system.
const PLACES_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the places in an answer have not given the data.
enum Miss {
    /// They are unknown or outdated.
    Elsewhere,
    TimedOut,
}

impl LocalOpen {
    /// Returns `None` if the open has been registered, and the ordinary one must serve the read.
    pub async fn read(self: &Rc<Self>, out: &mut [u8], offset: u64) -> Result<Option<Delivered>> {
        let _loading = self.loading.acquire(1).await;
        loop {
            if self.successor().await?.is_some() {
                return Ok(None);
            }
            let pinned = self.pinned.borrow().clone();
            let pinned = pinned.ok_or_else(|| Error::errno_of(libc::EBADF, ""))?;
            let size = index(pinned.size());
            let start = index(offset);
            let len = size.saturating_sub(start).min(out.len());
            if len == 0 {
                return Ok(Some(Delivered::default()));
            }
            if pinned.has_contents() {
                crate::file::copy::copy(&mut out[..len], &pinned.data[start..start + len]);
                let backing_bytes = if pinned.answer.is_read_through { len } else { 0 };
                return Ok(Some(Delivered { len, backing_bytes }));
            }
            // The kernel keeps the data, so the cache needs no copy.
            let mut has_tried = false;
            if len == size && self.cache.lock().serves_kernel {
                match self.read_places(&pinned.answer, &mut out[..len]).await {
                    Ok(()) => return Ok(Some(Delivered { len, backing_bytes: 0 })),
                    Err(Miss::Elsewhere) => has_tried = true,
                    Err(Miss::TimedOut) => return self.on_server().await.map(|_| None),
                }
            }
            if Box::pin(self.load(&pinned, has_tried)).await.is_none() {
                return self.on_server().await.map(|_| None);
            }
        }
    }

    /// Gives the open its contents. With `has_tried`, the places in its answer have failed.
    async fn load(&self, pinned: &Cached, has_tried: bool) -> Option<()> {
        let resolver = Resolver::new(&self.client.inner.trees, &self.client.credentials).await;
        let loaded = match resolver.known(&self.step, Topic::CONTENTS) {
            Some(known) => known,
            None => self.fetch(&resolver, pinned, has_tried).await?,
        };
        // A change through Burstbay has ended the open's answer first, but a direct one has not.
        let state_of = |cached: &Cached| {
            cached
                .answer
                .entry
                .as_ref()
                .map(|entry| (entry.attributes.size, entry.attributes.mtime_ns))
        };
        let is_same = is_about(&loaded, Some(self.handle.fid()))
            && loaded.has_contents()
            && state_of(&loaded) == state_of(pinned);
        // Only contents in the store count towards the cache's limit.
        let is_kept = Arc::strong_count(&loaded) > 1;
        (is_same && is_kept && self.is_valid()).then(|| drop(self.pinned.replace(Some(loaded))))
    }

    async fn fetch(
        &self,
        resolver: &Resolver<'_>,
        pinned: &Cached,
        has_tried: bool,
    ) -> Option<Arc<Cached>> {
        let newer;
        let source = if pinned.answer.known_places().is_none() {
            newer = resolver.fetch(&self.step, Topic::CONTENTS, Wanted::PlacesOrPayload).await?;
            if newer.has_contents() {
                return Some(newer);
            }
            &*newer
        } else if has_tried {
            return resolver.fetch(&self.step, Topic::CONTENTS, Wanted::Payload).await;
        } else {
            pinned
        };
        let mut data = Vec::new();
        data.try_reserve_exact(index(source.size())).ok()?;
        data.resize(index(source.size()), 0);
        match self.read_places(&source.answer, &mut data).await {
            Ok(()) => {
                let loaded = Arc::new(Cached { answer: source.answer.clone(), data, ..*source });
                self.cache.lock().store.add_answer(self.contents_key(), &loaded);
                Some(loaded)
            }
            Err(Miss::Elsewhere) => {
                resolver.fetch(&self.step, Topic::CONTENTS, Wanted::Payload).await
            }
            Err(Miss::TimedOut) => None,
        }
    }

    /// Reads the whole file into `out`. The data of a parity group never changes, so outdated places
    /// give the right bytes or none.
    async fn read_places(&self, answer: &Answer, out: &mut [u8]) -> std::result::Result<(), Miss> {
        let inner = &self.client.inner;
        let read = async {
            let map = LookupReply::decode(answer.known_places()?).ok()?;
            let file = Capability::from(answer.capability.as_ref()?);
            let _memory = inner.buffers.read_budget().acquire(out.len() as u64).await;
            let mut end = 0;
            for (fragment, group) in map.fragments {
                let (group, permission) = &map.groups[group as usize];
                let capability =
                    Capability { signature: permission.unwrap_or(file.signature), ..file };
                let part = out.get_mut(end..index(fragment.end()))?;
                if fragment.offset != end as u64 {
                    return None;
                }
                let at = fragment.pg_offset as usize;
                let options = ReadOptions::OPTIONAL;
                inner.io.read(&capability, group, at, part, options).await.ok()?;
                end += part.len();
            }
            (end == out.len()).then_some(())
        };
        let read = inner.rt().timeout(PLACES_TIMEOUT, read).await;
        read.map_err(|_| Miss::TimedOut)?.ok_or(Miss::Elsewhere)
    }

    fn contents_key(&self) -> Key {
        Key::new(&self.step, Topic::CONTENTS, &self.client.credentials)
    }

    /// Releases the contents at a close. A mount drops them if its next open does not need them.
    pub(super) fn unpin(&self) {
        let Some(pinned) = self.pinned.take() else { return };
        if pinned.answer.places.is_some() && !pinned.data.is_empty() {
            let mut state = self.cache.lock();
            if state.serves_kernel {
                state.store.remove_contents(&self.contents_key(), &pinned);
            }
        }
    }
}
