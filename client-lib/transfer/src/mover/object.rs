//! Presents a bucket's objects as a tree of files.
//!
//! The metadata `mode` and `mtime` have the forms that rclone uses. A symbolic link is an object
//! whose `mode` says so, and whose data is the link's text.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bb_s3::{Bucket, Location};
use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::tree::{Kind, SourceAttributes, kind_of_mode};
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, StreamExt};

use super::attempt::Attempt;
use super::data::{Data, generate, pieces};
use super::partial::Partial;
use super::place::{Item, Items, new_attributes};
use crate::tiers::s3_error;

/// The size of a request, unless the object needs larger parts.
pub const PART_BYTES: usize = 8 << 20;
/// S3 gives each connection about 90 MB/s.
const PARTS_IN_FLIGHT_MAX: usize = 64;
pub const SECOND_NS: i64 = 1_000_000_000;

pub type Metadata = BTreeMap<String, String>;

/// A key, or the start of the keys of a tree.
#[derive(Clone)]
pub struct Object {
    bucket: Arc<Bucket>,
    bucket_name: Arc<str>,
    /// Without a leading or trailing slash.
    key: Vec<u8>,
}

/// How many requests fit into `window_bytes`, beside the part that is being filled or emptied.
pub fn parts_in_flight(window_bytes: usize, part_bytes: usize) -> usize {
    (window_bytes / part_bytes).saturating_sub(1).clamp(1, PARTS_IN_FLIGHT_MAX)
}

pub fn metadata(facts: &SourceAttributes, file_type: u32) -> Metadata {
    let (seconds, ns) =
        (facts.mtime_ns.div_euclid(SECOND_NS), facts.mtime_ns.rem_euclid(SECOND_NS));
    let mode = format!("{:o}", file_type | facts.mode & 0o777);
    [("mode".to_owned(), mode), ("mtime".to_owned(), format!("{seconds}.{ns:09}"))].into()
}

fn parse_time(text: &str) -> Option<i64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let ns: u32 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    seconds.parse::<i64>().ok()?.checked_mul(SECOND_NS)?.checked_add(ns.into())
}

/// The bucket's writers are not trusted with setuid bits or special files.
fn item(object: bb_s3::Object, defaults: SourceAttributes) -> Item {
    let text = |name: &str| object.metadata.get(name).map(String::as_str);
    // s3fs writes a decimal mode, which is then too short to have a type.
    let mode = text("mode").and_then(|it| u32::from_str_radix(it, 8).ok());
    let mode = mode.filter(|mode| matches!(kind_of_mode(*mode), Kind::File | Kind::Link));
    let mtime_ns = text("mtime").and_then(parse_time).unwrap_or(object.modified_ns);
    let facts = SourceAttributes {
        size: object.size,
        mode: mode.unwrap_or(defaults.mode) & 0o777,
        mtime_ns,
        ctime_ns: object.modified_ns,
        ..defaults
    };
    let kind = mode.map_or(Kind::File, kind_of_mode);
    Item { relative: Vec::new(), kind, facts, is_leaving: false, etag: object.etag }
}

/// Turns a listing, in which the keys of each tree are adjacent, into the steps of a walk.
struct Listing {
    prefix: String,
    /// The attributes of files, and of directories.
    defaults: [SourceAttributes; 2],
    /// The directory that the walk is in, with a final slash unless it is the root.
    current: String,
    steps: VecDeque<Result<Item>>,
}

impl Listing {
    fn visit(&mut self, is_leaving: bool) {
        let relative = self.current.trim_end_matches('/').into();
        let (facts, etag) = (self.defaults[1], String::new());
        self.steps.push_back(Ok(Item { relative, kind: Kind::Directory, facts, is_leaving, etag }));
    }

    fn move_to(&mut self, directory: &str) {
        while !directory.starts_with(&self.current) {
            self.visit(true);
            self.current.pop();
            self.current.truncate(self.current.rfind('/').map_or(0, |slash| slash + 1));
        }
        for name in directory[self.current.len()..].split_inclusive('/') {
            self.current += name;
            self.visit(false);
        }
    }

    /// A key that is no plain path could lead outside the target, and is an error.
    fn add(&mut self, object: bb_s3::Object) {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
        let relative = object.key.strip_prefix(&self.prefix).map(str::to_owned);
        let is_path = |it: &String| {
            it.split_terminator('/').all(is_name)
                && (object.size == 0 || !object.key.ends_with('/'))
        };
        let Some(relative) = relative.filter(is_path) else {
            let why = invalid("its key is not a plain path below the source");
            return self.steps.push_back(Err(why.cannot("copy the object", object.key.as_bytes())));
        };
        let (directory, name) = relative.split_at(relative.rfind('/').map_or(0, |slash| slash + 1));
        self.move_to(directory);
        if !name.is_empty() {
            self.steps.push_back(Ok(Item {
                relative: relative.into(),
                ..item(object, self.defaults[0])
            }));
        }
    }
}

impl Object {
    pub fn open(location: &Location, path: &[u8]) -> Result<Self> {
        let (bucket, key) = (
            Arc::new(Bucket::open(location).map_err(s3_error)?),
            path.strip_prefix(b"/").unwrap_or(path),
        );
        Ok(Self { bucket, bucket_name: location.bucket.as_str().into(), key: key.to_vec() })
    }

    pub fn join(&self, relative: &[u8]) -> Self {
        let parts = [&self.key[..], relative].into_iter().filter(|part| !part.is_empty());
        Self { key: parts.collect::<Vec<_>>().join(&b'/'), ..self.clone() }
    }

    pub fn parent(&self) -> Self {
        let end = self.key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        Self { key: self.key[..end].to_vec(), ..self.clone() }
    }

    pub const fn is_root(&self) -> bool {
        self.key.is_empty()
    }

    pub fn name(&self) -> Option<Vec<u8>> {
        self.key.rsplit(|byte| *byte == b'/').next().filter(|name| !name.is_empty()).map(Vec::from)
    }

    pub fn path(&self) -> Vec<u8> {
        [b"/", &self.key[..]].concat()
    }

    pub fn display(&self) -> String {
        format!("s3://{}/{}", self.bucket_name, bb_staging::text::path(&self.key))
    }

    /// Starts a request at once.
    pub fn request<T: Send + 'static>(
        &self,
        attempt: &Attempt<'_>,
        send: impl FnOnce(&Bucket, &str) -> std::result::Result<T, bb_s3::Error> + Send + 'static,
    ) -> LocalBoxFuture<'static, Result<T>> {
        let (bucket, key) = (self.bucket.clone(), String::from_utf8(self.key.clone()));
        let not_text = |_| Error::new(libc::EILSEQ, "the key of an object must be UTF-8");
        attempt
            .spawn(move || send(&bucket, &key.map_err(not_text)?).map_err(s3_error))
            .boxed_local()
    }

    pub async fn head(&self, attempt: &Attempt<'_>) -> Result<Option<Item>> {
        let found = attempt.until_stopped(self.request(attempt, Bucket::head)).await?;
        Ok(found.map(|object| item(object, new_attributes(attempt, Kind::File))))
    }

    /// Whether other keys lie below this one. Some tools mark such a folder with an empty object.
    pub async fn is_folder(&self, attempt: &Attempt<'_>) -> Result<bool> {
        let page = self.request(attempt, |bucket, key| bucket.list(&format!("{key}/"), None));
        Ok(!attempt.until_stopped(page).await?.objects.is_empty())
    }

    pub fn walk<'a>(&'a self, attempt: &'a Attempt<'_>) -> Items<'a> {
        let key = String::from_utf8_lossy(&self.key);
        let listing = Listing {
            prefix: if self.is_root() { String::new() } else { format!("{key}/") },
            defaults: [Kind::File, Kind::Directory].map(|kind| new_attributes(attempt, kind)),
            current: String::new(),
            steps: VecDeque::new(),
        };
        // The token is `None` after the last page.
        let step = async |(mut listing, mut token): (Listing, Option<Option<String>>)| {
            while listing.steps.is_empty() {
                let page = self.list(attempt, &mut listing, token.take()?).await;
                let page = page
                    .map_err(|why| why.context(format_args!("cannot read '{}'", self.display())));
                token =
                    page.map_err(|why| listing.steps.push_back(Err(why))).ok().flatten().map(Some);
            }
            Some((listing.steps.pop_front()?, (listing, token)))
        };
        stream::unfold((listing, Some(None)), step).fuse().boxed_local()
    }

    /// Adds a page to the listing, and returns the token of the next.
    async fn list(
        &self,
        attempt: &Attempt<'_>,
        listing: &mut Listing,
        token: Option<String>,
    ) -> Result<Option<String>> {
        let (is_first, prefix) = (token.is_none(), listing.prefix.clone());
        let page = self.request(attempt, move |bucket, _| bucket.list(&prefix, token.as_deref()));
        let page = attempt.until_stopped(page).await;
        let is_tree = page.as_ref().is_ok_and(|it| !it.objects.is_empty() || it.next.is_some());
        if is_first && !is_tree && !self.is_root() {
            // A single object needs no right to list its bucket.
            let Some(found) = self.head(attempt).await? else {
                return page.and(Err(Error::from_errno(libc::ENOENT)));
            };
            listing.steps.push_back(Ok(found));
            return Ok(None);
        }
        let page = page?;
        if is_first {
            listing.visit(false);
        }
        page.objects.into_iter().for_each(|object| listing.add(object));
        if page.next.is_none() {
            listing.move_to("");
            listing.visit(true);
        }
        Ok(page.next)
    }

    /// Reads ranges, or else all, of the version that `item` describes.
    pub fn read<'a>(
        &'a self,
        attempt: &'a Attempt<'_>,
        item: &'a Item,
        ranges: &'a [Range<u64>],
        window_bytes: usize,
        partial: Option<Partial>,
    ) -> Data<'a> {
        generate(async move |out| {
            let mut end = 0;
            if let Some(partial) = partial {
                end = partial.end();
                partial.send(&out).await?;
            }
            let rest = end..item.facts.size;
            let ranges = if ranges.is_empty() { std::slice::from_ref(&rest) } else { ranges };
            let mut requests = pieces(ranges, PART_BYTES).map(|range| {
                let etag = item.etag.clone();
                self.request(attempt, move |bucket, key| bucket.get(key, &etag, range))
            });
            let count = parts_in_flight(window_bytes, PART_BYTES);
            let mut in_flight = VecDeque::from_iter(requests.by_ref().take(count));
            while let Some(request) = in_flight.pop_front() {
                let data = request.await?;
                in_flight.extend(requests.next());
                let length = data.len() as u64;
                out.send(end, data).await;
                end += length;
            }
            Ok(end)
        })
    }

    pub async fn read_link(&self, attempt: &Attempt<'_>, item: &Item) -> Result<Vec<u8>> {
        let (etag, size) = (item.etag.clone(), item.facts.size);
        if !(1..libc::PATH_MAX as u64).contains(&size) {
            return Err(invalid("its mode is that of a symbolic link, but its size is not"));
        }
        self.request(attempt, move |bucket, key| bucket.get(key, &etag, 0..size)).await
    }

    pub async fn put_link(
        &self,
        attempt: &Attempt<'_>,
        text: Vec<u8>,
        facts: &SourceAttributes,
    ) -> Result<()> {
        let metadata = metadata(facts, libc::S_IFLNK);
        attempt.await_lease().await?;
        self.request(attempt, move |bucket, key| bucket.put(key, &metadata, &text)).await
    }

    /// Marks an empty directory, which no other key would show.
    pub async fn put_directory(&self, attempt: &Attempt<'_>) -> Result<()> {
        if self.is_root() {
            return Ok(());
        }
        self.request(attempt, |bucket, key| bucket.put(&format!("{key}/"), &Metadata::new(), &[]))
            .await
    }

    /// The marker of a directory stays, because some servers remove its contents with it.
    pub async fn remove(&self, attempt: &Attempt<'_>, kind: Kind) -> Result<()> {
        if kind == Kind::Directory { Ok(()) } else { self.request(attempt, Bucket::delete).await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(keys: &[&str]) -> Vec<String> {
        let defaults = [SourceAttributes::default(); 2];
        let mut listing = Listing {
            prefix: "p/".into(),
            defaults,
            current: String::new(),
            steps: VecDeque::new(),
        };
        for key in keys {
            let (key, etag, metadata) = ((*key).to_owned(), String::new(), Metadata::new());
            listing.add(bb_s3::Object { key, size: 0, etag, modified_ns: 0, metadata });
        }
        listing.move_to("");
        let step = |item: Item| {
            let mark = if item.is_leaving {
                "<"
            } else if item.kind == Kind::Directory {
                ">"
            } else {
                ""
            };
            format!("{mark}{}", String::from_utf8(item.relative).unwrap())
        };
        listing.steps.into_iter().map(|it| it.map_or("!".to_owned(), step)).collect()
    }

    #[test]
    fn keys_become_a_walk() {
        let found = steps(&["p/", "p/a.txt", "p/a/b/c", "p/a/d", "p/ab/", "p/z"]);
        assert_eq!(found, ["a.txt", ">a", ">a/b", "a/b/c", "<a/b", "a/d", "<a", ">ab", "<ab", "z"]);
    }

    #[test]
    fn key_cannot_lead_outside_the_target() {
        for key in [
            "p/../x",
            "p/a/../../x",
            "p//etc/x",
            "p/./x",
            "p/..",
            "p/../",
            "p/a//",
            "p//",
            "q/x",
            "p/a\0",
        ] {
            assert_eq!(steps(&[key]), ["!"], "{key}");
        }
    }

    #[test]
    fn attributes_return_without_special_bits() {
        let back = |metadata| {
            let (key, etag) = (String::new(), String::new());
            let found = item(
                bb_s3::Object { key, size: 0, etag, modified_ns: 9, metadata },
                SourceAttributes::default(),
            );
            (found.kind, found.facts.mode, found.facts.mtime_ns)
        };
        for mtime_ns in [1_700_000_000_000_000_001, -1_500_000_000] {
            let facts = SourceAttributes { mode: 0o750, mtime_ns, ..SourceAttributes::default() };
            assert_eq!(back(metadata(&facts, libc::S_IFLNK)), (Kind::Link, 0o750, mtime_ns));
        }
        let given = |mode: &str, mtime: &str| {
            [("mode".into(), mode.into()), ("mtime".into(), mtime.into())].into()
        };
        assert_eq!(back(given("104755", "2.5")), (Kind::File, 0o755, 2_500_000_000));
        assert_eq!(back(given("20666", "soon")), (Kind::File, 0, 9));
    }

    bb_fuzz::parser!(fuzz_object_times, ["1700000000.5"], |text: text| {
        parse_time(text).is_some()
    });
}
