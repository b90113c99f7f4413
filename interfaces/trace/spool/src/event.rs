//! The things that a process records.

macro_rules! operations {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// A kind of event. Traces store its position, so a new one goes last.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Operation {
            #[default]
            $($(#[$doc])* $variant,)*
        }

        impl Operation {
            /// All kinds, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in reports.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }
        }
    };
}

operations! {
    /// open(2), fopen(3), opendir(3) and their relatives.
    Open "open",
    /// The close of a descriptor.
    Close "close",
    /// Any form of read, and the source's side of a copy.
    Read "read",
    /// Any form of write, and the target's side of a copy.
    Write "write",
    /// lseek(2). The offset is the new one.
    Seek "seek",
    /// The `stat` family, and the reading of a link or of extended attributes.
    Stat "stat",
    /// The `access` family.
    Access "access",
    /// fsync(2), fdatasync(2), msync(2) and sync_file_range(2).
    Sync "sync",
    /// The offset is the new size.
    Truncate "truncate",
    /// fallocate(2).
    Allocate "allocate",
    /// mmap(2) of a file.
    Map "map",
    /// flock(2), lockf(3) and the locks of fcntl(2).
    Lock "lock",
    /// The removal of a file or a directory.
    Remove "remove",
    /// The name is the old one.
    Rename "rename",
    /// mkdir(2).
    Mkdir "mkdir",
    /// A hard or symbolic link. The name is the new one.
    Link "link",
    /// The reading of one entry of a directory.
    List "list",
    /// A change of the mode, the owner, the times or an extended attribute.
    SetAttributes "setattr",
    /// The cache has loaded a page that the program waits for.
    CacheLoad "cache_load",
    /// The cache has loaded a page ahead of the program.
    CachePrefetch "cache_prefetch",
    /// The cache has written dirty data.
    CacheStore "cache_store",
    /// A page has left the cache.
    CacheEvict "cache_evict",
    /// For the collector: the process with the id in `offset` starts the named program.
    Exec "exec",
    /// For the collector: a descriptor has gone without a call of its own.
    Forget "forget",
    /// For the collector: the process uses the named interface, whose I/O the tracer cannot see.
    Unseen "unseen",
    /// For the collector: the process exits, and waits until its events are stored.
    Flush "flush",
    /// aio_suspend(3) for a read.
    ReadWait "read_wait",
    /// aio_suspend(3) for a write or a sync.
    WriteWait "write_wait",
}

impl Operation {
    /// The kind with this number, if this release knows it.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.get(number as usize).copied()
    }

    /// True for the work of the cache, which is no call of the program.
    pub const fn is_of_cache(self) -> bool {
        matches!(self, Self::CacheLoad | Self::CachePrefetch | Self::CacheStore | Self::CacheEvict)
    }
}

/// One call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The kind.
    pub operation: Operation,
    /// 0 after a success.
    pub errno: u16,
    /// The kernel's id of the thread.
    pub thread: u32,
    /// Stands for the name of the first event that had this number. With 0, the event has its own
    /// name.
    pub file: u32,
    /// By `CLOCK_MONOTONIC`.
    pub start_ns: u64,
    /// The time in the call.
    pub duration_ns: u64,
    /// The position in the file.
    pub offset: u64,
    /// The bytes that the program has asked for.
    pub requested: u64,
    /// The bytes that were transferred.
    pub bytes: u64,
}
