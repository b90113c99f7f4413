//! Display names of mutations. The matches are exhaustive, so every new mutation gets a name.

use crate::Mutation;
use crate::file::FileChange;
use crate::names::mutation::NameChange;
use crate::pg::mutation::PgMutation;
use crate::region::mutation::RegionMutation;
use crate::session::SessionChange;
use crate::transfers::Step;

/// The name of a record that cannot be decoded. Replay reports the reason.
pub const UNKNOWN: &str = "unreadable";

/// The name under which `bbd log-inspect` and the format document list a mutation.
pub const fn name_of(mutation: &Mutation) -> &'static str {
    match mutation {
        Mutation::Pg(pg) => match pg {
            PgMutation::Commit(_) => "pg commit",
            PgMutation::Commits(_) => "pg commits",
            PgMutation::Cancel { .. } => "pg cancel",
            PgMutation::Horizon { .. } => "pg horizon",
            PgMutation::Release { .. } => "pg release",
            PgMutation::ReleaseAcked { .. } => "pg release acked",
            PgMutation::Freed { .. } => "pg freed",
            PgMutation::Restore { .. } => "pg restore",
            PgMutation::Repair(_) => "pg repair",
        },
        Mutation::Region(region) => match region {
            RegionMutation::Truncate { .. } => "region truncate",
            RegionMutation::TruncateDone { .. } => "region truncate done",
            RegionMutation::SyncBegin { .. } => "region sync begin",
            RegionMutation::SyncEnd { .. } => "region sync end",
            RegionMutation::ProcessFenced { .. } => "region process gone",
            RegionMutation::StageBegin { .. } => "region stage begin",
            RegionMutation::StageEnd { .. } => "region stage end",
            RegionMutation::Purge { .. } => "region purge",
            RegionMutation::Drop { .. } => "region drop",
            RegionMutation::Evict { .. } => "region evict",
            RegionMutation::Open { .. } => "region open",
            RegionMutation::DropLost { .. } => "region drop lost",
            RegionMutation::MarkUnknown { .. } => "region mark unknown",
            RegionMutation::Mark { .. } => "region mark",
        },
        Mutation::File(file) => file_change(&file.change),
        Mutation::Name(name) => match name.change {
            Some(NameChange::Transact(_)) => "name transaction",
            Some(NameChange::Finish(_)) => "name finish",
            Some(NameChange::Resolve(_)) => "name resolve",
            Some(NameChange::Acknowledge(_)) => "name acknowledge",
            Some(NameChange::Forget(_)) => "name forget sessions",
            Some(NameChange::Local(_)) => "inode change",
            Some(NameChange::Discard(_)) => "tree discard",
            None => UNKNOWN,
        },
        Mutation::Transfer(transfer) => match transfer.step {
            Some(Step::Submit(_)) => "transfer submit",
            Some(Step::Change(_)) => "transfer change",
            Some(Step::SetPolicy(_)) => "transfer policy",
            Some(Step::Claim(_)) => "transfer claim",
            Some(Step::Finish(_)) => "transfer finish",
            Some(Step::Skip(_)) => "transfer skip",
            Some(Step::Sweep(())) => "transfer sweep",
            Some(Step::Piece(_)) => "transfer piece",
            None => UNKNOWN,
        },
        Mutation::Session(session) => match session.change {
            SessionChange::Open(_) => "session open",
            SessionChange::Begin { .. } => "session begin",
            SessionChange::End { .. } => "session end",
            SessionChange::Resume { .. } => "session resume",
            SessionChange::Abort { .. } => "session undone",
            SessionChange::RemovalNotified { .. } => "session gone told",
            SessionChange::Usage(_) => "job usage",
            SessionChange::Close => "session close",
            SessionChange::BlanketCreate { .. } => "session standing intent",
            SessionChange::BlanketCreateEnd { .. } => "session standing intent end",
        },
    }
}

const fn file_change(change: &FileChange) -> &'static str {
    match change {
        FileChange::Create { .. } => "file meet",
        FileChange::Register { .. } => "file register",
        FileChange::RaiseSize { .. } => "file raise",
        FileChange::Append { .. } => "file append",
        FileChange::AppendUpTo { .. } => "file append up to",
        FileChange::TruncateBegin { .. } => "file truncate begin",
        FileChange::Fence { .. } => "file fence",
        FileChange::TruncateResume { .. } => "file truncate resume",
        FileChange::TruncateDone { .. } => "file truncate done",
        FileChange::SetStamp { .. } => "file set guard",
        FileChange::Rebase { .. } => "file rebase",
        FileChange::SyncBegin { .. } => "file sync begin",
        FileChange::SyncEnd { .. } => "file sync end",
        FileChange::SetConflict { .. } => "file set conflict",
        FileChange::SetPinned { .. } => "file set pinned",
        FileChange::SetHidden { .. } => "file set hidden",
        FileChange::DropBegin => "file drop begin",
        FileChange::DropEnd => "file drop end",
        FileChange::Evict => "file forget",
        FileChange::KeepTimes { .. } => "file keep times",
        FileChange::SetCleanCtime { .. } => "file set clean ctime",
        FileChange::SetPath { .. } => "file set path",
        FileChange::SetDeleted => "file set deleted",
        FileChange::SetLocked => "file set locked",
        FileChange::Enqueue(_) => "file enqueue",
        FileChange::Dequeue { .. } => "file dequeue",
        FileChange::Restore { .. } => "file restore",
        FileChange::Identify { .. } => "file identify",
        FileChange::SetSynced { .. } => "file set synced",
        FileChange::EvictWithRegions => "file evict with regions",
        FileChange::SetOwner(_) => "file set owner",
        FileChange::SetEmptied => "file set emptied",
        FileChange::Retain { .. } => "file retain",
        FileChange::Release => "file release",
        FileChange::SetKept { .. } => "file set kept",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::name_of;
    use crate::Mutation;
    use crate::fuzz_tests::sample_history;

    /// Parses the mutation tables of the format document into (table, kind) -> (name, size).
    fn documented() -> BTreeMap<(u8, u8), (String, String)> {
        let page =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/format-partitions.md");
        let page = std::fs::read_to_string(page).expect("the page");
        let (mut table, mut rows) = (None, BTreeMap::new());
        for line in page.lines() {
            if let Some(title) = line.strip_prefix("### Table ") {
                table = title.split(':').next().and_then(|number| number.parse().ok());
            } else if line.starts_with('#') {
                table = None;
            }
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            if let (Some(table), [_, kind, name, size, ..]) = (table, cells.as_slice())
                && let Ok(kind) = kind.parse()
                && let Some(name) = Some(*name).filter(|name| !name.contains("bytes"))
                && cells.len() == 6
            {
                rows.insert((table, kind), ((*name).to_owned(), (*size).to_owned()));
            }
        }
        rows
    }

    /// Offset of the kind byte in the body.
    fn kind_at(table: u8) -> usize {
        [0, 0, 16, 8][usize::from(table) - 1]
    }

    #[test]
    fn documented_kinds_and_sizes_match_the_code() {
        let documented = documented();
        let mut seen = BTreeSet::new();
        for mutation in sample_history() {
            let (table, body) = (mutation.table() as u8, mutation.encode_body());
            let kind = body[kind_at(table)];
            let (name, size) =
                documented.get(&(table, kind)).unwrap_or_else(|| panic!("{mutation:?}"));
            assert_eq!(name, name_of(&mutation), "table {table}, kind {kind}");
            let sizes = size.split(" or ").map(str::parse).collect::<Result<Vec<usize>, _>>();
            if let Ok(sizes) = sizes {
                assert!(sizes.contains(&body.len()), "{name}: {} bytes", body.len());
            }
            seen.insert((table, kind));
        }
        assert_eq!(seen, documented.keys().copied().collect(), "all of them, and no other");
        // The code must not accept any undocumented kind.
        for table in 1..=4 {
            let next = 1 + documented.keys().filter(|(of, _)| *of == table).count();
            let mut body = vec![0; 200];
            body[kind_at(table)] = u8::try_from(next).expect("few kinds");
            let error = Mutation::decode_body(table, &body).expect_err("not a kind").to_string();
            assert!(error.contains("mutation") || error.contains("change"), "{table}: {error}");
        }
        assert!(Mutation::decode_body(6, &[0; 200]).is_err(), "a sixth table");
    }
}
