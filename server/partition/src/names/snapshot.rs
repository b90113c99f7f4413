//! The encoding of the name table: a sequence of items, each a protocol buffer after its length.
//! Sessions come first, then transactions, and then each tree's inodes and stripes, all by key.

use std::ops::Bound::{Excluded, Unbounded};

use bb_proto::meta::{decode, encode};
use bb_proto::{DecodeError, Reader, Writer};
use prost::{Message, Oneof};

use super::mutation::Transaction;
use super::records::{Inode, NamedEntry, Stripe};
use super::table::{NameTable, Session};
use crate::pieces::{Discarded, Pieces, Source, at_once};
use crate::table::{Encoded, put_bytes, take_bytes};

/// The most entries in one item.
const PAGE_ENTRIES: usize = 256;

#[derive(Clone, PartialEq, Message)]
struct Item {
    #[prost(uint64, tag = "1")]
    tree: u64,
    /// The session, the inode or the directory.
    #[prost(fixed64, tag = "2")]
    key: u64,
    #[prost(oneof = "Record", tags = "3, 4, 5, 6, 7")]
    record: Option<Record>,
    /// For a stripe: a page of its entries.
    #[prost(message, repeated, tag = "8")]
    entries: Vec<NamedEntry>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Record {
    #[prost(message, tag = "3")]
    Session(Session),
    #[prost(message, tag = "4")]
    Prepared(Transaction),
    /// Only the attempt and the participants are set.
    #[prost(message, tag = "5")]
    Decision(Transaction),
    #[prost(message, tag = "6")]
    Inode(Inode),
    #[prost(message, tag = "7")]
    Stripe(Stripe),
}

/// The position after the last item that was encoded.
enum Cursor {
    Sessions(Option<u64>),
    Inodes { tree: u64, after: Option<u64> },
    Entries { tree: u64, directory: u64, after: Vec<u8> },
}

fn put(out: &mut Writer, tree: u64, key: u64, record: Record, entries: Vec<NamedEntry>) {
    put_bytes(out, &encode(&Item { tree, key, record: Some(record), entries }));
}

impl NameTable {
    /// Encodes the next items, and returns the new position and the amount of work.
    fn encode_next(&self, cursor: Cursor, out: &mut Writer) -> (Option<Cursor>, usize) {
        let from = |after: Option<u64>| (after.map_or(Unbounded, Excluded), Unbounded);
        let next_tree = |after| {
            let next = self.trees.range(from(after)).next();
            next.map(|(tree, _)| Cursor::Inodes { tree: *tree, after: None })
        };
        let next_stripe =
            |tree, after| match self.tree(tree).directories().range(from(after)).next() {
                Some((next, _)) => {
                    Some(Cursor::Entries { tree, directory: *next, after: Vec::new() })
                }
                None => next_tree(Some(tree)),
            };
        match cursor {
            Cursor::Sessions(after) => {
                let Some((id, session)) = self.sessions.range(from(after)).next() else {
                    self.encode_transactions(out);
                    return (next_tree(None), 1);
                };
                put(out, 0, *id, Record::Session(session.clone()), Vec::new());
                (Some(Cursor::Sessions(Some(*id))), 1)
            }
            Cursor::Inodes { tree, after } => {
                let Some((key, inode)) = self.tree(tree).inodes().range(from(after)).next() else {
                    return (next_stripe(tree, None), 1);
                };
                put(out, tree, *key, Record::Inode(Inode::clone(inode)), Vec::new());
                (Some(Cursor::Inodes { tree, after: Some(*key) }), 2)
            }
            Cursor::Entries { tree, directory, after } => {
                let found = &self.tree(tree).directories()[&directory];
                let page = found.after(&after).take(PAGE_ENTRIES).map(|(name, entry)| NamedEntry {
                    directory: 0,
                    name: name.to_vec(),
                    entry: *entry,
                });
                let page: Vec<NamedEntry> = page.collect();
                let next = match page.get(PAGE_ENTRIES - 1) {
                    Some(last) => {
                        Some(Cursor::Entries { tree, directory, after: last.name.clone() })
                    }
                    None => next_stripe(tree, Some(directory)),
                };
                let items = 1 + page.len();
                put(out, tree, directory, Record::Stripe(found.stripe.clone()), page);
                (next, items)
            }
        }
    }

    fn encode_transactions(&self, out: &mut Writer) {
        for prepared in self.prepared.values() {
            put(out, 0, 0, Record::Prepared(prepared.clone()), Vec::new());
        }
        for (attempt, participants) in self.decisions.clone() {
            let decision = Transaction { attempt, participants, ..Transaction::default() };
            put(out, 0, 0, Record::Decision(decision), Vec::new());
        }
    }

    pub(crate) async fn encode_in_pieces(
        source: &impl Source,
        out: &mut Writer,
    ) -> Result<(), Discarded> {
        let mut next = Some(Cursor::Sessions(None));
        while let Some(cursor) = next {
            next = source.piece(|state| state.names.encode_next(cursor, out)).await?;
        }
        Ok(())
    }

    pub(crate) async fn decode_in_pieces(
        reader: &mut Reader<'_>,
        pieces: &Pieces,
    ) -> Result<Self, DecodeError> {
        let (mut table, invalid) = (Self::default(), || DecodeError::Field("item of names"));
        while !reader.is_empty() {
            let Item { tree, key, record, entries } =
                decode(take_bytes(reader)?).map_err(|_| invalid())?;
            match record.ok_or_else(invalid)? {
                Record::Session(session) => {
                    table.session_bytes += session.bytes();
                    table.sessions.insert(key, session);
                }
                Record::Prepared(prepared) => _ = table.prepared.insert(prepared.attempt, prepared),
                Record::Decision(it) => _ = table.decisions.insert(it.attempt, it.participants),
                Record::Inode(inode) => {
                    table.trees.entry(tree).or_default().set_inode(key, Some(Box::new(inode)));
                }
                Record::Stripe(new) => {
                    let tree = table.trees.entry(tree).or_default();
                    entries.iter().for_each(|one| tree.set_entry(key, &one.name, one.entry));
                    tree.edit_stripe(key, |stripe| *stripe = new);
                }
            }
            pieces.count(2 + 2 * entries.len()).await;
        }
        table.tree_bytes = table.trees.values().map(|tree| tree.bytes()).sum();
        Ok(table)
    }

    /// Frees the records, and pauses between the pieces.
    pub(crate) async fn drop_in_pieces(self, pieces: &Pieces) {
        const RECORDS: usize = 1_024;
        for mut tree in self.trees.into_values() {
            while !tree.is_empty() {
                tree.discard(RECORDS);
                pieces.count(2 * RECORDS).await;
            }
        }
    }
}

impl Encoded for NameTable {
    fn encode(&self, out: &mut Writer) {
        let mut next = Some(Cursor::Sessions(None));
        while let Some(cursor) = next {
            next = self.encode_next(cursor, out).0;
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        at_once(Self::decode_in_pieces(reader, &Pieces::whole()))
    }
}
