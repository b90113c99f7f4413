//! Claims on byte ranges, which keep the opens of a file coherent. The primary of the file's
//! record keeps them in memory. See invariants 27 (claims) and 28 (readers and pages), and
//! decision 74.
//!
//! | module | purpose |
//! |---|---|
//! | `requests` | the requests of holders |
//! | `readers` | the watches of idle readers, and the writers that are in a reader's way |
//! | `recalls` | recalls for truncates and for writers that do not claim; fences |
//! | `reclaims` | whether the claims that a holder had at a former primary still stand |
//! | `handover` | the list of holders for the next primary |
//! | `table` | all files of a shard: the grace period and the limits |
//! | `file` | one file: the rules that grant, recall and break claims |
//! | `holder`, `exclusive` | the data structures of one file |

mod exclusive;
mod file;
mod handover;
mod holder;
mod readers;
mod recalls;
mod reclaims;
mod requests;
mod table;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Fid, PartitionId};
use bb_runtime::Instant;

use crate::context::FileContext;
use crate::drops::Drops;
use crate::eviction::Evictions;
use crate::opens::Opens;
use crate::overwritten::Overwritten;
use crate::records::Records;

#[cfg(test)]
mod tests;

pub(crate) use requests::writes_unclaimed;
pub(crate) use table::ClaimTable;

/// Grants, recalls and breaks the claims on a shard's files.
pub struct Claims {
    ctx: FileContext,
    records: Rc<Records>,
    opens: Rc<Opens>,
    evictions: Rc<Evictions>,
    /// Finishes a fence that has failed.
    drops: Rc<Drops>,
    /// A handover passes these files on with the holders.
    overwritten: Rc<Overwritten>,
    table: Rc<RefCell<ClaimTable>>,
    /// How long clients have to reclaim their opens.
    open_grace: Duration,
}

impl Claims {
    #[expect(clippy::too_many_arguments, reason = "one argument for each field")]
    pub(crate) fn new(
        ctx: FileContext,
        records: Rc<Records>,
        opens: Rc<Opens>,
        evictions: Rc<Evictions>,
        drops: Rc<Drops>,
        overwritten: Rc<Overwritten>,
        table: Rc<RefCell<ClaimTable>>,
        open_grace: Duration,
    ) -> Rc<Self> {
        Rc::new(Self { ctx, records, opens, evictions, drops, overwritten, table, open_grace })
    }

    /// Exempts a file that has just been created from the grace period.
    pub(crate) fn note_created(&self, partition: PartitionId, fid: Fid, now: Instant) {
        self.table.borrow_mut().note_created(partition, fid, now);
    }

    /// Ends a writer's claims, including any that it had at the former primary.
    pub(crate) fn end_writer(&self, fid: Fid, holder: u64) {
        self.table
            .borrow_mut()
            .change_existing(fid, |file| file.end_holder(HolderId(holder), true));
    }
}

/// Identifies one client's use of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HolderId(u64);

impl HolderId {
    /// Stands for all holders of a former primary that no handover has listed. There may be none.
    const UNKNOWN: Self = Self(0);
    /// Stands for all readers of a former primary, if they are too many for its list.
    const FORMER_READERS: Self = Self(u64::MAX);

    /// True if a client may use this id.
    fn is_valid(self) -> bool {
        self != Self::UNKNOWN && self != Self::FORMER_READERS
    }
}
