//! Decodes, authorizes and dispatches block store requests.

use std::rc::Rc;

use bb_proto::meta::{Done, FreeBlocks, decode, encode};
use bb_proto::{Code, DecodeError, Failure, GetBlock, Kind, MEMBERS_MAX, PutBlock};
use bb_transport::{Incoming, Response};

use super::BlockStore;
use super::table::BlockKey;
use crate::authorize::{check_authentic, check_block_read, check_server};

impl BlockStore {
    /// Handles a request addressed to this device.
    ///
    /// # Errors
    /// `Fenced`, `Invalid` for a malformed or unexpected request, or the handler's error.
    pub async fn serve(self: &Rc<Self>, request: Incoming) -> Result<Response, Failure> {
        self.check_fence(request.header.fence)?;
        match request.header.kind {
            Kind::PutBlock => {
                let put = PutBlock::decode(&request.body).map_err(malformed)?;
                check_authentic(&self.env.shared, &put.capability, &request.peer)?;
                let payload = request
                    .payload
                    .ok_or_else(|| Failure::new(Code::Invalid, "the put request has no payload"))?;
                self.handle_put(put, payload, request.header.class).await?;
                Ok(Response::default())
            }
            Kind::GetBlock => {
                let get = GetBlock::decode(&request.body).map_err(malformed)?;
                check_block_read(&self.env.shared, &get.capability, get.pg, &request.peer)?;
                self.handle_get(&get).await
            }
            Kind::FreeBlocks => {
                // A free carries no capability. Only home partitions may send it.
                check_server(&request.peer)?;
                self.handle_free(block_keys(&decode(&request.body)?)?).await?;
                Ok(Response::body(encode(&Done {})))
            }
            kind => Err(Failure::new(Code::Invalid, format!("{kind:?} is not a device request"))),
        }
    }
}

fn malformed(error: DecodeError) -> Failure {
    Failure::new(Code::Invalid, error.to_string())
}

fn block_keys(free: &FreeBlocks) -> Result<Vec<BlockKey>, Failure> {
    let to_key = |block: &bb_proto::meta::BlockName| {
        let index = u8::try_from(block.index).ok();
        let index = index.filter(|index| usize::from(*index) < MEMBERS_MAX)?;
        Some(BlockKey { pg: block.pg.into(), index })
    };
    let block_keys: Option<Vec<BlockKey>> = free.blocks.iter().map(to_key).collect();
    block_keys.ok_or_else(|| Failure::new(Code::Invalid, "the block index is out of range"))
}
