//! The session table of a partition: client sessions and the intents and results of their
//! namespace operations. The request handlers are in [`bb_namespace`].

mod mutation;
mod table;
#[cfg(test)]
mod tests;
mod usage;

pub use mutation::{
    LinkCount, NamespaceIntent, Removal, SessionChange, SessionMutation, SessionOutcome,
    StoredReply,
};
pub use table::{OperationRecord, SessionRecord, SessionTable};
pub use usage::UsageRecord;
