//! One row of [`crate::SETTINGS`]: how a setting is read, changed, checked and logged.

use crate::annex::{Annex, AnnexChange};
use crate::command::{Change, Command, Settings};
use crate::map::ClusterMap;
use crate::policy::Policy;

/// The meaning and the range of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// N+K.
    Geometry,
    /// Deterministic or least-loaded.
    Placement,
    /// A number of metadata backups.
    Backups,
    /// Any other number.
    Count,
    /// A size in MiB.
    Mib,
    /// Milliseconds.
    Millis,
    /// Seconds. Negative: never.
    Seconds,
    /// 1 to 100 percent.
    Share,
    /// Up to 100 percent. Negative: never.
    Threshold,
    /// At least 1 MiB per second.
    Rate,
    /// 1 for on, 0 for off.
    Switch,
}

impl Unit {
    /// Checks a field of [`Policy`].
    pub(crate) fn check(self, name: &str, number: i64) -> Result<(), String> {
        let range = match self {
            Self::Share if !(1..=100).contains(&number) => "1 to 100 %",
            Self::Threshold if number > 100 => "at most 100 %",
            Self::Rate if number < 1 => "at least 1 MiB/s",
            _ => return Ok(()),
        };
        Err(format!("{name} must be {range}"))
    }

    pub(crate) fn describe(self, number: i64) -> String {
        match self {
            _ if number < 0 => "never".to_owned(),
            Self::Geometry | Self::Placement | Self::Backups | Self::Count => number.to_string(),
            Self::Mib => format!("{number} MiB"),
            Self::Millis => format!("{number} ms"),
            Self::Seconds => format!("{number} s"),
            Self::Share | Self::Threshold => format!("{number} %"),
            Self::Rate => format!("{number} MiB/s"),
            Self::Switch => String::from(if number == 0 { "off" } else { "on" }),
        }
    }
}

/// The value of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SettingValue {
    /// Data and parity blocks.
    Geometry(u32, u32),
    /// Whether placement is deterministic.
    Placement(bool),
    /// A number in the setting's [`Unit`], or -1 for never.
    Number(i64),
}

/// Where the cluster map and a change hold a setting.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Storage {
    Geometry,
    Placement,
    Map {
        read: fn(&ClusterMap) -> u32,
        field: fn(&mut Settings) -> &mut Option<u32>,
    },
    Policy {
        read: fn(&Policy) -> i64,
        given: fn(&Policy) -> Option<i64>,
        /// A policy that sets only this field, if the number fits.
        only: fn(i64) -> Option<Policy>,
    },
    Annex {
        read: fn(&Annex) -> i64,
        change: fn(i64) -> AnnexChange,
    },
    Fixed(fn(&ClusterMap) -> i64),
}

/// A setting of the cluster.
#[derive(Debug)]
pub struct Setting {
    /// The name in commands, in JSON and in the log.
    pub name: &'static str,
    /// One line for `--help`.
    pub help: &'static str,
    /// The meaning of its value.
    pub unit: Unit,
    pub(crate) storage: Storage,
}

impl Setting {
    /// Whether only a format can choose the value.
    pub const fn is_fixed(&self) -> bool {
        matches!(self.storage, Storage::Fixed(_))
    }

    /// The value that is in effect.
    pub fn read(&self, map: &ClusterMap, annex: &Annex) -> SettingValue {
        match self.storage {
            Storage::Geometry => SettingValue::Geometry(map.data, map.parity),
            Storage::Placement => SettingValue::Placement(map.deterministic),
            Storage::Map { read, .. } => SettingValue::Number(read(map).into()),
            Storage::Policy { read, .. } => SettingValue::Number(read(&map.policy()).max(-1)),
            Storage::Annex { read, .. } => SettingValue::Number(read(annex).max(-1)),
            Storage::Fixed(read) => SettingValue::Number(read(map)),
        }
    }

    /// The command that sets `value`, or `None` if the setting is fixed or cannot hold it.
    pub fn command(&self, value: SettingValue) -> Option<Command> {
        match (self.storage, value) {
            (Storage::Annex { change, .. }, SettingValue::Number(number)) => {
                i32::try_from(number).is_ok().then(|| Command::annex(change(number)))
            }
            _ => self.change(value).map(Command::new),
        }
    }

    pub(crate) fn change(&self, value: SettingValue) -> Option<Change> {
        let mut new = Settings::default();
        match (self.storage, value) {
            (Storage::Geometry, SettingValue::Geometry(data, parity)) => {
                (new.data, new.parity) = (Some(data), Some(parity));
            }
            (Storage::Placement, SettingValue::Placement(on)) => new.deterministic = Some(on),
            (Storage::Map { field, .. }, SettingValue::Number(number)) => {
                *field(&mut new) = Some(number.try_into().ok()?);
            }
            (Storage::Policy { only, .. }, SettingValue::Number(number)) => {
                return only(number).map(Change::Policy);
            }
            _ => return None,
        }
        Some(Change::Settings(new))
    }

    /// Returns a text such as "lease to 3000 ms" if `change` sets this setting.
    pub fn describe(&self, change: &Change) -> Option<String> {
        let value = match (self.storage, change) {
            (Storage::Geometry, Change::Settings(new)) if new.data.or(new.parity).is_some() => {
                let count = |n: Option<u32>| n.map_or("(unchanged)".to_owned(), |n| n.to_string());
                format!("{}+{}", count(new.data), count(new.parity))
            }
            (Storage::Placement, Change::Settings(new)) => {
                String::from(if new.deterministic? { "deterministic" } else { "least-loaded" })
            }
            (Storage::Map { field, .. }, &Change::Settings(mut new)) => {
                self.unit.describe((*field(&mut new))?.into())
            }
            (Storage::Policy { given, .. }, Change::Policy(new)) => self.unit.describe(given(new)?),
            _ => return None,
        };
        Some(format!("{} to {value}", self.name))
    }
}
