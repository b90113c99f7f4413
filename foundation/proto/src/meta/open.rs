//! The request to open a file. Its encoding is written out, because it translates the flags.

use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, bytes, int32, message, skip_field, uint32};
use prost::{DecodeError, Message};

use super::Reopen;
use crate::abi::{open_flags_from_wire, open_flags_to_wire};

const PATH: u32 = 1;
const FLAGS: u32 = 2;
const MODE: u32 = 3;
const REOPEN: u32 = 4;

/// Opens a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpOpen {
    /// The path.
    pub path: Vec<u8>,
    /// Flags of open(2), with this host's numbers. The encoded message has those of x86-64.
    pub flags: i32,
    /// Permissions of a new file.
    pub mode: u32,
    /// Set when the client reopens a file that it has open, because the server lost the open or the
    /// session expired.
    pub reopen: Option<Reopen>,
}

impl OpOpen {
    /// True if the open creates a file without a name in the directory `path`.
    pub const fn is_temporary(&self) -> bool {
        self.flags & libc::O_TMPFILE == libc::O_TMPFILE
    }
}

impl Message for OpOpen {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if !self.path.is_empty() {
            bytes::encode(PATH, &self.path, buf);
        }
        if self.flags != 0 {
            int32::encode(FLAGS, &open_flags_to_wire(self.flags), buf);
        }
        if self.mode != 0 {
            uint32::encode(MODE, &self.mode, buf);
        }
        if let Some(reopen) = &self.reopen {
            message::encode(REOPEN, reopen, buf);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            PATH => bytes::merge(kind, &mut self.path, buf, context),
            FLAGS => {
                int32::merge(kind, &mut self.flags, buf, context)?;
                self.flags = open_flags_from_wire(self.flags);
                Ok(())
            }
            MODE => uint32::merge(kind, &mut self.mode, buf, context),
            REOPEN => message::merge(kind, self.reopen.get_or_insert_default(), buf, context),
            _ => skip_field(kind, tag, buf, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let Self { path, flags, mode, reopen } = self;
        let fields = [
            (!path.is_empty()).then(|| bytes::encoded_len(PATH, path)),
            (*flags != 0).then(|| int32::encoded_len(FLAGS, &open_flags_to_wire(*flags))),
            (*mode != 0).then(|| uint32::encoded_len(MODE, mode)),
            reopen.as_ref().map(|reopen| message::encoded_len(REOPEN, reopen)),
        ];
        fields.into_iter().flatten().sum()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Message)]
    struct Derived {
        #[prost(bytes = "vec", tag = "1")]
        path: Vec<u8>,
        #[prost(int32, tag = "2")]
        flags: i32,
        #[prost(uint32, tag = "3")]
        mode: u32,
        #[prost(message, optional, tag = "4")]
        reopen: Option<Reopen>,
    }

    #[test]
    fn open_is_encoded_as_on_x86_64() {
        for (path, flags, wire, mode, reopen) in [
            ("", 0, 0, 0, None),
            ("/a", libc::O_NOFOLLOW | libc::O_CREAT, 0o400_100, 0o644, None),
            ("/b", libc::O_DIRECT, 0o40_000, 0, Some(Reopen::default())),
        ] {
            let op = OpOpen { path: path.into(), flags, mode, reopen: reopen.clone() };
            let mut encoded =
                Derived { path: path.into(), flags: wire, mode, reopen }.encode_to_vec();
            assert_eq!((&op.encode_to_vec(), op.encoded_len()), (&encoded, encoded.len()));
            // A field of a later version.
            uint32::encode(9, &1, &mut encoded);
            assert_eq!(OpOpen::decode(encoded.as_slice()), Ok(op));
        }
    }
}
