//! The write path: buffers writes, packs them into parity groups, stores the blocks and commits
//! the fragments.

mod acknowledged;
mod append;
pub(crate) mod background;
pub(crate) mod buffer;
pub(crate) mod commit;
pub(crate) mod commit_batcher;
mod many;
pub mod packer;
pub(crate) mod store;
pub(crate) mod truncate_order;
