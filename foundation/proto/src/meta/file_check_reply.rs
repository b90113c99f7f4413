//! The reply to `FileCheck`.

use prost::bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType, int64};
use prost::{DecodeError, Message};

use super::FileState;

const KEPT_CTIME_TAG: u32 = 24;
const MAY_BE_DELETED_TAG: u32 = 25;

/// On the wire, a [`FileState`] with more fields. The client library returns that struct, so a
/// new field in it would break programs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileCheckReply {
    /// The file's state.
    pub state: FileState,
    /// The ctime to show, if only syncs have changed the one on the backing file system.
    pub kept_ctime_ns: Option<i64>,
    /// The file may have been deleted since its lookup, and its record dropped. The size and times
    /// from the backing file system are then valid only if the name still refers to the file.
    pub may_be_deleted: bool,
}

impl Message for FileCheckReply {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.state.encode_raw(buf);
        if let Some(ctime_ns) = &self.kept_ctime_ns {
            int64::encode(KEPT_CTIME_TAG, ctime_ns, buf);
        }
        if self.may_be_deleted {
            encoding::bool::encode(MAY_BE_DELETED_TAG, &true, buf);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag == KEPT_CTIME_TAG {
            return int64::merge(wire_type, self.kept_ctime_ns.insert(0), buf, context);
        }
        if tag == MAY_BE_DELETED_TAG {
            return encoding::bool::merge(wire_type, &mut self.may_be_deleted, buf, context);
        }
        self.state.merge_field(tag, wire_type, buf, context)
    }

    fn encoded_len(&self) -> usize {
        let ctime = self.kept_ctime_ns.map_or(0, |ns| int64::encoded_len(KEPT_CTIME_TAG, &ns));
        let flag = encoding::bool::encoded_len(MAY_BE_DELETED_TAG, &true);
        self.state.encoded_len() + ctime + if self.may_be_deleted { flag } else { 0 }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_check_reply_extends_the_encoding_of_a_file_state() {
        let state = FileState { size: 7, ..FileState::default() };
        let reply =
            FileCheckReply { state: state.clone(), kept_ctime_ns: Some(9), may_be_deleted: true };
        let bytes: &[u8] = &[0x08, 7, 0xC0, 0x01, 9, 0xC8, 0x01, 1];
        assert_eq!((reply.encode_to_vec(), reply.encoded_len()), (bytes.to_vec(), bytes.len()));
        assert_eq!(FileCheckReply::decode(bytes), Ok(reply));
        assert_eq!(FileState::decode(bytes), Ok(state));
        assert_eq!(FileCheckReply::decode(&bytes[..2]).unwrap().kept_ctime_ns, None);
    }
}
