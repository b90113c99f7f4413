//! The mutants that the simulator must detect, with the scenario and seed that expose each.

use bb_mutants::Mutant;

use crate::scenario::profile::Scenario;
use crate::world::PartialKind;

/// One mutant and where to search for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MutantTarget {
    /// The number of the invariant that the mutant breaks, or the name of the mechanism.
    pub breaks: &'static str,
    /// The mutant's name on the command line.
    pub name: &'static str,
    /// The injected bug.
    pub mutant: Mutant,
    /// The scenario that exposes it.
    pub scenario: Scenario,
    /// The seed that detected it last, at which the search starts. A change of timing can move the
    /// detection to a later one, which the search then prints.
    pub seed: u64,
}

const fn target(
    breaks: &'static str,
    name: &'static str,
    mutant: Mutant,
    scenario: Scenario,
    seed: u64,
) -> MutantTarget {
    MutantTarget { breaks, name, mutant, scenario, seed }
}

/// The catalog.
pub const ALL: &[MutantTarget] = &[
    target("1", "skip-horizon", Mutant::SkipHorizon, Scenario::Away, 232),
    target("1", "drop-sealed-before-commit", Mutant::DropSealedBeforeCommit, Scenario::Away, 26),
    target("2", "free-at-first-release", Mutant::FreeAtFirstRelease, Scenario::Hot, 45),
    target("3", "forget-commit-ids", Mutant::ForgetCommitIds, Scenario::Hot, 41),
    target("3", "skip-reorder-wait", Mutant::SkipReorderWait, Scenario::Net, 30),
    target("4", "give-block-twice", Mutant::FreeByAddress, Scenario::Hot, 0),
    target("4", "free-under-reader", Mutant::FreeUnderReader, Scenario::Calm, 35),
    target("4", "wrong-pg-served", Mutant::WrongPgServed, Scenario::Hot, 47),
    target("4", "free-before-commit", Mutant::FreeBeforeCommit, Scenario::Hot, 0),
    target("5", "trust-any-device", Mutant::TrustAnyDevice, Scenario::Calm, 41),
    target("6", "reuse-timed-out-buffer", Mutant::ReuseTimedOutBuffer, Scenario::Away, 154),
    target("6", "reuse-exposed-buffer", Mutant::ReuseExposedBuffer, Scenario::NodesRdma, 76),
    target("7", "forget-truncate-epoch", Mutant::ForgetTruncateEpoch, Scenario::Calm, 1),
    target("7", "old-size-raise", Mutant::OldSizeRaise, Scenario::Hot, 20),
    target("7", "resend-after-truncate", Mutant::ResendAfterTruncate, Scenario::NodesNet, 10),
    target("8", "retry-twice", Mutant::RetryTwice, Scenario::Net, 9),
    target("8", "forget-name", Mutant::ForgetName, Scenario::Calm, 0),
    target("8", "drop-before-bfs-agreed", Mutant::DropBeforeBfsAgreed, Scenario::Calm, 36),
    target("8", "drop-loose-removal", Mutant::DropLooseRemoval, Scenario::Calm, 60),
    target("8", "trust-directory-fsync", Mutant::TrustDirectoryFsync, Scenario::Names, 1),
    target("9", "mark-clean-changed", Mutant::MarkCleanChanged, Scenario::Hot, 3),
    target("9", "prestage-overwrites", Mutant::PrestageOverwrites, Scenario::Hot, 0),
    target("9", "pack-overwrites", Mutant::PackOverwrites, Scenario::Hot, 157),
    target("10", "ignore-hung-write", Mutant::IgnoreHungWrite, Scenario::Calm, 148),
    target("10", "settle-unproven", Mutant::SettleUnproven, Scenario::Calm, 221),
    target("10", "sync-without-intent", Mutant::SyncWithoutIntent, Scenario::Bfs, 11),
    target("10", "trust-local-lock", Mutant::TrustLocalLock, Scenario::NodesCrash, 0),
    target("11", "drop-dirty-unmounted", Mutant::DropDirtyUnmounted, Scenario::Bfs, 20),
    target("11", "trust-estale", Mutant::TrustEstale, Scenario::Names, 0),
    target("12", "trust-torn-record", Mutant::TrustTornRecord, Scenario::Calm, 15),
    target("12", "ignore-damage", Mutant::IgnoreCorruption, Scenario::Calm, 295),
    target("12", "skip-torn-check", Mutant::SkipTornCheck, Scenario::Power, 76),
    target("13", "ack-before-flush", Mutant::AckBeforeFlush, Scenario::Power, 0),
    target("13", "log-ack-before-durable", Mutant::LogAckBeforeDurable, Scenario::Power, 0),
    target("13", "fsync-before-commit", Mutant::FsyncBeforeCommit, Scenario::Calm, 0),
    target("14", "hold-and-wait", Mutant::HoldAndWait, Scenario::Rot, 12),
    target("15", "forget-unfreed", Mutant::ForgetUnfreed, Scenario::Net, 33),
    target("16", "ignore-budget", Mutant::IgnoreBudget, Scenario::Calm, 59),
    target("17", "ignore-capability", Mutant::IgnoreCapability, Scenario::Calm, 99),
    target("19", "purge-later-writes", Mutant::PurgeLaterWrites, Scenario::Calm, 0),
    target("lease", "serve-without-lease", Mutant::ServeWithoutLease, Scenario::NodesNet, 1),
    target("lease", "skip-lease-wait", Mutant::SkipLeaseWait, Scenario::NodesNet, 12),
    target("fence", "ignore-configuration", Mutant::IgnoreConfiguration, Scenario::NodesNet, 0),
    target("commit", "ack-without-backup", Mutant::AckWithoutBackup, Scenario::NodesCrash, 0),
    target("commit", "backup-acks-early", Mutant::BackupAcksEarly, Scenario::NodesPower, 41),
    target(
        "takeover",
        "take-over-without-all",
        Mutant::TakeOverWithoutAll,
        Scenario::NodesPower,
        34,
    ),
    target("backfill", "fill-half", Mutant::FillHalf, Scenario::NodesCrash, 109),
    target(
        "handover",
        "serve-while-handing-over",
        Mutant::ServeWhileHandingOver,
        Scenario::NodesCalm,
        13,
    ),
    target(
        "1",
        "drop-horizon-at-take-over",
        Mutant::DropHorizonAtTakeOver,
        Scenario::NodesCrash,
        2,
    ),
    target("1", "unknown-after-lost-state", Mutant::UnknownAfterLostState, Scenario::NodesCalm, 11),
    target("quarantine", "trust-abandoned", Mutant::TrustAbandoned, Scenario::NodesCalm, 11),
    target("12", "ignore-short-log", Mutant::IgnoreShortLog, Scenario::NodesPower, 8),
    target("bfs", "ignore-guard", Mutant::IgnoreGuard, Scenario::Bfs, 0),
    target("bfs", "ignore-ctime", Mutant::IgnoreCtime, Scenario::Names, 5),
    target("bfs", "trust-unsettled-time", Mutant::TrustUnsettledTime, Scenario::Names, 5),
    target("bfs", "trust-loose-change", Mutant::TrustLooseChange, Scenario::NodesPower, 0),
    target(
        "shards",
        "end-session-in-first-shard",
        Mutant::EndSessionInFirstShard,
        Scenario::Crash,
        3,
    ),
    target("read", "trust-crc", Mutant::TrustCrc, Scenario::Rot, 1),
    target("read", "send-pages-unseen", Mutant::SendPagesUnseen, Scenario::Rot, 15),
    target("5", "free-assigned-block", Mutant::FreeAssignedBlock, Scenario::RebuildDrain, 0),
    target("5", "trust-old-stub", Mutant::TrustOldStub, Scenario::RebuildNode, 0),
    target("15", "skip-recheck", Mutant::SkipRecheck, Scenario::RebuildReturn, 0),
    target(
        "15",
        "rebuild-without-reserve",
        Mutant::RebuildWithoutReserve,
        Scenario::RebuildFull,
        0,
    ),
    target("repair", "repair-writes-nothing", Mutant::RepairWritesNothing, Scenario::RebuildRot, 0),
    target(
        "liveness",
        "ignore-broken-links",
        Mutant::IgnoreBrokenLinks,
        Scenario::Partial(PartialKind::Link),
        4,
    ),
    target(
        "liveness",
        "ignore-hung-mount",
        Mutant::IgnoreHungMount,
        Scenario::Partial(PartialKind::HungMount),
        4,
    ),
    target(
        "liveness",
        "keep-lock-when-isolated",
        Mutant::KeepLockWhenIsolated,
        Scenario::Partial(PartialKind::Isolated),
        4,
    ),
    target("5", "rebalance-ignores-nodes", Mutant::RebalanceIgnoresNodes, Scenario::SiteGrow, 5),
    target("21", "lose-recall", Mutant::LoseRecall, Scenario::TreesCalm, 0),
    target("21", "late-grant", Mutant::LateGrant, Scenario::TreesHolders, 0),
    target("22", "forget-name-result", Mutant::ForgetNameResult, Scenario::WriteBackFailover, 29),
    target(
        "22",
        "keep-exclusive-lease",
        Mutant::KeepExclusiveLease,
        Scenario::WriteBackFailures,
        0,
    ),
    target(
        "22",
        "late-create-truncates",
        Mutant::LateCreateTruncates,
        Scenario::WriteBackFailures,
        0,
    ),
    target("22", "trust-lost-names", Mutant::TrustLostNames, Scenario::WriteBackFailures, 0),
    target("23", "skip-withdrawal", Mutant::SkipWithdrawal, Scenario::WriteBackFailures, 0),
    target("23", "skip-identity-check", Mutant::SkipIdentityCheck, Scenario::WriteBackFailures, 0),
    target("23", "ignore-old-intent", Mutant::IgnoreOldIntent, Scenario::WriteBackFailures, 0),
    target(
        "23",
        "log-unflushed-handle",
        Mutant::LogUnflushedHandle,
        Scenario::WriteBackFailures,
        1,
    ),
    target("23", "hide-foreign-files", Mutant::HideForeignFiles, Scenario::WriteBackFailures, 0),
    target(
        "23",
        "zeros-for-lost-backing",
        Mutant::ZerosForLostBacking,
        Scenario::WriteBackFailures,
        0,
    ),
    target("23", "keep-removed-files", Mutant::KeepRemovedFiles, Scenario::WriteBackFailures, 0),
    target("26", "own-direct-edit", Mutant::OwnDirectEdit, Scenario::WriteBackRules, 0),
    target("26", "follow-moved-file", Mutant::FollowMovedFile, Scenario::WriteBackRules, 0),
    target(
        "26",
        "follow-moved-directory",
        Mutant::FollowMovedDirectory,
        Scenario::WriteBackRules,
        0,
    ),
    target("26", "trust-root-path", Mutant::TrustRootPath, Scenario::WriteBackRules, 0),
    target("26", "remove-predecessor", Mutant::RemovePredecessor, Scenario::WriteBackRules, 0),
    target("26", "expose-new-data", Mutant::ExposeNewData, Scenario::WriteBackRules, 0),
    target("26", "widen-early", Mutant::WidenEarly, Scenario::WriteBackRules, 0),
    target("26", "undo-direct-chmod", Mutant::UndoDirectChmod, Scenario::WriteBackRules, 0),
    target("26", "publish-for-any-user", Mutant::PublishForAnyUser, Scenario::WriteBackRules, 0),
    target("26", "keep-old-answers", Mutant::KeepOldAnswers, Scenario::WriteBackRules, 0),
    target("26", "retire-staging-twice", Mutant::RetireStagingTwice, Scenario::WriteBackRules, 0),
];

/// Looks a mutant up by its name on the command line.
///
/// # Errors
/// A message that lists all names, or that this build has no mutants.
pub fn find(name: &str) -> Result<Mutant, String> {
    if !cfg!(feature = "mutants") {
        return Err(format!("mutant '{name}' needs a build with the cargo feature `mutants`"));
    }
    ALL.iter().find(|target| target.name == name).map(|target| target.mutant).ok_or_else(|| {
        let names: Vec<&str> = ALL.iter().map(|target| target.name).collect();
        format!("unknown mutant '{name}'; the mutants are {}", names.join(", "))
    })
}
