//! Transfer of messages that may exceed one frame (snapshots). The sender splits a message into
//! chunks, keeps a few in flight and retransmits those that are not acknowledged. The receiver
//! reassembles them in order.
//!
//! There is one transfer per peer and direction. The receiver keeps one incomplete message for each
//! of at most `SENDERS_MAX` senders, which bounds the memory that peers can make it hold.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::VoterNumber;
use crate::wire::{CHUNK_OVERHEAD_BYTES, Chunk, ChunkAck};

/// Chunks in flight: enough to hide a round trip, and few enough not to delay heartbeats on the
/// same connection.
const CHUNKS_IN_FLIGHT: usize = 4;
/// Ticks without an acknowledgement before the chunks in flight are retransmitted.
const RESEND_TICKS: u32 = 3;
/// Ticks without an acknowledgement before the transfer is aborted. raft-rs retries later.
const TIMEOUT_TICKS: u32 = 30;
/// Maximum number of senders with an incomplete message. There is only one leader at a time.
const SENDERS_MAX: usize = 4;

struct OutgoingChunks {
    transfer: u64,
    bytes: Rc<[u8]>,
    acked: usize,
    sent: usize,
    quiet_ticks: u32,
}

struct IncomingChunks {
    transfer: u64,
    total: usize,
    bytes: Vec<u8>,
    done: bool,
}

/// All chunked transfers of one voter.
pub(crate) struct Transfers {
    chunk_bytes: usize,
    total_bytes_max: u64,
    next_transfer: u64,
    sending: BTreeMap<VoterNumber, OutgoingChunks>,
    receiving: BTreeMap<VoterNumber, IncomingChunks>,
}

impl Transfers {
    /// `first_transfer` is random, so that a restarted voter does not resume an earlier transfer.
    pub(crate) fn new(message_bytes_max: usize, total_bytes_max: u64, first_transfer: u64) -> Self {
        Self {
            chunk_bytes: message_bytes_max - CHUNK_OVERHEAD_BYTES,
            total_bytes_max,
            next_transfer: first_transfer,
            sending: BTreeMap::new(),
            receiving: BTreeMap::new(),
        }
    }

    /// Starts a transfer, replacing any transfer in progress to that peer.
    pub(crate) fn begin(&mut self, to: VoterNumber, bytes: Vec<u8>) -> Vec<Chunk> {
        let transfer = self.next_transfer;
        self.next_transfer = transfer.wrapping_add(1);
        let sending =
            OutgoingChunks { transfer, bytes: bytes.into(), acked: 0, sent: 0, quiet_ticks: 0 };
        self.sending.insert(to, sending);
        self.next_chunks(to)
    }

    /// Returns the chunks that the send window allows.
    fn next_chunks(&mut self, to: VoterNumber) -> Vec<Chunk> {
        let Some(sending) = self.sending.get_mut(&to) else { return Vec::new() };
        let until = (sending.acked + CHUNKS_IN_FLIGHT * self.chunk_bytes).min(sending.bytes.len());
        let mut chunks = Vec::new();
        while sending.sent < until {
            let end = (sending.sent + self.chunk_bytes).min(sending.bytes.len());
            chunks.push(Chunk {
                transfer: sending.transfer,
                total_bytes: sending.bytes.len() as u64,
                offset: sending.sent as u64,
                data: sending.bytes[sending.sent..end].to_vec(),
            });
            sending.sent = end;
        }
        chunks
    }

    /// Handles an acknowledgement. Returns the chunks to send next and whether the transfer is
    /// complete.
    pub(crate) fn on_ack(&mut self, from: VoterNumber, taken: ChunkAck) -> (Vec<Chunk>, bool) {
        let nothing = (Vec::new(), false);
        let Some(sending) = self.sending.get_mut(&from) else { return nothing };
        let Ok(offset) = usize::try_from(taken.offset) else { return nothing };
        if sending.transfer != taken.transfer
            || offset <= sending.acked
            || offset > sending.bytes.len()
        {
            return nothing;
        }
        sending.acked = offset;
        sending.sent = sending.sent.max(offset);
        sending.quiet_ticks = 0;
        if offset == sending.bytes.len() {
            self.sending.remove(&from);
            return (Vec::new(), true);
        }
        (self.next_chunks(from), false)
    }

    /// Advances one tick. Returns the chunks to retransmit and the peers whose transfers timed out.
    pub(crate) fn tick(&mut self) -> (Vec<(VoterNumber, Chunk)>, Vec<VoterNumber>) {
        let (mut resend, mut timed_out) = (Vec::new(), Vec::new());
        let peers: Vec<_> = self.sending.keys().copied().collect();
        for peer in peers {
            let sending = self.sending.get_mut(&peer).expect("the peer was just listed");
            sending.quiet_ticks += 1;
            if sending.quiet_ticks >= TIMEOUT_TICKS {
                self.sending.remove(&peer);
                timed_out.push(peer);
            } else if sending.quiet_ticks.is_multiple_of(RESEND_TICKS) {
                sending.sent = sending.acked;
                resend.extend(self.next_chunks(peer).into_iter().map(|chunk| (peer, chunk)));
            }
        }
        (resend, timed_out)
    }

    /// Aborts all outgoing transfers. Called when leadership is lost.
    pub(crate) fn stop_sending(&mut self) {
        self.sending.clear();
    }

    /// Handles a received chunk. Returns the acknowledgement, and the message once it is complete.
    /// Returns `None` if the message is too large or its declared size has changed.
    pub(crate) fn on_chunk(
        &mut self,
        from: VoterNumber,
        chunk: &Chunk,
    ) -> Option<(ChunkAck, Option<Vec<u8>>)> {
        if chunk.total_bytes > self.total_bytes_max {
            return None;
        }
        let (total, offset) =
            (usize::try_from(chunk.total_bytes).ok()?, usize::try_from(chunk.offset).ok()?);
        let known = self.receiving.get(&from).is_some_and(|r| r.transfer == chunk.transfer);
        if !known {
            if offset != 0 {
                // The first chunk was lost, or this transfer is stale. The sender will retransmit
                // from the start.
                return Some((ChunkAck { transfer: chunk.transfer, offset: 0 }, None));
            }
            if self.receiving.len() >= SENDERS_MAX && !self.receiving.contains_key(&from) {
                self.receiving.pop_first();
            }
            let fresh =
                IncomingChunks { transfer: chunk.transfer, total, bytes: Vec::new(), done: false };
            self.receiving.insert(from, fresh);
        }
        let receiving =
            self.receiving.get_mut(&from).expect("the entry exists or was just inserted");
        if receiving.total != total {
            return None;
        }
        let mut whole = None;
        if !receiving.done && offset == receiving.bytes.len() {
            receiving.bytes.extend_from_slice(&chunk.data);
            if receiving.bytes.len() == total {
                receiving.done = true;
                whole = Some(std::mem::take(&mut receiving.bytes));
            }
        }
        let offset = if receiving.done { total } else { receiving.bytes.len() };
        Some((ChunkAck { transfer: chunk.transfer, offset: offset as u64 }, whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: VoterNumber = VoterNumber(1);
    const B: VoterNumber = VoterNumber(2);

    #[test]
    fn message_survives_loss_duplication_and_reordering() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let bytes: Vec<u8> = (0..rng.usize(1..40_000)).map(|_| rng.u8(..)).collect();
            let mut sender = Transfers::new(1000 + CHUNK_OVERHEAD_BYTES, 1 << 20, seed);
            let mut receiver = Transfers::new(1000 + CHUNK_OVERHEAD_BYTES, 1 << 20, 0);
            let mut net = sender.begin(B, bytes.clone());
            let (mut got, mut ended, mut ticks) = (Vec::new(), false, 0);
            while !ended {
                if net.is_empty() {
                    let (resend, timed_out) = sender.tick();
                    assert!(timed_out.is_empty(), "seed {seed}");
                    net.extend(resend.into_iter().map(|(_, chunk)| chunk));
                    ticks += 1;
                    assert!(ticks < 10_000);
                    continue;
                }
                let chunk = net.swap_remove(rng.usize(..net.len()));
                if rng.u8(..10) < 2 {
                    continue;
                }
                for _ in 0..rng.usize(1..3) {
                    let (taken, whole) = receiver.on_chunk(A, &chunk).expect("not too large");
                    got.extend(whole);
                    if rng.u8(..10) < 8 {
                        let (more, end) = sender.on_ack(B, taken);
                        net.extend(more);
                        ended |= end;
                    }
                }
            }
            assert!(got == [bytes], "the message must arrive exactly once and intact");
        }
    }

    #[test]
    fn transfer_to_silent_peer_times_out() {
        let mut sender = Transfers::new(1000, 1 << 20, 0);
        sender.begin(B, vec![0; 100]);
        let timed_out = (0..TIMEOUT_TICKS).flat_map(|_| sender.tick().1).count();
        assert_eq!(timed_out, 1);
        assert!(sender.tick().0.is_empty());
    }

    #[test]
    fn oversized_message_is_rejected() {
        let mut receiver = Transfers::new(1000, 500, 0);
        let chunk = Chunk { transfer: 1, total_bytes: 501, offset: 0, data: vec![0; 10] };
        assert!(receiver.on_chunk(A, &chunk).is_none());
    }
}
