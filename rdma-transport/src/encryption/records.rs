//! The record layer of TLS 1.3 (RFC 8446, section 5), with AES-128-GCM.
//!
//! rustls would copy every byte twice on each side, and use one thread. Here the cipher is the only
//! pass over the data: it reads the payload's buffer and writes the socket's, or the reverse. Records
//! are independent of each other, so several threads can share a large transfer.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};

use crate::link::LinkError;

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// A record adds its header, its content type and its tag to the content.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
const CONTENT_BYTES_MAX: usize = 16 << 10;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// The two KeyUpdate messages. The second asks the receiver to update its own key too.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
/// Half of the number of records that RFC 8446 allows for one key of AES-GCM.
const RECORDS_PER_KEY: u64 = 1 << 23;

/// The content that one thread takes at a time, which is a few microseconds of work.
pub(crate) const RUN_BYTES: usize = 4 * CONTENT_BYTES_MAX;
/// The capacity of a buffer for a sealed run. Only a run of many short records needs more.
pub(crate) const SEALED_RUN_BYTES: usize = RUN_BYTES + 1024;

pub(super) const FORGED: LinkError =
    LinkError::Protocol("a TLS record was changed or replayed in transit");
pub(super) const UNEXPECTED: LinkError =
    LinkError::Protocol("the peer has violated the TLS protocol");

/// Threads that can share the cipher's work.
pub trait Workers {
    /// Calls `work` once with each number below `parts`, and returns when all calls have ended.
    /// Together they process `bytes`.
    fn share(&self, bytes: usize, parts: usize, work: &(dyn Fn(usize) + Sync));
}

/// Runs `work` on each part, on several threads if there are workers.
fn for_each<T: Send>(
    workers: Option<&dyn Workers>,
    bytes: usize,
    parts: &mut [T],
    work: impl Fn(&mut T) + Sync,
) {
    let Some(workers) = workers.filter(|_| parts.len() > 1) else {
        return parts.iter_mut().for_each(work);
    };
    let parts: Vec<Mutex<&mut T>> = parts.iter_mut().map(Mutex::new).collect();
    workers.share(bytes, parts.len(), &|index| {
        work(&mut parts[index].lock().unwrap_or_else(PoisonError::into_inner));
    });
}

/// The application traffic secret of one direction.
pub(super) type Secret = [u8; 32];

/// HKDF-Expand-Label, without a context.
fn expand<const BYTES: usize>(secret: &Secret, label: &str) -> [u8; BYTES] {
    struct Length(usize);
    impl KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let label = format!("tls13 {label}");
    let lengths = [0, BYTES, label.len()].map(|len| u8::try_from(len).expect("a short length"));
    let info = [&lengths, label.as_bytes(), &[0]];
    let mut output = [0; BYTES];
    let secret = Prk::new_less_safe(HKDF_SHA256, secret);
    let expanded = secret.expand(&info, Length(BYTES)).and_then(|key| key.fill(&mut output));
    expanded.expect("HKDF can produce this length");
    output
}

/// The key of one direction.
struct TrafficKey {
    secret: Secret,
    cipher: LessSafeKey,
    iv: [u8; NONCE_LEN],
    /// The number of the next record. No number is used twice with one key.
    sequence: u64,
}

impl TrafficKey {
    fn new(secret: Secret) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &expand::<16>(&secret, "key"));
        let cipher = LessSafeKey::new(key.expect("the key has the cipher's length"));
        Self { cipher, iv: expand(&secret, "iv"), secret, sequence: 0 }
    }

    fn update(&mut self) {
        *self = Self::new(expand(&self.secret, "traffic upd"));
    }

    /// Reserves the numbers of `count` records, and returns the first.
    const fn reserve(&mut self, count: u64) -> u64 {
        let first = self.sequence;
        self.sequence += count;
        first
    }

    fn nonce(&self, sequence: u64) -> Nonce {
        let mut nonce = self.iv;
        for (byte, of_sequence) in nonce[4..].iter_mut().zip(sequence.to_be_bytes()) {
            *byte ^= of_sequence;
        }
        Nonce::assume_unique_for_key(nonce)
    }

    /// Appends one record to `wire`.
    fn seal(&self, sequence: u64, content_type: u8, content: &[u8], wire: &mut Vec<u8>) {
        assert!(content.len() <= CONTENT_BYTES_MAX);
        let length = u16::try_from(content.len() + 1 + TAG_BYTES).expect("a record is short");
        let [high, low] = length.to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        wire.extend_from_slice(&header);
        let nonce = self.nonce(sequence);
        self.cipher
            .seal_out_of_place_append(nonce, Aad::from(header), content, &[content_type], wire)
            .expect("the cipher accepts a record");
    }

    /// Decrypts a whole record where it is. Returns its content type and its content.
    fn open_in_place<'a>(
        &self,
        sequence: u64,
        record: &'a mut [u8],
    ) -> Result<(u8, &'a [u8]), LinkError> {
        let (header, body) = record.split_at_mut(HEADER_BYTES);
        let opened = self.cipher.open_in_place(self.nonce(sequence), Aad::from(&*header), body);
        let (content_type, content) = opened.map_err(|_| FORGED)?.split_last().ok_or(UNEXPECTED)?;
        Ok((*content_type, content))
    }

    /// Decrypts a whole record of application data to the start of `out`. The byte after the content
    /// may be overwritten too.
    fn open_into(&self, sequence: u64, record: &mut [u8], out: &mut [u8]) -> Result<(), LinkError> {
        let content_bytes = record.len() - OVERHEAD_BYTES;
        let content_type = if let Some(out) = out.get_mut(..=content_bytes) {
            let (header, body) = record.split_at(HEADER_BYTES);
            let (text, tag) = body.split_at(out.len());
            let nonce = self.nonce(sequence);
            let opened = self.cipher.open_separate_gather(nonce, Aad::from(header), text, tag, out);
            opened.map_err(|_| FORGED)?;
            out[content_bytes]
        } else {
            let (content_type, content) = self.open_in_place(sequence, record)?;
            out.copy_from_slice(content);
            content_type
        };
        // A padded record ends with zero. No peer pads.
        if content_type == APPLICATION_DATA { Ok(()) } else { Err(UNEXPECTED) }
    }
}

/// The size of the record at the start of `wire`, if its header has arrived.
///
/// # Errors
/// The record is too long.
pub(crate) fn record_bytes(wire: &[u8]) -> Result<Option<usize>, LinkError> {
    let Some(&[.., high, low]) = wire.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let bytes = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if bytes > OVERHEAD_BYTES + CONTENT_BYTES_MAX {
        return Err(LinkError::Protocol("a TLS record is too long"));
    }
    Ok(Some(bytes))
}

/// Creates both directions of a connection whose handshake is complete.
pub(super) fn directions(sending: Secret, receiving: Secret) -> (Sealer, Opener) {
    let is_update_due = Rc::new(Cell::new(false));
    let opener = Opener { key: TrafficKey::new(receiving), is_update_due: is_update_due.clone() };
    (Sealer { key: TrafficKey::new(sending), is_update_due, pid: std::process::id() }, opener)
}

/// The sending direction.
pub(crate) struct Sealer {
    key: TrafficKey,
    /// The peer has asked for a new key.
    is_update_due: Rc<Cell<bool>>,
    /// The process that has made the session.
    pid: u32,
}

/// Consecutive records that one thread encrypts.
struct SealedRun<'a> {
    contents: &'a [&'a [u8]],
    first_sequence: u64,
    wire: Vec<u8>,
}

/// Divides data into the contents of records. Each part starts a record, so the receiver can decrypt
/// a payload straight into its buffer.
pub(crate) fn contents(part: &[u8]) -> impl Iterator<Item = &[u8]> {
    part.chunks(CONTENT_BYTES_MAX)
}

impl Sealer {
    /// Encrypts each of `contents` as a record. `buffer` supplies an empty buffer with at least the
    /// given capacity. The result must be sent in order, and before that of the next call.
    ///
    /// # Errors
    /// [`LinkError::Closed`] in a forked child, which would repeat the nonces of its parent.
    pub fn seal(
        &mut self,
        contents: &[&[u8]],
        workers: Option<&dyn Workers>,
        mut buffer: impl FnMut(usize) -> Vec<u8>,
    ) -> Result<impl Iterator<Item = Vec<u8>>, LinkError> {
        if std::process::id() != self.pid {
            return Err(LinkError::Closed);
        }
        let mut update = None;
        if self.is_update_due.take() || self.key.sequence >= RECORDS_PER_KEY {
            let sequence = self.key.reserve(1);
            self.key.seal(sequence, HANDSHAKE, &KEY_UPDATE, update.insert(Vec::new()));
            self.key.update();
        }
        let mut runs = Vec::new();
        let mut total_bytes = 0;
        let mut rest = contents;
        while !rest.is_empty() {
            let mut wire_bytes = 0;
            let mut count = 0;
            while let Some(content) = rest.get(count)
                && wire_bytes + content.len() + OVERHEAD_BYTES <= SEALED_RUN_BYTES
            {
                wire_bytes += content.len() + OVERHEAD_BYTES;
                count += 1;
            }
            assert!(count > 0, "a record fits into a run");
            let first_sequence = self.key.reserve(count as u64);
            runs.push(SealedRun {
                contents: &rest[..count],
                first_sequence,
                wire: buffer(wire_bytes),
            });
            total_bytes += wire_bytes;
            rest = &rest[count..];
        }
        let key = &self.key;
        for_each(workers, total_bytes, &mut runs, |run| {
            for (sequence, content) in (run.first_sequence..).zip(run.contents) {
                key.seal(sequence, APPLICATION_DATA, content, &mut run.wire);
            }
        });
        Ok(update.into_iter().chain(runs.into_iter().map(|run| run.wire)))
    }
}

/// The receiving direction.
pub(crate) struct Opener {
    key: TrafficKey,
    is_update_due: Rc<Cell<bool>>,
}

/// The sizes of some consecutive records.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub wire_bytes: usize,
    pub content_bytes: usize,
    records: u64,
}

impl Extent {
    /// The whole records at the start of `wire` whose contents fit into `room_bytes`. It ends before
    /// a record that is short enough to be a KeyUpdate, after which the key would differ.
    fn of(wire: &[u8], room_bytes: usize) -> Result<Self, LinkError> {
        let mut extent = Self::default();
        while let Some(bytes) = record_bytes(&wire[extent.wire_bytes..])? {
            let is_whole = extent.wire_bytes + bytes <= wire.len();
            let content_bytes = bytes.saturating_sub(OVERHEAD_BYTES);
            let fits = extent.content_bytes + content_bytes <= room_bytes;
            if !is_whole || !fits || content_bytes <= KEY_UPDATE.len() {
                break;
            }
            extent.wire_bytes += bytes;
            extent.content_bytes += content_bytes;
            extent.records += 1;
        }
        Ok(extent)
    }
}

/// Consecutive records that one thread decrypts.
struct OpenedRun<'a> {
    wire: &'a mut [u8],
    out: &'a mut [u8],
    first_sequence: u64,
    result: Result<(), LinkError>,
}

fn open_run(
    key: &TrafficKey,
    mut sequence: u64,
    mut wire: &mut [u8],
    mut out: &mut [u8],
) -> Result<(), LinkError> {
    while let Some(bytes) = record_bytes(wire)? {
        let (record, later_records) = wire.split_at_mut(bytes);
        key.open_into(sequence, record, out)?;
        wire = later_records;
        out = &mut out[bytes - OVERHEAD_BYTES..];
        sequence += 1;
    }
    Ok(())
}

impl Opener {
    /// Decrypts records from the start of `wire` into `out`, as far as they are whole and fit. The
    /// rest of `out` may change too. If the result is empty, [`Self::open_in_place`] can continue.
    ///
    /// # Errors
    /// [`LinkError::Protocol`].
    pub fn open_into(
        &mut self,
        wire: &mut [u8],
        mut out: &mut [u8],
        workers: Option<&dyn Workers>,
    ) -> Result<Extent, LinkError> {
        let whole = Extent::of(wire, out.len())?;
        let mut wire = &mut wire[..whole.wire_bytes];
        if workers.is_none() || whole.content_bytes <= RUN_BYTES {
            let first_sequence = self.key.reserve(whole.records);
            open_run(&self.key, first_sequence, wire, out)?;
            return Ok(whole);
        }
        let mut runs = Vec::new();
        while !wire.is_empty() {
            let extent = Extent::of(wire, RUN_BYTES)?;
            assert!(extent.records > 0, "a record fits into a run");
            runs.push(OpenedRun {
                wire: wire.split_off_mut(..extent.wire_bytes).expect("the records are whole"),
                out: out.split_off_mut(..extent.content_bytes).expect("the contents fit"),
                first_sequence: self.key.reserve(extent.records),
                result: Ok(()),
            });
        }
        let key = &self.key;
        for_each(workers, whole.content_bytes, &mut runs, |run| {
            run.result = open_run(key, run.first_sequence, run.wire, run.out);
        });
        runs.into_iter().try_for_each(|run| run.result)?;
        Ok(whole)
    }

    /// Decrypts one whole record where it is. Returns the place of its application data in `record`,
    /// which may be empty.
    ///
    /// # Errors
    /// [`LinkError::Protocol`], or [`LinkError::Closed`] if the peer has ended the session.
    pub fn open_in_place(&mut self, record: &mut [u8]) -> Result<Range<usize>, LinkError> {
        let sequence = self.key.reserve(1);
        let (content_type, content) = self.key.open_in_place(sequence, record)?;
        match content_type {
            APPLICATION_DATA => return Ok(HEADER_BYTES..HEADER_BYTES + content.len()),
            HANDSHAKE if content == KEY_UPDATE => {}
            HANDSHAKE if content == KEY_UPDATE_REQUEST => self.is_update_due.set(true),
            ALERT => return Err(LinkError::Closed),
            _ => return Err(UNEXPECTED),
        }
        self.key.update();
        Ok(0..0)
    }
}

#[cfg(test)]
#[path = "records_tests.rs"]
mod tests;
