//! Decodes, authorizes and dispatches block store requests.

use std::rc::Rc;

use bb_context::authorize::{check_authentic, check_block_read, class_of};
use bb_context::payer::{TURN_WAIT_MAX, share_of};
use bb_proto::meta::{BlockName, Done, FreeBlocks, PPgId, decode, encode};
use bb_proto::rebuild::RecheckBlocks;
use bb_proto::scrub::{NoteDefect, VerifyBlock};
use bb_proto::{Code, DecodeError, Failure, GetBlock, Kind, MEMBERS_MAX, PutBlock};
use bb_qos::device_cost;
use bb_runtime::boxed;
use bb_transport::{Incoming, Response, Role};
use futures_util::future::LocalBoxFuture;

use super::BlockStore;
use super::table::BlockKey;

/// Under contention, a device has this much of the clients' work in flight: 128 small reads, or
/// 300 us of a drive that reads 7 GB/s.
pub(super) const WINDOW_BYTES: u64 = 2 << 20;

impl BlockStore {
    /// Handles a request addressed to this device.
    ///
    /// # Errors
    /// `Fenced`, `Invalid` for a malformed request, or the handler's error.
    #[inline(never)]
    pub fn serve(
        self: &Rc<Self>,
        request: Incoming,
    ) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            self.check_fence(request.header.fence)?;
            let mut _turn = None;
            if request.peer.role == Role::Client {
                let (shared, now, header) =
                    (&self.env.shared, self.env.rt.cached_now(), &request.header);
                shared.note_client(now);
                let share = share_of(shared, &request, header.uid);
                if self.clients.is_contended(share, now) {
                    let cost = device_cost(header.kind, &request.body, header.payload_len);
                    _turn = boxed(|| self.clients.turn(share, cost, TURN_WAIT_MAX)).await;
                }
            }
            match request.header.kind {
                Kind::PutBlock => {
                    let put = PutBlock::decode(&request.body).map_err(malformed)?;
                    check_authentic(&self.env.shared, &put.capability, &request.peer)?;
                    let class = class_of(&request);
                    let payload = request.payload.ok_or_else(|| {
                        Failure::new(Code::Invalid, "the put request has no payload")
                    })?;
                    self.handle_put(put, payload, class).await?;
                    Ok(Response::default())
                }
                Kind::GetBlock => {
                    let get = GetBlock::decode(&request.body).map_err(malformed)?;
                    check_block_read(&self.env.shared, &get.capability, get.pg, &request.peer)?;
                    let outcome = self.handle_get(&get).await;
                    self.inspect_read(&get, &request.peer.host, &outcome);
                    outcome
                }
                Kind::VerifyBlock => {
                    let verify: VerifyBlock = decode(&request.body)?;
                    let key = block_key(verify.pg, verify.index)?;
                    boxed(|| self.handle_verify(key, &verify)).await
                }
                Kind::NoteDefect => {
                    let note: NoteDefect = decode(&request.body)?;
                    self.note_defect(
                        block_key(note.pg, note.index)?,
                        note.fid.into(),
                        note.defect(),
                    );
                    Ok(Response::body(encode(&Done {})))
                }
                Kind::FreeBlocks => {
                    let free: FreeBlocks = decode(&request.body)?;
                    self.handle_free(block_keys(&free.blocks)?).await?;
                    Ok(Response::body(encode(&Done {})))
                }
                Kind::RecheckBlocks => {
                    let recheck: RecheckBlocks = decode(&request.body)?;
                    boxed(|| self.handle_recheck(&recheck.blocks)).await?;
                    Ok(Response::body(encode(&Done {})))
                }
                Kind::RebuildBlock => {
                    let rebuild = decode(&request.body)?;
                    Ok(Response::body(encode(
                        &boxed(|| self.handle_rebuild(rebuild, request.payload)).await?,
                    )))
                }
                kind => Err(Failure::unhandled(kind)),
            }
        })
    }
}

fn malformed(error: DecodeError) -> Failure {
    Failure::new(Code::Invalid, error.to_string())
}

pub(super) fn block_keys(blocks: &[BlockName]) -> Result<Vec<BlockKey>, Failure> {
    blocks.iter().map(|block| block_key(block.pg, block.index)).collect()
}

fn block_key(pg: PPgId, index: u32) -> Result<BlockKey, Failure> {
    match u8::try_from(index) {
        Ok(index) if usize::from(index) < MEMBERS_MAX => Ok(BlockKey { pg: pg.into(), index }),
        _ => Err(Failure::new(Code::Invalid, "the block index is out of range")),
    }
}
