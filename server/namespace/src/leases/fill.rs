//! Computes an answer, and the keys that it depends on.

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_context::Context;
use bb_erasure::crc32c;
use bb_proto::lease::{
    Answer, CONTENTS_BYTES_MAX, Query, Question, Wanted, file_key, listing_key, name_key,
};
use bb_proto::meta::{FileHandle, Namespace as Request, OpReaddir};
use bb_proto::{Code, Failure, Fid};

use super::answer_cache::Filled;
use crate::Namespace;
use crate::access::is_regular;
use crate::contents::{Reader, places_of};

pub(super) fn declined() -> Filled {
    (Answer { is_declined: true, ..Answer::default() }, Rc::default())
}

pub(super) fn failed(errno: i32, keys: Vec<u64>) -> Filled {
    (Answer { errno, keys, ..Answer::default() }, Rc::default())
}

/// Turns a lack of permission into an answer. Other failures can end without a recall.
fn refusal(failure: Failure, keys: Vec<u64>) -> Result<Filled, Failure> {
    if failure.errno == libc::EACCES { Ok(failed(libc::EACCES, keys)) } else { Err(failure) }
}

/// True if a lookup has found a file that a holder may open by itself.
pub(super) fn may_be_read(answer: &Answer) -> bool {
    let attributes = answer.entry.as_ref().map(|entry| &entry.attributes);
    attributes.is_some_and(|file| is_regular(file) && file.size <= CONTENTS_BYTES_MAX)
        && !answer.keys.is_empty()
}

/// The answer to a query for the contents of any other file.
fn without_contents(found: Answer, wanted: Wanted) -> Filled {
    if wanted == Wanted::Payload { declined() } else { (found, Rc::default()) }
}

pub(super) struct Filler {
    pub namespace: Rc<Namespace>,
    reader: Reader,
}

impl Filler {
    pub fn new(ctx: &Context, namespace: Rc<Namespace>) -> Self {
        Self { namespace, reader: Reader::new(ctx) }
    }

    /// Answers `query` about `directory`. `listing` is the id for [`OpReaddir::listing`].
    pub async fn fill(
        &self,
        request: &Request,
        query: &Query,
        directory: Fid,
        listing: u64,
    ) -> Result<Filled, Failure> {
        let path = match &query.directory {
            Some(handle) => anchored(&handle.bfs_handle, &query.name),
            None => [b"/", &query.name[..]].concat(),
        };
        if let Some(Question::List(after)) = &query.question {
            if !query.name.is_empty() {
                return Err(Failure::new(Code::Invalid, "a query for a listing takes no name"));
            }
            let keys = vec![file_key(directory), listing_key(directory)];
            let op = OpReaddir { path, after: after.clone(), listing };
            return match self.namespace.write_through.answer_list(request, op).await {
                Ok(page) => Ok((Answer { keys, ..page }, Rc::default())),
                Err(failure) => refusal(failure, keys),
            };
        }
        let keys = [file_key(directory), name_key(directory, &query.name)];
        if query.question == Some(Question::Contents(()))
            && let Some(filled) = self.fill_contents(request, &path, keys, query.wanted()).await
        {
            return Ok(filled);
        }
        let mut found = match self.namespace.write_through.answer_lookup(request, &path).await {
            Ok(found) => found,
            Err(failure) if failure.errno == libc::ENOENT => {
                return Ok(failed(libc::ENOENT, keys.into()));
            }
            Err(failure) => return refusal(failure, keys.into()),
        };
        if !found.keys.is_empty() {
            found.keys.extend(keys);
        }
        let (Some(question), Some(entry)) = (&query.question, &found.entry) else {
            return Ok((found, Rc::default()));
        };
        let (file, attributes) = (anchored(&entry.handle.bfs_handle, b""), entry.attributes);
        if let Question::Access(mode) = question {
            return match self.namespace.write_through.answer_access(request, &file, *mode).await {
                Ok(()) => Ok((Answer { keys: found.keys, ..Answer::default() }, Rc::default())),
                Err(failure) => refusal(failure, found.keys),
            };
        }
        if !may_be_read(&found) {
            return Ok(without_contents(found, query.wanted()));
        }
        let open = match self.namespace.write_through.open_for_answer(request, file).await {
            Ok(open) => open,
            Err(failure) => return refusal(failure, found.keys),
        };
        Ok(self.with_places(&open, attributes.size, found, query.wanted()).await)
    }

    /// The fast path for contents: one call on the BFS, and one to the file's partition. It leaves
    /// errors to the general path.
    async fn fill_contents(
        &self,
        request: &Request,
        path: &[u8],
        keys: [u64; 2],
        wanted: Wanted,
    ) -> Option<Filled> {
        // The general path needs an open id of its own.
        let request = Request { opens_ahead: true, sequence: !request.sequence, ..request.clone() };
        let reply = self.namespace.write_through.lookup_and_open(&request, path).await.ok()?;
        let entry = *reply.entry?;
        let open = reply.file?;
        let keys = [&[file_key(entry.handle.fid.into())], &keys[..]].concat();
        let found = Answer { keys, entry: Some(entry), ..Answer::default() };
        Some(self.with_places(&open, open.size, found, wanted).await)
    }

    /// Adds the places of an open file's data to its answer, and the data if that is wanted. Closes
    /// the file.
    async fn with_places(
        &self,
        open: &FileHandle,
        size: u64,
        mut found: Answer,
        wanted: Wanted,
    ) -> Filled {
        if size != open.size || size > CONTENTS_BYTES_MAX {
            self.reader.close(open, false);
            return if size == open.size { without_contents(found, wanted) } else { declined() };
        }
        found.places =
            Some(open.start.clone().and_then(|start| places_of(start, size)).unwrap_or_default());
        let has_data_at_hand = open.start.as_ref().is_some_and(|start| !start.contents.is_empty());
        let needs_payload = match wanted {
            Wanted::Payload => true,
            Wanted::PlacesOrPayload => has_data_at_hand || found.known_places().is_none(),
            Wanted::Places | Wanted::NewPlaces => false,
        };
        if needs_payload {
            return self.with_contents(open, size, found).await;
        }
        self.reader.close(open, found.known_places().is_some());
        (Answer { capability: Some(open.capability.clone()), ..found }, Rc::default())
    }

    /// Adds the contents of an open file to its answer, and closes the file.
    pub async fn with_contents(&self, open: &FileHandle, size: u64, found: Answer) -> Filled {
        self.reader.read_and_close(open, size).await.map_or_else(declined, |contents| {
            let (capability, crc) = (Some(open.capability.clone()), crc32c(&contents));
            (Answer { capability, crc, ..found }, contents.into())
        })
    }
}
