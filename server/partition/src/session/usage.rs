//! The usage of batch jobs that a partition keeps: that of its sessions, and some waits for limits.

use std::collections::BTreeMap;

use bb_context::usage_table::{ROW_BYTES, Table};
use bb_proto::SessionId;
use bb_proto::accounting::Row;
use bb_proto::meta::encode;
use bb_proto::qos::Throttled;
use bb_proto::{DecodeError, Reader, Writer};
use prost::Message;

use crate::table::{Encoded, put_bytes, put_len, put_u64, take_bytes, take_len, take_u64};

/// A logged report. The primary chooses the time and the bounds, so that all replicas agree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UsageRecord {
    /// The session's number for the report. A retry after a failover has the same one.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The Unix time in milliseconds to which the ages refer.
    #[prost(int64, tag = "2")]
    pub now_ms: i64,
    /// The rows that have been idle since before this time are removed.
    #[prost(int64, tag = "3")]
    pub keep_from_ms: i64,
    /// The size of the table.
    #[prost(uint32, tag = "4")]
    pub rows_max: u32,
    /// The calls to add.
    #[prost(message, repeated, tag = "5")]
    pub rows: Vec<Row>,
    /// The waits to add.
    #[prost(message, repeated, tag = "6")]
    pub throttled: Vec<Throttled>,
}

#[derive(Default, Debug, PartialEq)]
pub struct JobUsage {
    pub table: Table,
    /// The number of each open session's latest report.
    counted: BTreeMap<SessionId, u64>,
}

impl JobUsage {
    pub fn is_empty(&self) -> bool {
        self.table.len() == 0 && self.counted.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.table.len() as u64 * ROW_BYTES + self.counted.len() as u64 * 24
    }

    pub(super) fn apply(&mut self, session: Option<SessionId>, record: &UsageRecord) {
        if let Some(session) = session {
            let latest = self.counted.entry(session).or_default();
            if record.number <= *latest {
                return;
            }
            *latest = record.number;
        }
        self.table.expire(record.keep_from_ms);
        for Row { account, usage } in &record.rows {
            self.table.add(account.clone(), usage, record.now_ms);
        }
        record.throttled.iter().for_each(|wait| self.table.add_wait(wait, record.now_ms));
        self.table.shrink_to(record.rows_max as usize);
    }

    pub(super) fn session_ended(&mut self, session: SessionId) {
        self.counted.remove(&session);
    }
}

impl Encoded for JobUsage {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(&self.table.stored()));
        put_len(out, self.counted.len());
        for (session, number) in &self.counted {
            put_u64(out, session.0);
            put_u64(out, *number);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let stored =
            Message::decode(take_bytes(reader)?).map_err(|_| DecodeError::Field("usage"))?;
        let mut counted = BTreeMap::new();
        for _ in 0..take_len(reader)? {
            counted.insert(SessionId(take_u64(reader)?), take_u64(reader)?);
        }
        Ok(Self { table: Table::restored(stored), counted })
    }
}
