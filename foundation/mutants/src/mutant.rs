//! The list of mutants. The invariants are in docs/internals/invariants.md.

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Mutant {
    // Block store
    /// Invariant 13: a put is acknowledged before its data is flushed.
    AckBeforeFlush,
    /// Invariant 13: a put is acknowledged although a reset may have dropped its cached data.
    IgnoreCacheLoss,
    /// A stopped device is given up although its blocks cannot be rebuilt.
    GiveUpNeededDevice,
    /// Invariant 4: space is reallocated before the free record is durable.
    GiveBlockTwice,
    /// Invariant 4: a retried free releases the block that now has the old address.
    FreeByAddress,
    /// Invariant 4: space is reallocated while a read of the old block is in flight.
    FreeUnderReader,
    /// Invariant 4: a read of a freed block is served from its old address.
    WrongPgServed,
    /// Invariant 12: recovery trusts blocks whose data may be torn.
    SkipTornCheck,
    /// Invariant 5: a device is accepted without a check of its superblock's identity.
    TrustAnyDevice,
    /// Pages of a chunk are sent with a recomputed checksum, which hides corruption.
    SendPagesUnseen,

    // Partitions
    /// Invariant 7: a commit is applied regardless of its truncate epoch.
    ForgetTruncateEpoch,
    /// Invariant 1: the home partition reports a group as unknown before it logs a horizon.
    SkipHorizon,
    /// Invariant 3: a duplicate commit is applied twice.
    ForgetCommitIds,
    /// Invariant 4: overwritten blocks are freed before the overwriting commit is logged.
    FreeBeforeCommit,
    /// Invariant 2: the home partition frees a group when the first participant releases it.
    FreeAtFirstRelease,
    /// Invariant 15: a member that did not reply counts as having freed its block.
    ForgetUnfreed,
    /// Invariant 16: commits are accepted beyond the metadata budget.
    IgnoreBudget,
    /// Invariant 17: the rights in a capability are not checked.
    IgnoreCapability,

    // Files and namespace
    /// Invariant 8: a retried namespace operation is executed again.
    RetryTwice,
    /// Invariant 10: an in-doubt namespace operation is resolved before its process is fenced.
    SettleUnproven,
    /// Invariant 8: close and fsync do not make a new file's directory entry durable.
    ForgetName,
    /// Invariant 8: fragments are dropped before the BFS has removed the last link.
    DropBeforeBfsAgreed,
    /// Invariant 8: fragments are dropped before the removal of the last link is durable.
    DropLooseRemoval,
    /// Invariant 8: an fsync of a directory is trusted on a BFS where it has no effect.
    TrustDirectoryFsync,
    /// Invariant 7: a size update from before a truncate is applied after it.
    OldSizeRaise,
    /// Invariant 7: a client commits a write after a truncate that removed one of its later writes.
    ResendAfterTruncate,
    /// An out-of-band change on the BFS is ignored, and the old contents are served.
    IgnoreGuard,
    /// Invariant 5: home lets a spare free a block that it has assigned to it.
    FreeAssignedBlock,
    /// Invariant 15: a device that returns does not ask about its confirmed blocks.
    SkipRecheck,
    /// Invariant 5: a reader reports a group as lost without asking home for its members.
    TrustOldStub,
    /// A repair treats a corrupt block like a repeated put, and writes nothing.
    RepairWritesNothing,
    /// Invariant 15: a rebuild cannot use a device's reserve.
    RebuildWithoutReserve,
    /// Invariant 5: rebalancing moves a block to a node that holds another block of its group.
    RebalanceIgnoresNodes,
    /// A device accepts blocks from rebalancing beyond its share.
    RebalanceOverfills,
    /// A change of the ctime alone is ignored, and the old contents are served.
    IgnoreCtime,
    /// A timestamp is trusted although a second change could still leave it the same.
    TrustUnsettledTime,
    /// Invariant 11: ESTALE is taken as proof that a file is gone.
    TrustEstale,
    /// Invariant 8: a request changes the BFS although its partition has moved during a wait.
    ActAsFormerPrimary,
    /// Invariant 6: a read returns while a server can still write into the caller's memory.
    ReturnLentMemoryEarly,
    /// The log records a change on the BFS that a power cut can still undo.
    TrustLooseChange,
    /// Automatic sync and purge process pinned files.
    IgnorePin,
    /// A requested sync or prestage is acknowledged without being logged.
    ForgetQueuedOperation,
    /// Invariant 19: a purge of dirty data is acknowledged first, and drops whatever it finds later.
    PurgeLaterWrites,
    /// Invariant 11: ENOENT from an unmounted BFS is trusted.
    TrustUnmounted,

    // Residency
    /// Invariant 9: a sync marks data clean that was overwritten during the sync.
    MarkCleanChanged,
    /// Invariant 9: prestaged data replaces newer writes.
    PrestageOverwrites,
    /// Invariant 9: repacked data replaces newer writes.
    PackOverwrites,
    /// Invariant 10: a sync writes to the BFS before its intent is logged.
    SyncWithoutIntent,
    /// A sync marks data clean before the BFS has made it durable.
    CleanBeforeBfsFsync,
    /// A sync ignores a write-back error that another sync's fsync of the same file consumed.
    OwnFsyncOnly,
    /// Invariant 10: a previous primary's write counts as finished before its process is fenced.
    IgnoreHungWrite,
    /// Invariant 10: a free lock fences a process, although locks may be node-local.
    TrustLocalLock,
    /// Invariant 10: an isolated server ignores its down notice, and so keeps its lock.
    KeepLockWhenIsolated,
    /// Invariant 10: a server releases its lock while its writes are in the page cache.
    ExitWithoutFlush,
    /// Invariant 11: dirty data is dropped because the BFS is unmounted.
    DropDirtyUnmounted,

    // Membership and replication
    /// A node keeps serving after its lease has expired.
    ServeWithoutLease,
    /// The leader marks a node down before the node's lease has expired.
    SkipLeaseWait,
    /// Invariant 29: a primary commits while the cluster takes its former replicas for complete.
    CommitBesideFormerReplicas,
    /// Invariant 29: a node that returns deletes its former replicas.
    DeleteFormerReplicas,
    /// Invariant 30: a node starts although its log has a lower mark than the BFS.
    TrustOldCopy,
    /// Invariant 30: a node that has started does not check its blocks.
    SkipBlockCheck,
    /// The leader ignores reports of broken links.
    IgnoreBrokenLinks,
    /// An excluded node rejoins while its link is still broken.
    RejoinOverBrokenLink,
    /// A node does not report that its backing mount hangs.
    IgnoreHungMount,
    /// Requests and records of an older configuration are accepted, and a replaced primary keeps
    /// serving.
    IgnoreConfiguration,
    /// A record counts as committed when only the primary has logged it.
    AckWithoutBackup,
    /// A backup acknowledges records before they are durable.
    BackupAcksEarly,
    /// A new primary does not wait for every replica's status.
    TakeOverWithoutAll,
    /// A replica counts as backfilled before it has all records.
    FillHalf,
    /// A primary hands a busy partition over at once and keeps serving it.
    ServeWhileHandingOver,
    /// Invariant 1: a new primary starts with an empty horizon.
    DropHorizonAtTakeOver,
    /// Invariant 1: a partition that lost its state reports groups as unknown.
    UnknownAfterLostState,
    /// A file without a record in an abandoned partition is read from the backing file system.
    TrustAbandoned,
    /// Invariant 12: a log that ends below the committed position is accepted.
    IgnoreShortLog,
    /// A replica installs a delayed snapshot, or one from an earlier tenure.
    InstallStaleSnapshot,

    // Raft
    /// A voter replies before its entries and its vote are durable.
    SendBeforePersist,
    /// A leader completes a read barrier without confirmation from a quorum.
    BarrierWithoutQuorum,
    /// A vote is written only together with entries, so a restarted voter can vote twice in a term.
    ForgetVote,

    // Commit log
    /// Invariant 12: replay accepts a group whose checksum does not match.
    TrustTornRecord,
    /// Invariant 13: a group is acknowledged when its write is submitted.
    LogAckBeforeDurable,
    /// Invariant 12: replay takes corruption for a torn tail.
    IgnoreCorruption,
    /// Invariant 12: groups are written beyond the window that replay searches.
    WriteBeyondWindow,

    // Shards
    /// A shard uses a lease before it has the map under which the lease was granted.
    ShardIgnoresLeaseEpoch,
    /// A stopping node marks itself down before all its shards have ended their lease.
    DownBeforeShardsConfirm,
    /// A failed fsync on the backing file system reaches only the writers of one shard.
    FsyncErrorsPerShard,
    /// The node keeps running after the log ring of a shard other than the first has failed.
    IgnoreFailedRing,
    /// The end of a session reaches only the first shard of each node.
    EndSessionInFirstShard,

    // Transport
    /// Invariant 6: the receive buffer of a timed-out request returns to its pool, and a delayed
    /// reply is still written to it.
    ReuseTimedOutBuffer,
    /// Invariant 6: the receive buffer of a timed-out request returns to its pool while its remote
    /// key is valid.
    ReuseExposedBuffer,

    // Client
    /// Invariant 1: a sealed group's data is dropped before its commit is acknowledged.
    DropSealedBeforeCommit,
    /// Data from members is not checked against its checksums.
    TrustCrc,
    /// Invariant 3: a commit is sent while an earlier overlapping commit is unresolved.
    SkipReorderWait,
    /// Invariant 14: a read waits for more buffers while it holds some.
    HoldAndWait,
    /// fsync returns before the participants have acknowledged the commit.
    FsyncBeforeCommit,
    /// Invariant 24: a strict write returns while its data is still buffered.
    BufferStrictWrite,
    /// Invariant 24: a strict write returns before the file's size includes it.
    SkipStrictSize,
    /// Invariant 24: a strict read uses a cached fragment map.
    CacheStrictMap,
    /// Invariant 24: a strict read uses a cached size.
    CacheStrictSize,

    // Claims
    /// Invariant 27: a holder releases bytes whose data it has not committed.
    ReleaseDirtyClaim,
    /// Invariant 27: a holder releases the end of the file before the size includes it.
    ReleaseBeforeSize,
    /// Invariant 27: a holder keeps its cached fragment map when it gets a claim.
    KeepMapAtGrant,
    /// Invariant 27: a holder uses its claims after their term.
    IgnoreClaimTerm,
    /// Invariant 27: a holder commits in a new epoch without having its claims confirmed.
    CommitUnconfirmed,
    /// Invariant 27: a write does not recall the claims of readers.
    KeepReadClaims,
    /// Invariant 27: a read beyond the size recalls only the claims on its own bytes.
    IgnoreClaimsBeyondSize,
    /// Invariant 27: a write gets its bytes before one that has waited for them.
    OvertakeWaitingWriter,
    /// Invariant 27: a truncate recalls no claims.
    TruncateUnderClaims,
    /// Invariant 27: holders keep buffering while a writer that does not claim has the file open.
    BufferBesideUnclaimed,
    /// Invariant 27: a new primary grants claims before the holders have reclaimed theirs.
    ClaimDuringGrace,
    /// Invariant 27: a silent holder's claims are broken without a fence.
    BreakWithoutFence,
    /// Invariant 27: a fence does not raise the size to the committed data.
    FenceWithoutSize,
    /// Invariant 27: a new primary accepts a reclaim from before a fence.
    ForgetFence,
    /// Invariant 27: a holder that has just been resumed has the claims of a silent one broken.
    BreakWithoutWaiting,
    /// Invariant 27: the time for which a process was suspended counts towards its timeouts.
    TimeOutWhileSuspended,
    /// Invariant 27: a new primary takes a handover's list of holders for empty.
    ForgetFormerHolders,
    /// Invariant 27: a new primary does not fence the holders that no handover has listed.
    ForgetUnknownHolders,
    /// Invariant 27: a holder releases the bytes of a write that another thread has answered.
    IgnorePasses,
    /// Invariant 28: a holder releases bytes whose pages are still cached.
    ReleaseCachedPages,
    /// Invariant 28: a holder keeps its pages after the term of their claims.
    KeepPagesAfterTerm,
    /// Invariant 28: a holder that drops pages waits for one that a waiting read has locked.
    AwaitLockedPage,
    /// Invariant 28: a handover's list omits the readers.
    ForgetFormerReaders,
    /// Invariant 28: a read-only open has the claims of a stopped writer broken.
    BreakForReader,

    // Cached trees
    /// Invariant 21: a holder gets the version of a recall without its keys.
    LoseRecall,
    /// Invariant 21: an answer is granted under the version at the end of its fill, which hides the
    /// recalls during the fill.
    LateGrant,
    /// Invariant 21: a file is removed without regard to the opens of a holder whose lease has expired.
    ForgetAbsentHolder,
    /// Invariant 21: a holder acknowledges a recall without registering its local opens.
    KeepLocalOpens,
    /// Invariant 21: a page includes the answers that have been recalled.
    PageRecalledAnswers,
    /// Invariant 21: a file that enters a tree is cached at once.
    SkipLinger,
    /// Invariant 21: a slow change does not notice that its file has entered a tree.
    TrustOldLocation,
    /// Invariant 21: a directory leaves its tree without a recall of the names below it.
    KeepMovedDirectory,

    // Write-back trees
    /// Invariant 22: a retry of a name operation is executed again.
    ForgetNameResult,
    /// Invariant 22: an access to a directory does not recall its exclusive lease.
    KeepExclusiveLease,
    /// Invariant 22: a change does not end the loan of its directory.
    KeepLoan,
    /// Invariant 22: a directory is lent while a change is in flight.
    LendDuringChange,
    /// Invariant 22: a new primary does not recall the loans of its predecessor.
    ForgetLoans,
    /// Invariant 22: a deferred create that finds a file truncates it.
    LateCreateTruncates,
    /// Invariant 23: a renamed file is replaced on the BFS before it has its new name.
    SkipWithdrawal,
    /// Invariant 23: a pass takes any file under a name for the one that it has published there.
    SkipIdentityCheck,
    /// Invariant 23: a pass ignores the intents of an interrupted one.
    IgnoreOldIntent,
    /// Invariant 23: a backing file's handle is logged before its name is durable.
    LogUnflushedHandle,
    /// Invariant 23: a removed directory with foreign files stays in the staging directory.
    HideForeignFiles,
    /// Invariant 23: a backing file that was deleted directly reads as zeros.
    ZerosForLostBacking,
    /// Invariant 23: the names of an abandoned partition count as removed.
    TrustLostNames,
    /// Invariant 23: a full BFS does not start the removal of published files.
    KeepRemovedFiles,
    /// Invariant 26: a host takes a direct edit for its own write.
    OwnDirectEdit,
    /// Invariant 26: a host changes a backing file wherever it is.
    FollowMovedFile,
    /// Invariant 26: a pass removes names in a directory wherever it is.
    FollowMovedDirectory,
    /// Invariant 26: the text of a root's path leads into its tree.
    TrustRootPath,
    /// Invariant 26: a replaced file is removed before its successor is in place.
    RemovePredecessor,
    /// Invariant 26: new data goes below directories that permit more than in the tree.
    ExposeNewData,
    /// Invariant 26: a directory gets a wider mode before its outdated names have gone.
    WidenEarly,
    /// Invariant 26: a sync undoes a direct chmod.
    UndoDirectChmod,
    /// Invariant 26: a job ignores its caller's permissions.
    PublishForAnyUser,
    /// Invariant 26: the answers of a cached tree never expire.
    KeepOldAnswers,
    /// Invariant 26: several calls retire a user's staging directory at once.
    RetireStagingTwice,

    // Directory leases
    /// Invariant 32: a change does not wait for the leases on its directory.
    SkipDirectoryWait,
    /// Invariant 32: a new primary ignores the leases and holds of its predecessor.
    ForgetDirectoryLeases,
    /// Invariant 32: a change that has outlasted its hold returns at once.
    TrustLapsedHold,
    /// Invariant 32: a lookup takes no lease on the parent.
    SkipParentLease,
    /// Invariant 32: a holder keeps the reply of a lookup that has raced with its own change.
    KeepRacingLookup,
    /// Invariant 32: a rename that has found a file is trusted not to move a directory.
    TrustRenameSource,

    // Staging
    /// Invariant 25: a sync walks its tree only once.
    WalkOnce,

    // Transfer queues
    /// A new primary gives the claims on transfers no fresh lease.
    ExpireClaimsAtTakeOver,
}
