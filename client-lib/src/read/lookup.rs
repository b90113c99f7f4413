//! Fetches pages of the fragment map, and enters them into its cache.

use std::ops::Range;
use std::rc::Rc;

use bb_erasure::crc32c;
use bb_pgio::PgSlice;
use bb_proto::meta::{self, FileStart, Lookup};
use bb_proto::{Capability, Kind, LookupReply, PgBody, PgDescriptor, Records, partition_of};
use bb_runtime::Instant;

use super::Reader;
use super::cache::CacheKey;
use super::map_cache::{GrantedGroup, LookupGuard, MapPage};
use super::readahead::LookupScope;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::file::inode::Inode;

/// A narrow map lookup covers `map_piece_bytes` divided by this.
const NARROW_LOOKUP_DIVISOR: u64 = 4;

impl Reader {
    /// The page of the fragment map that holds the start of `wanted`.
    pub(super) async fn page(
        &self,
        inode: &Rc<Inode>,
        capability: &Capability,
        wanted: Range<u64>,
        reach: LookupScope,
    ) -> Result<Rc<MapPage>> {
        let at = wanted.start;
        let region_bytes = 1 << inode.region_log2;
        let page_bytes = match reach {
            LookupScope::Fresh | LookupScope::Records(_) => 1,
            LookupScope::Narrow => self.options.map_piece_bytes / NARROW_LOOKUP_DIVISOR,
            LookupScope::Page => {
                inode.maps.borrow().page_bytes(wanted.end - at, self.options.map_piece_bytes)
            }
            LookupScope::Forward => self.options.map_piece_bytes,
        };
        let page_bytes = page_bytes.min(region_bytes);
        let start = at & !(page_bytes - 1);
        let region_end = (start | (region_bytes - 1)).saturating_add(1);
        let (end, records) = match reach {
            LookupScope::Records(records) => {
                let records = Records { end: records.end.min(region_end), ..records };
                (wanted.end.min(region_end), Some(records))
            }
            LookupScope::Fresh => (wanted.end.min(region_end), None),
            _ => (start.saturating_add(page_bytes), None),
        };
        let follows_group =
            reach == LookupScope::Narrow || records.is_some_and(|records| records.end > end);
        let uses_cache = reach != LookupScope::Fresh;
        let now = loop {
            let now = self.rpc.rt().cached_now();
            if !uses_cache {
                break now;
            }
            let in_flight = {
                let maps = inode.maps.borrow();
                if let Some(page) = maps.get(at, now, self.options.map_age_max) {
                    return Ok(page);
                }
                maps.in_flight(at)
            };
            match in_flight {
                Some(ended) => ended.await,
                None => break now,
            }
        };
        // Other reads wait for this reply if it is likely to describe their data.
        let expected_end = match (records, reach) {
            (Some(records), _) => records.end,
            (None, LookupScope::Forward) => region_end,
            (None, _) => end,
        };
        let lookup = uses_cache.then(|| LookupGuard::new(inode, start..expected_end));
        let mut page = MapPage { records, ..MapPage::new(start..end, now) };
        let partition =
            partition_of(inode.fid, inode.region_of(start), self.rpc.map().partition_count());
        let mut from = start;
        while from < end {
            // The session may have been replaced since the read began.
            let capability = self.capability_of(inode, capability);
            let body = Lookup {
                capability: (&capability).into(),
                offset: from,
                len: end - from,
                readahead: if reach == LookupScope::Forward { u64::MAX } else { 0 },
                rest_of_group: follows_group.then_some(at),
                records,
            };
            let request = Request::new(Kind::Lookup, meta::encode(&body));
            let reply = match self.rpc.call(partition, &request).await {
                Ok(reply) => reply,
                Err(error)
                    if self.files.renew_capability(&error, inode, capability.session).await =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            };
            from = add_reply(&mut page, &reply.body, from)?;
        }
        let Some(lookup) = lookup else { return Ok(Rc::new(page)) };
        // End on a page boundary. Otherwise the next page would overlap this one and evict it.
        let covered = from.min(region_end);
        page.range.end = end.max(covered & !(page_bytes - 1));
        let rest =
            page.fragments.split_off(page.fragments.partition_point(|(f, _)| f.offset < from));
        let page = Rc::new(page);
        let mut maps = inode.maps.borrow_mut();
        maps.put(&page, lookup.generation);
        maps.put_fragments(rest, now, self.options.map_age_max, lookup.generation);
        drop(maps);
        Ok(page)
    }

    /// Caches the map and data of a small file from the reply to an open sent at `sent_at`.
    /// Anything that fails to decode is fetched on demand later.
    pub fn cache_file_start(&self, inode: &Inode, start: &FileStart, sent_at: Instant) {
        let mut page = MapPage::new(0..0, sent_at);
        let Ok(end) = add_reply(&mut page, &start.fragments, 0) else { return };
        page.range.end = end;
        if let Some((_, group)) = page.fragments.first() {
            self.cache_inline_data(group, &start.contents);
        }
        inode.maps.borrow_mut().put_new(&Rc::new(page));
    }

    fn cache_inline_data(&self, group: &PgDescriptor, contents: &[u8]) {
        let PgBody::Inline { len, crc } = group.body else { return };
        if contents.len() != len as usize || crc32c(contents) != crc {
            return;
        }
        let Some(fetching) = self.cache.claim(CacheKey::segment(group.pg, 0, contents.len()))
        else {
            return;
        };
        let Some(mut bytes) = self.rpc.try_buffer(contents.len()) else { return };
        bytes.set_len(contents.len());
        bytes.copy_from_slice(contents);
        fetching.done(&Rc::new(vec![PgSlice { pg_offset: 0, bytes: bytes.freeze() }]));
    }
}

/// Adds a lookup reply to a page. Returns the offset at which to continue.
fn add_reply(page: &mut MapPage, body: &[u8], from: u64) -> Result<u64> {
    let bad = |what: &str| Error::Protocol(format!("fragment map: {what}"));
    let reply = LookupReply::decode(body).map_err(|error| bad(&error.to_string()))?;
    if reply.end <= from {
        return Err(bad("no progress"));
    }
    // Each reply is sorted. Consecutive replies are sorted only if each stays within its range.
    let covered = page.fragments.last().map_or(from, |(last, _)| last.end().max(from));
    if reply.fragments.first().is_some_and(|(first, _)| first.offset < covered) {
        return Err(bad("fragments outside the requested range"));
    }
    let granted = |(descriptor, permission)| Rc::new(GrantedGroup { descriptor, permission });
    let groups: Vec<_> = reply.groups.into_iter().map(granted).collect();
    let of_group = |(fragment, group)| (fragment, groups[group as usize].clone());
    page.fragments.extend(reply.fragments.into_iter().map(of_group));
    page.zeros_from = page.zeros_from.min(reply.zeros_from);
    page.epoch = page.epoch.max(reply.epoch);
    Ok(reply.end)
}

#[cfg(test)]
mod tests {
    use bb_proto::{Fragment, PgId};

    use super::*;

    #[test]
    fn lookup_reply_overlapping_the_previous_one_is_rejected() {
        let body = |offset: u64, end: u64| {
            let body = PgBody::Inline { len: 100, crc: 7 };
            let groups = vec![(PgDescriptor { pg: PgId::default(), body }, None)];
            let fragments = vec![(Fragment { offset, pg_offset: 0, len: 100 }, 0)];
            LookupReply { fragments, groups, ..LookupReply::empty(end) }.encode()
        };
        let mut page = MapPage::new(0..1000, Instant::ZERO);
        assert!(matches!(add_reply(&mut page, &body(0, 50), 0), Ok(50)));
        assert!(add_reply(&mut page, &body(50, 200), 50).is_err(), "the first has bytes 50 to 99");
        assert!(add_reply(&mut page, &body(100, 50), 50).is_err(), "no progress");
        assert!(matches!(add_reply(&mut page, &body(100, 200), 50), Ok(200)));
        assert_eq!(page.fragments.len(), 2);
    }
}
