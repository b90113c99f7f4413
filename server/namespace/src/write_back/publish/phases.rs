//! The phases of a round, and their transitions.
//!
//! | phase | work | next |
//! |---|---|---|
//! | `Repair` | forks the inodes that the last round found displaced | `Scan`; in the first round of a sync of single files, `Name` |
//! | `Scan` | reads the outdated entries | `Remove` |
//! | `Remove` | plain removals, which free space for the rest | `Rename` |
//! | `Rename` | renamed and replaced files, and the remaining directories | `Forget` |
//! | `Forget` | discards the deleted inodes that have left all their names | `Name` |
//! | `Name` | the names of the jobs' own inodes and their ancestors | `Verify` if the agenda asks for it; `Build` if a job covers a directory; else `Widen` |
//! | `Verify` | checks the names that are published already, and syncs their files | `Build` |
//! | `Build` | new directories with their contents, as staged subtrees | `Place` |
//! | `Place` | the other new names | `Attributes` |
//! | `Attributes` | new attributes, apart from wider modes of directories | `Widen` |
//! | `Widen` | those modes, where no outdated name is left below them | the end |

use std::collections::BTreeSet;

/// See the module's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Repair,
    Scan,
    Remove,
    Rename,
    Forget,
    Name,
    Verify,
    Build,
    Place,
    Attributes,
    Widen,
}

/// The input of a round, which does not change during it.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the inputs are independent")]
pub(super) struct Agenda {
    /// The number of earlier rounds.
    pub number: u32,
    /// A job covers all names below a directory.
    pub walks: bool,
    /// The published names below the directories of the jobs must be checked.
    pub verifies: bool,
    /// The names of an interrupted pass are completed too.
    pub recovers: bool,
    /// The BFS is full, so all users' plain removals go, also from names that have a new file.
    pub frees_space: bool,
    /// The inodes whose backing files were not in their places.
    pub repairs: BTreeSet<u64>,
    /// The directories whose outdated names keep a wider mode from being published.
    pub clears: BTreeSet<u64>,
    /// The directories that wait for such a mode.
    pub widens: BTreeSet<u64>,
}

pub(super) enum RoundOutcome {
    /// Each name is published, or has failed.
    Settled,
    Again(Agenda),
}

impl Agenda {
    /// The agenda of the next round, before this one adds to it.
    pub fn successor(&self) -> Self {
        Self {
            number: self.number + 1,
            walks: self.walks,
            recovers: self.recovers,
            frees_space: self.frees_space,
            ..Self::default()
        }
    }
}

impl Phase {
    pub const fn next(self, agenda: &Agenda) -> Option<Self> {
        // The sync of a new file should not ask all partitions.
        let scans = agenda.number > 0 || agenda.walks || agenda.recovers || agenda.frees_space;
        match self {
            Self::Repair if scans => Some(Self::Scan),
            Self::Scan => Some(Self::Remove),
            Self::Remove => Some(Self::Rename),
            Self::Rename => Some(Self::Forget),
            Self::Repair | Self::Forget => Some(Self::Name),
            Self::Name if agenda.verifies => Some(Self::Verify),
            Self::Verify => Some(Self::Build),
            Self::Name if agenda.walks => Some(Self::Build),
            Self::Build => Some(Self::Place),
            Self::Place => Some(Self::Attributes),
            Self::Name | Self::Attributes => Some(Self::Widen),
            Self::Widen => None,
        }
    }
}
