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
#[cfg(test)]
mod tests;

pub(crate) use requests::writes_unclaimed;
pub(crate) use table::ClaimTable;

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
