//! Transfer of messages that may exceed one frame (snapshots). The sender splits a message into
//! chunks, keeps a few in flight and retransmits those that are not acknowledged. The receiver
//! reassembles them in order.
//!
//! There is one transfer per peer and direction. The receiver keeps one incomplete message for each
//! of at most `SENDERS_MAX` senders, which bounds the memory that peers can make it hold.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::VoterNumber;
use crate::wire::{PIECE_OVERHEAD_BYTES, Piece, PieceTaken};

/// Chunks in flight: enough to hide a round trip, and few enough not to delay heartbeats on the
/// same connection.
const PIECES_UNDER_WAY: usize = 4;
/// Ticks without an acknowledgement before the chunks in flight are retransmitted.
const RESEND_TICKS: u32 = 3;
/// Ticks without an acknowledgement before the transfer is aborted. raft-rs retries later.
const GIVE_UP_TICKS: u32 = 30;
/// Maximum number of senders with an incomplete message. There is only one leader at a time.
const SENDERS_MAX: usize = 4;

struct Sending {
    transfer: u64,
    bytes: Rc<[u8]>,
    taken: usize,
    sent: usize,
    quiet_ticks: u32,
}

struct Receiving {
    transfer: u64,
    total: usize,
    bytes: Vec<u8>,
    done: bool,
}

/// All chunked transfers of one voter.
pub(crate) struct Bulk {
    piece_bytes: usize,
    total_bytes_max: u64,
    next_transfer: u64,
    sending: BTreeMap<VoterNumber, Sending>,
    receiving: BTreeMap<VoterNumber, Receiving>,
}

impl Bulk {
    /// `first_transfer` is random, so that a restarted voter does not resume an earlier transfer.
    pub(crate) fn new(message_bytes_max: usize, total_bytes_max: u64, first_transfer: u64) -> Self {
        Self {
            piece_bytes: message_bytes_max - PIECE_OVERHEAD_BYTES,
            total_bytes_max,
            next_transfer: first_transfer,
            sending: BTreeMap::new(),
            receiving: BTreeMap::new(),
        }
    }

    /// Starts a transfer, replacing any transfer in progress to that peer.
    pub(crate) fn begin(&mut self, to: VoterNumber, bytes: Vec<u8>) -> Vec<Piece> {
        let transfer = self.next_transfer;
        self.next_transfer = transfer.wrapping_add(1);
        let sending = Sending { transfer, bytes: bytes.into(), taken: 0, sent: 0, quiet_ticks: 0 };
        self.sending.insert(to, sending);
        self.pieces(to)
    }

    /// Returns the chunks that the send window allows.
    fn pieces(&mut self, to: VoterNumber) -> Vec<Piece> {
        let Some(sending) = self.sending.get_mut(&to) else { return Vec::new() };
        let until = (sending.taken + PIECES_UNDER_WAY * self.piece_bytes).min(sending.bytes.len());
        let mut pieces = Vec::new();
        while sending.sent < until {
            let end = (sending.sent + self.piece_bytes).min(sending.bytes.len());
            pieces.push(Piece {
                transfer: sending.transfer,
                total_bytes: sending.bytes.len() as u64,
                offset: sending.sent as u64,
                data: sending.bytes[sending.sent..end].to_vec(),
            });
            sending.sent = end;
        }
        pieces
    }

    /// Handles an acknowledgement. Returns the chunks to send next and whether the transfer is
    /// complete.
    pub(crate) fn taken(&mut self, from: VoterNumber, taken: PieceTaken) -> (Vec<Piece>, bool) {
        let nothing = (Vec::new(), false);
        let Some(sending) = self.sending.get_mut(&from) else { return nothing };
        let Ok(offset) = usize::try_from(taken.offset) else { return nothing };
        if sending.transfer != taken.transfer
            || offset <= sending.taken
            || offset > sending.bytes.len()
        {
            return nothing;
        }
        sending.taken = offset;
        sending.sent = sending.sent.max(offset);
        sending.quiet_ticks = 0;
        if offset == sending.bytes.len() {
            self.sending.remove(&from);
            return (Vec::new(), true);
        }
        (self.pieces(from), false)
    }

    /// Advances one tick. Returns the chunks to retransmit and the peers whose transfers timed out.
    pub(crate) fn tick(&mut self) -> (Vec<(VoterNumber, Piece)>, Vec<VoterNumber>) {
        let (mut again, mut given_up) = (Vec::new(), Vec::new());
        let peers: Vec<_> = self.sending.keys().copied().collect();
        for peer in peers {
            let sending = self.sending.get_mut(&peer).expect("the peer was just listed");
            sending.quiet_ticks += 1;
            if sending.quiet_ticks >= GIVE_UP_TICKS {
                self.sending.remove(&peer);
                given_up.push(peer);
            } else if sending.quiet_ticks.is_multiple_of(RESEND_TICKS) {
                sending.sent = sending.taken;
                again.extend(self.pieces(peer).into_iter().map(|piece| (peer, piece)));
            }
        }
        (again, given_up)
    }

    /// Aborts all outgoing transfers. Called when leadership is lost.
    pub(crate) fn stop_sending(&mut self) {
        self.sending.clear();
    }

    /// Handles a received chunk. Returns the acknowledgement, and the message once it is complete.
    /// Returns `None` if the message is too large or its declared size has changed.
    pub(crate) fn piece(
        &mut self,
        from: VoterNumber,
        piece: &Piece,
    ) -> Option<(PieceTaken, Option<Vec<u8>>)> {
        if piece.total_bytes > self.total_bytes_max {
            return None;
        }
        let (total, offset) =
            (usize::try_from(piece.total_bytes).ok()?, usize::try_from(piece.offset).ok()?);
        let known = self.receiving.get(&from).is_some_and(|r| r.transfer == piece.transfer);
        if !known {
            if offset != 0 {
                // The first chunk was lost, or this transfer is stale. The sender will retransmit
                // from the start.
                return Some((PieceTaken { transfer: piece.transfer, offset: 0 }, None));
            }
            if self.receiving.len() >= SENDERS_MAX && !self.receiving.contains_key(&from) {
                self.receiving.pop_first();
            }
            let fresh =
                Receiving { transfer: piece.transfer, total, bytes: Vec::new(), done: false };
            self.receiving.insert(from, fresh);
        }
        let receiving =
            self.receiving.get_mut(&from).expect("the entry exists or was just inserted");
        if receiving.total != total {
            return None;
        }
        let mut whole = None;
        if !receiving.done && offset == receiving.bytes.len() {
            receiving.bytes.extend_from_slice(&piece.data);
            if receiving.bytes.len() == total {
                receiving.done = true;
                whole = Some(std::mem::take(&mut receiving.bytes));
            }
        }
        let offset = if receiving.done { total } else { receiving.bytes.len() };
        Some((PieceTaken { transfer: piece.transfer, offset: offset as u64 }, whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: VoterNumber = VoterNumber(1);
    const B: VoterNumber = VoterNumber(2);

    #[test]
    fn a_message_arrives_whole_through_loss_duplication_and_reordering() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let bytes: Vec<u8> = (0..rng.usize(1..40_000)).map(|_| rng.u8(..)).collect();
            let mut sender = Bulk::new(1000 + PIECE_OVERHEAD_BYTES, 1 << 20, seed);
            let mut receiver = Bulk::new(1000 + PIECE_OVERHEAD_BYTES, 1 << 20, 0);
            let mut net = sender.begin(B, bytes.clone());
            let (mut got, mut ended, mut ticks) = (Vec::new(), false, 0);
            while !ended {
                if net.is_empty() {
                    let (again, given_up) = sender.tick();
                    assert!(given_up.is_empty(), "seed {seed}");
                    net.extend(again.into_iter().map(|(_, piece)| piece));
                    ticks += 1;
                    assert!(ticks < 10_000);
                    continue;
                }
                let piece = net.swap_remove(rng.usize(..net.len()));
                if rng.u8(..10) < 2 {
                    continue;
                }
                for _ in 0..rng.usize(1..3) {
                    let (taken, whole) = receiver.piece(A, &piece).expect("not too large");
                    got.extend(whole);
                    if rng.u8(..10) < 8 {
                        let (more, end) = sender.taken(B, taken);
                        net.extend(more);
                        ended |= end;
                    }
                }
            }
            assert!(got == [bytes], "the message must arrive exactly once and intact");
        }
    }

    #[test]
    fn a_peer_that_never_answers_is_given_up() {
        let mut sender = Bulk::new(1000, 1 << 20, 0);
        sender.begin(B, vec![0; 100]);
        let given_up = (0..GIVE_UP_TICKS).flat_map(|_| sender.tick().1).count();
        assert_eq!(given_up, 1);
        assert!(sender.tick().0.is_empty());
    }

    #[test]
    fn a_message_that_is_too_large_is_not_kept() {
        let mut receiver = Bulk::new(1000, 500, 0);
        let piece = Piece { transfer: 1, total_bytes: 501, offset: 0, data: vec![0; 10] };
        assert!(receiver.piece(A, &piece).is_none());
    }
}
