//! The mutations of a partition and their outcomes.

use bb_proto::{Code, DecodeError, Failure, Reader, Writer};

use super::file::{FileMutation, FileOutcome};
use super::names::mutation::{NameMutation, NameOutcome};
use super::pg::mutation::{PgMutation, PgOutcome};
use super::record::RECORD_HEADER_BYTES;
use super::region::mutation::{RegionMutation, RegionOutcome};
use super::session::{SessionMutation, SessionOutcome};
use super::table::Encoded;
use super::transfers::{TransferMutation, TransferOutcome};

/// The table that a record applies to. The values are part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum TableKind {
    /// Parity groups.
    Pg = 1,
    /// Regions.
    Region = 2,
    /// Files.
    File = 3,
    /// Sessions.
    Session = 4,
    /// Transfer queues.
    Transfer = 5,
    /// The names of write-back trees.
    Name = 6,
}

/// A change to a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// Changes parity groups. A commit also changes regions.
    Pg(PgMutation),
    /// Changes regions. Parity groups may lose fragments as a result.
    Region(RegionMutation),
    /// Changes file records.
    File(FileMutation),
    /// Changes sessions.
    Session(SessionMutation),
    /// Changes a transfer queue.
    Transfer(TransferMutation),
    /// Changes the names of write-back trees.
    Name(NameMutation),
}

/// The result of applying a mutation. The variant matches the mutation's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Of [`Mutation::Pg`].
    Pg(PgOutcome),
    /// Of [`Mutation::Region`].
    Region(RegionOutcome),
    /// Of [`Mutation::File`].
    File(FileOutcome),
    /// Of [`Mutation::Session`].
    Session(SessionOutcome),
    /// Of [`Mutation::Transfer`].
    Transfer(TransferOutcome),
    /// Of [`Mutation::Name`].
    Name(NameOutcome),
}

impl Mutation {
    /// The table that the mutation applies to.
    pub const fn table(&self) -> TableKind {
        match self {
            Self::Pg(_) => TableKind::Pg,
            Self::Region(_) => TableKind::Region,
            Self::File(_) => TableKind::File,
            Self::Session(_) => TableKind::Session,
            Self::Transfer(_) => TableKind::Transfer,
            Self::Name(_) => TableKind::Name,
        }
    }

    /// Encodes the record body.
    pub fn encode_body(&self) -> Vec<u8> {
        let mut out = Writer::default();
        self.encode(&mut out);
        out.finish()
    }

    /// Encodes the record with a blank header. The sequence is not known until log space is
    /// reserved; [`number_record`](super::record::number_record) then fills in the header.
    pub fn encode_unnumbered(&self) -> Vec<u8> {
        let body_bytes = match self {
            Self::Pg(mutation) => mutation.encoded_bytes(),
            _ => 64,
        };
        let mut out = Writer::with_capacity(RECORD_HEADER_BYTES + body_bytes);
        out.put(&[0_u8; RECORD_HEADER_BYTES]);
        self.encode(&mut out);
        out.finish()
    }

    fn encode(&self, out: &mut Writer) {
        match self {
            Self::Pg(mutation) => mutation.encode(out),
            Self::Region(mutation) => mutation.encode(out),
            Self::File(mutation) => mutation.encode(out),
            Self::Session(mutation) => mutation.encode(out),
            Self::Transfer(mutation) => mutation.encode(out),
            Self::Name(mutation) => mutation.encode(out),
        }
    }

    /// Decodes the body of a record for `table`.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode_body(table: u8, body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let mutation = match table {
            1 => Self::Pg(PgMutation::decode(&mut reader)?),
            2 => Self::Region(RegionMutation::decode(&mut reader)?),
            3 => Self::File(FileMutation::decode(&mut reader)?),
            4 => Self::Session(SessionMutation::decode(&mut reader)?),
            5 => Self::Transfer(TransferMutation::decode(&mut reader)?),
            6 => Self::Name(NameMutation::decode(&mut reader)?),
            _ => return Err(DecodeError::Field("table")),
        };
        reader.finish()?;
        Ok(mutation)
    }
}

fn wrong_table() -> Failure {
    Failure::new(Code::Unknown, "internal error: the outcome belongs to another table")
}

impl Outcome {
    /// Returns the outcome of a parity group mutation.
    ///
    /// # Errors
    /// If it belongs to another table, which is a bug.
    pub fn pg(self) -> Result<PgOutcome, Failure> {
        if let Self::Pg(outcome) = self { Ok(outcome) } else { Err(wrong_table()) }
    }

    /// Returns the outcome of a region mutation.
    ///
    /// # Errors
    /// If it belongs to another table, which is a bug.
    pub fn region(self) -> Result<RegionOutcome, Failure> {
        if let Self::Region(outcome) = self { Ok(outcome) } else { Err(wrong_table()) }
    }

    /// Returns the outcome of a file mutation.
    ///
    /// # Errors
    /// If it belongs to another table, which is a bug.
    pub fn file(self) -> Result<FileOutcome, Failure> {
        if let Self::File(outcome) = self { Ok(outcome) } else { Err(wrong_table()) }
    }

    /// Returns the outcome of a session mutation.
    ///
    /// # Errors
    /// If it belongs to another table, which is a bug.
    pub fn session(self) -> Result<SessionOutcome, Failure> {
        if let Self::Session(outcome) = self { Ok(outcome) } else { Err(wrong_table()) }
    }

    /// Returns the outcome of a name mutation.
    ///
    /// # Errors
    /// If it belongs to another table, which is a bug.
    pub fn name(self) -> Result<NameOutcome, Failure> {
        if let Self::Name(outcome) = self { Ok(outcome) } else { Err(wrong_table()) }
    }

    /// Returns the outcome of a transfer mutation.
    ///
    /// # Errors
    /// If the mutation was refused, or belongs to another table, which is a bug.
    pub fn transfer(self) -> TransferOutcome {
        if let Self::Transfer(outcome) = self { outcome } else { Err(wrong_table()) }
    }
}
