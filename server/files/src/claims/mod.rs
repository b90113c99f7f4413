//! Claims on byte ranges, which keep the writers of a file coherent. The primary of the file's
//! record keeps them in memory. See invariant 27 (claims) and decision 74.
//!
//! | module | purpose |
//! |---|---|
//! | `requests` | the requests of holders |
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
}
