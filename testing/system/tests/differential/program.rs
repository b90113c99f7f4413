//! The steps of a program, and their text form.

use std::fmt;

/// The files of a program. Only one of the two directories exists at a time.
pub const NAMES: &[&str] = &["a", "b", "c", "d/f", "e/f"];
pub const PROCESSES: &[&str] = &["p0", "p1", "p2", "p3"];
pub const DESCRIPTORS: &[&str] = &["fd0", "fd1", "fd2", "fd3"];
pub const MAPPINGS: &[&str] = &["map0", "map1"];
/// How a process reaches the buffer. `preload+mount` uses the first mount.
pub const ACCESSES: &[&str] = &["mount", "mount2", "preload", "preload+mount"];
pub const ENDINGS: &[&str] =
    &["exit", "_exit", "abort", "crash", "handler", "SIGTERM", "SIGINT", "SIGPIPE", "SIGKILL"];
/// Ways to read a file. `sparse` skips the holes that lseek(2) reports, and the last two map it.
pub const READS: &[&str] = &["dense", "sparse", "shared", "private"];
pub const MODES: &[&str] = &["rdonly", "wronly", "rdwr"];
/// The modes of fallocate(2) that clear a range. Only the last one extends the file.
pub const ZEROINGS: &[&str] = &["punch", "keep", "extend"];
/// Bit `n` of an argument stands for flag `n`.
pub const FLAGS: &[&str] = &["creat", "excl", "trunc", "append", "cloexec", "sync"];
pub const CREAT: usize = 1;
pub const EXCL: usize = 2;
pub const TRUNC: usize = 4;
pub const APPEND: usize = 8;
pub const CLOEXEC: usize = 16;
/// The number of records that each process of a race writes.
pub const RACE_RECORDS: usize = 6;
/// The smallest region, so that small files span several partitions.
pub const REGION_BYTES: usize = 1 << 20;
/// The length of every mapping. No file gets larger.
pub const FILE_BYTES_MAX: usize = 8 << 20;

/// The type of an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Argument {
    /// An index into these words.
    Word(&'static [&'static str]),
    Flags,
    Offset,
    Length,
    /// Selects the data that is written, or another value without a meaning.
    Tag,
}

use Argument::{Flags, Length, Offset, Tag, Word};
const P: Argument = Word(PROCESSES);
const FD: Argument = Word(DESCRIPTORS);
const MAP: Argument = Word(MAPPINGS);
const NAME: Argument = Word(NAMES);
const WAIT: Argument = Word(&["nowait", "wait"]);
const SWITCH: Argument = Word(&["off", "on"]);

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident $weight:literal [$($argument:expr),*],)*) => {
        /// What a step does. If its first argument is a process, interpreter.c implements it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Op { $($(#[$doc])* $name,)* }

        impl Op {
            /// Every operation, and its relative frequency.
            pub const ALL: &[(Self, usize)] = &[$((Self::$name, $weight),)*];

            pub const fn arguments(self) -> &'static [Argument] {
                match self { $(Self::$name => &[$($argument),*],)* }
            }
        }
    };
}

operations! {
    Start 6 [P, Word(ACCESSES)],
    Fork 8 [P, P],
    Spawn 3 [P, P],
    Exec 4 [P],
    Setuid 1 [P],
    End 9 [P, Word(ENDINGS)],
    Open 40 [P, FD, NAME, Word(MODES), Flags],
    Close 16 [P, FD],
    Dup 5 [P, FD, FD],
    SetAppend 3 [P, FD, SWITCH],
    Write 30 [P, FD, Length, Tag],
    Pwrite 24 [P, FD, Offset, Length, Tag],
    /// Two processes write equal records at once, by appending or through one description.
    Race 8 [P, FD, Length, Tag, P, FD],
    /// copy_file_range(2), from the first descriptor to the second.
    Copy 5 [P, FD, Offset, Length, FD, Offset],
    Read 10 [P, FD, Length],
    Pread 14 [P, FD, Offset, Length],
    /// Reads the whole file.
    ReadAll 24 [P, FD, Word(READS)],
    Seek 4 [P, FD, Offset],
    SeekEnd 4 [P, FD],
    Tell 5 [P, FD],
    Ftruncate 6 [P, FD, Offset],
    Allocate 2 [P, FD, Offset],
    Zero 6 [P, FD, Offset, Length, Word(ZEROINGS)],
    /// Opens a file with `O_TMPFILE`.
    Tmpfile 5 [P, FD, Word(&["wronly", "rdwr"])],
    /// Gives a descriptor's file a name, with linkat(2).
    Flink 8 [P, FD, NAME],
    Fsync 7 [P, FD],
    Fstat 9 [P, FD],
    Fchmod 2 [P, FD, Tag],
    SetMtime 3 [P, FD, Tag],
    Mtime 5 [P, FD],
    /// Waits for a lock that no other process holds.
    Lock 3 [P, FD],
    /// Asks for a lock that another process holds.
    TryLock 2 [P, FD],
    Unlock 2 [P, FD],
    Map 10 [P, FD, MAP, Word(&["readonly", "writable"])],
    Store 18 [P, MAP, Offset, Length, Tag],
    Load 12 [P, MAP, Offset, Length],
    Msync 2 [P, MAP],
    Unmap 3 [P, MAP],
    /// Opens, reads and closes a file.
    Cat 14 [P, NAME],
    Stat 8 [P, NAME],
    Truncate 3 [P, NAME, Offset],
    Rename 7 [P, NAME, NAME],
    Link 5 [P, NAME, NAME],
    Unlink 4 [P, NAME],
    MoveDirectory 2 [P],
    List 1 [P],
    /// Reads a part of the directory, and keeps the position.
    Telldir 1 [P, Tag],
    Seekdir 2 [P],
    /// Tests whether a descriptor and a name are the same file.
    Same 3 [P, FD, NAME],
    /// Tests whether a file and its backing file are the same file.
    SameAsBacking 1 [P, NAME],
    /// Syncs and purges an open file, whose times must not change.
    KeepsTimes 3 [P, FD, NAME],
    Sync 8 [NAME, WAIT],
    Purge 6 [NAME, WAIT],
    Prestage 3 [NAME, WAIT],
    /// Queues a sync, and then a purge that includes dirty data, as `ime-ctl` does.
    Evict 6 [NAME, WAIT],
    Pin 2 [NAME, SWITCH],
    /// Syncs a file, and compares its backing file.
    Backing 3 [NAME],
    /// Waits until background write-back has made all writes visible to another client.
    Settle 1 [NAME],
    /// Makes automatic sync and purge run all the time.
    LowThresholds 0 [],
    /// Drops dirty data, to show that the comparison detects a loss.
    Discard 0 [NAME],
}

impl Op {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// True if the first argument is the process that takes the step.
    pub fn has_process(self) -> bool {
        self.arguments().first() == Some(&P)
    }

    /// True if the second argument is a descriptor that must be open.
    pub fn has_descriptor(self) -> bool {
        !matches!(self, Self::Open | Self::Tmpfile) && self.arguments().get(1) == Some(&FD)
    }

    pub fn has_name(self) -> bool {
        self.arguments().contains(&NAME)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    pub op: Op,
    /// Unused arguments are 0.
    pub arguments: [usize; 6],
}

impl Step {
    pub fn new(op: Op, values: &[usize]) -> Self {
        let mut arguments = [0; 6];
        arguments[..values.len()].copy_from_slice(values);
        Self { op, arguments }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let name = words.next()?;
        let (op, _) = Op::ALL.iter().find(|(op, _)| op.name() == name)?;
        let index = |list: &[&str], word: &str| list.iter().position(|known| *known == word);
        let values = op.arguments().iter().map(|argument| match (argument, words.next()?) {
            (Word(list), word) => index(list, word),
            (Flags, "-") => Some(0),
            (Flags, word) => word.split(',').map(|flag| Some(1 << index(FLAGS, flag)?)).sum(),
            (_, word) => word.parse().ok().filter(|number| *number <= FILE_BYTES_MAX),
        });
        let values: Vec<usize> = values.collect::<Option<_>>()?;
        words.next().is_none().then(|| Self::new(*op, &values))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.op.name())?;
        for (argument, value) in self.op.arguments().iter().zip(self.arguments) {
            match argument {
                Word(list) => write!(out, " {}", list[value])?,
                Flags if value == 0 => write!(out, " -")?,
                Flags => {
                    let set = (0..FLAGS.len()).filter(|bit| value & (1 << bit) != 0);
                    write!(out, " {}", set.map(|bit| FLAGS[bit]).collect::<Vec<_>>().join(","))?;
                }
                _ => write!(out, " {value}")?,
            }
        }
        Ok(())
    }
}

/// Parses steps that are separated by semicolons or line ends.
pub fn parse(text: &str) -> Vec<Step> {
    let steps = text.split([';', '\n']).filter(|step| !step.trim().is_empty());
    steps.map(|step| Step::parse(step).unwrap_or_else(|| panic!("invalid step: {step}"))).collect()
}

pub fn text(program: &[Step]) -> String {
    program.iter().map(Step::to_string).collect::<Vec<_>>().join("; ")
}
