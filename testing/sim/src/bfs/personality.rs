//! The ways in which real backing file systems differ. Each run draws its own combination.

use std::time::Duration;

/// How long Lustre keeps the locks of a node that has lost power.
pub const EVICTION_TIME: Duration = Duration::from_secs(150);

/// What a file's handle consists of. Inode numbers are always reused at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HandleShape {
    /// Inode number and generation, as on ext4, XFS and Lustre.
    #[default]
    Generation,
    /// The inode number alone. Only the birth time tells a new file from a deleted one.
    BirthTime,
    /// A long handle without a birth time, as on NFS and BeeGFS. The kernel's handle of such a file
    /// changes when it moves, so a rename that bypasses the servers makes the file unreachable
    /// until it is looked up by name again.
    Opaque,
}

/// The lasting properties of a file system. The default behaves as ext4 does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct Personality {
    /// Timestamps are whole seconds, as on Lustre.
    pub whole_seconds: bool,
    /// An fsync of a directory and a syncfs succeed without effect, as on Lustre 2.16 and later.
    pub ignores_directory_fsync: bool,
    /// A rename with flags fails with `EINVAL`, as on Lustre, BeeGFS and NFS.
    pub lacks_rename_flags: bool,
    /// Setting an attribute `user.*` fails, as with Lustre's default mount options.
    pub lacks_user_xattrs: bool,
    /// The shape of handles.
    pub handles: HandleShape,
    /// Files belong to another project than the private directory, so they cannot be linked there.
    pub has_projects: bool,
    /// The first server that loses power keeps its lock for [`EVICTION_TIME`]. Later ones do not,
    /// because each such wait lengthens the run.
    pub evicts_slowly: bool,
}

impl Personality {
    /// Draws the properties independently, apart from three of Lustre's.
    pub(super) fn draw(random: &mut fastrand::Rng) -> Self {
        let shapes = [HandleShape::Generation, HandleShape::BirthTime, HandleShape::Opaque];
        let whole_seconds = random.u8(..3) == 0;
        let is_lustre = random.u8(..3) == 0;
        Self {
            whole_seconds,
            ignores_directory_fsync: is_lustre,
            lacks_rename_flags: is_lustre,
            lacks_user_xattrs: is_lustre,
            handles: shapes[usize::from(random.u8(..3))],
            has_projects: random.u8(..3) == 0,
            evicts_slowly: random.u8(..3) == 0,
        }
    }

    /// The resolution of timestamps, in nanoseconds.
    pub(super) const fn granularity_ns(self) -> i64 {
        if self.whole_seconds { 1_000_000_000 } else { 1 }
    }

    /// Rounds a time down to the resolution of timestamps.
    pub(super) fn round(self, time_ns: i64) -> i64 {
        time_ns - time_ns.rem_euclid(self.granularity_ns())
    }
}
