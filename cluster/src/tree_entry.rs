//! A tree in the annex. Each change and each shard copies the annex, so the copies share their trees.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::trees::Tree;

/// A [`Tree`] that is copied when it changes. It has the same encoding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeEntry(Arc<Tree>);

impl From<Tree> for TreeEntry {
    fn from(tree: Tree) -> Self {
        Self(Arc::new(tree))
    }
}

impl Deref for TreeEntry {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.0
    }
}

impl DerefMut for TreeEntry {
    fn deref_mut(&mut self) -> &mut Tree {
        Arc::make_mut(&mut self.0)
    }
}

impl Message for TreeEntry {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        Tree::encode_raw(self, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        Tree::merge_field(self, tag, wire_type, buf, context)
    }

    fn encoded_len(&self) -> usize {
        Tree::encoded_len(self)
    }

    fn clear(&mut self) {
        Tree::clear(self);
    }
}
