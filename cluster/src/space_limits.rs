//! The limits on data that cannot be evicted: pinned, kept and scratch data. See decision 79.

use std::collections::BTreeMap;

use prost::Message;

use crate::annex::Annex;
use crate::map::ClusterMap;

/// By default, one user gets the limit of all users divided by this. Shared tables follow the same
/// rule.
pub const USER_SHARE_DIVISOR: u64 = 4;
/// The most users with a limit of their own.
const USERS_MAX: usize = 4_096;

/// The administrators' settings.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SpaceLimits {
    /// The setting `keep-share`: the limit of all users together, in percent of the buffer.
    #[prost(uint32, optional, tag = "1", default = "50")]
    pub percent: Option<u32>,
    /// The users whose limits differ from the default, in bytes.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    pub users: BTreeMap<u32, u64>,
}

/// See [`crate::AnnexChange::UserLimit`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UserLimit {
    /// The user.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The new limit, or `None` for the default.
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
}

/// An amount for all users together, and for one of them.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Shares {
    /// For all users.
    #[prost(uint64, tag = "1")]
    pub all: u64,
    /// For the one user.
    #[prost(uint64, tag = "2")]
    pub user: u64,
}

impl Shares {
    /// The limits of a table with this capacity. Root may use all of it.
    pub const fn of_table(all: u64, uid: u32) -> Self {
        Self { all, user: if uid == 0 { all } else { all / USER_SHARE_DIVISOR } }
    }

    /// Sums amounts by user, for the user `uid`.
    pub fn sum(uid: u32, amounts: impl Iterator<Item = (u32, u64)>) -> Self {
        amounts.fold(Self::default(), |sum, (owner, amount)| Self {
            all: sum.all.saturating_add(amount),
            user: sum.user.saturating_add(if owner == uid { amount } else { 0 }),
        })
    }

    /// The differences, or zero.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self { all: self.all.saturating_sub(other.all), user: self.user.saturating_sub(other.user) }
    }

    /// As room: the amount that the user can add.
    pub fn least(self) -> u64 {
        self.all.min(self.user)
    }
}

impl SpaceLimits {
    pub(crate) fn set_percent(&mut self, percent: i64) -> Result<(), String> {
        crate::Unit::Share.check("keep-share", percent)?;
        self.percent = u32::try_from(percent).ok();
        Ok(())
    }

    pub(crate) fn set_user(&mut self, limit: UserLimit) -> Result<(), String> {
        match limit.bytes {
            Some(bytes) => self.users.insert(limit.uid, bytes),
            None => self.users.remove(&limit.uid),
        };
        if self.users.len() > USERS_MAX {
            return Err(format!("at most {USERS_MAX} users can have a limit of their own"));
        }
        Ok(())
    }
}

impl Annex {
    /// The value of the setting `keep-share`.
    pub fn keep_percent(&self) -> u32 {
        self.space_limits
            .as_ref()
            .map_or_else(|| SpaceLimits::default().percent(), SpaceLimits::percent)
    }

    /// The limits that apply to a user, in bytes without parity.
    pub fn space_limits_of(&self, map: &ClusterMap, uid: u32) -> Shares {
        let all = u128::from(map.data_bytes()) * u128::from(self.keep_percent()) / 100;
        let default = Shares::of_table(u64::try_from(all).unwrap_or(u64::MAX), uid);
        let own = self.space_limits.as_ref().and_then(|limits| limits.users.get(&uid));
        Shares { user: own.copied().unwrap_or(default.user), ..default }
    }

    /// The user and the reserved bytes of each keep and each scratch directory.
    pub fn reservations(&self) -> impl Iterator<Item = (u32, u64)> {
        let keeps =
            self.keeps.iter().filter_map(|keep| Some((keep.user.uid, keep.reserved?.bytes)));
        let scratch =
            self.all_trees().filter_map(|tree| Some((tree.uid, tree.scratch()?.size_bytes)));
        keeps.chain(scratch)
    }
}
