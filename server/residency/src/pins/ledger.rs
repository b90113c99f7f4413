//! Sums the pins that the shards report. It stores nothing, because each shard with pins reports again
//! within a second.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bb_cluster::{IndexedAnnex, Shares};
use bb_files::FileContext;
use bb_health::text::bytes;
use bb_proto::pins::{LEDGER_PARTITION, PinReply, PinReport, Pins};
use bb_proto::{Failure, Kind};
use bb_runtime::Instant;

/// The partitions of a failed node have other primaries by then, which report their pins.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The room for data that cannot be evicted, as one user has it.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// The user.
    pub uid: u32,
    /// The limits.
    pub limits: Shares,
    /// The part of them that keeps and scratch directories have reserved.
    pub reserved: Shares,
    /// The part that pins take.
    pub pinned: Shares,
}

impl Room {
    fn without_pins(ctx: &FileContext, annex: &IndexedAnnex, uid: u32) -> Self {
        let map = ctx.shared.map();
        let limits = match ctx.bfs.is_single_user() {
            true => Shares { all: map.data_bytes(), user: map.data_bytes() },
            false => annex.space_limits_of(&map, uid),
        };
        let reserved = annex.reserved_by_user().iter().map(|(uid, bytes)| (*uid, *bytes));
        Self { uid, limits, reserved: Shares::sum(uid, reserved), pinned: Shares::default() }
    }

    /// The bytes that are left.
    pub const fn left(&self) -> Shares {
        self.limits.minus(self.reserved).minus(self.pinned)
    }

    /// The same room without a reservation of the user, which a new one is to replace.
    #[must_use]
    pub const fn without(self, bytes: u64) -> Self {
        Self { reserved: self.reserved.minus(Shares { all: bytes, user: bytes }), ..self }
    }

    /// Gives the figures for a request that does not fit.
    pub fn describe_shortage(&self, needed_bytes: u64) -> String {
        let left = self.left();
        let (limit, holder) = match left.user < left.all {
            true => (self.limits.user, format!("user {}", self.uid)),
            false => (self.limits.all, "all users together".to_owned()),
        };
        format!(
            "it needs {}, and {} are left of the {} that {holder} may have in pinned, kept and \
             scratch data",
            bytes(needed_bytes),
            bytes(left.least()),
            bytes(limit)
        )
    }

    /// Checks that a request fits.
    ///
    /// # Errors
    /// `ENOSPC` with the figures.
    pub fn check(&self, needed_bytes: u64) -> Result<(), Failure> {
        if needed_bytes <= self.left().least() {
            return Ok(());
        }
        let why =
            format!("{}{}", bb_proto::pins::LIMIT_DETAIL, self.describe_shortage(needed_bytes));
        Err(Failure::errno(libc::ENOSPC, why))
    }
}

/// The present room of a user.
///
/// # Errors
/// The ledger is unavailable.
pub async fn room_of(ctx: &FileContext, uid: u32) -> Result<Room, Failure> {
    let mut pinned = Shares::default();
    if ctx.shared.annex().has_format_24() {
        let query = PinReport { uid: Some(uid), ..PinReport::default() };
        let reply: PinReply = ctx.call(Kind::Pins, LEDGER_PARTITION, &query).await?;
        pinned = Shares { all: reply.all_bytes, user: reply.user_bytes };
    }
    Ok(Room { pinned, ..Room::without_pins(ctx, &ctx.shared.annex(), uid) })
}

/// The node and the shard of a report.
type Reporter = (u32, u32);
type PinsByUser = BTreeMap<u32, Pins>;

/// The latest reports, and their sums.
pub(crate) struct PinLedger {
    ctx: FileContext,
    reports: RefCell<BTreeMap<Reporter, (Instant, PinsByUser)>>,
    users: RefCell<PinsByUser>,
    next_expiry: Cell<Instant>,
}

/// `value` times `part` divided by `whole`, if that makes it smaller.
fn reduced(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(part)).checked_div(whole.into());
    scaled.and_then(|scaled| u64::try_from(scaled).ok()).map_or(value, |scaled| scaled.min(value))
}

impl PinLedger {
    pub(crate) fn new(ctx: FileContext) -> Self {
        Self {
            ctx,
            reports: RefCell::default(),
            users: RefCell::default(),
            next_expiry: Cell::default(),
        }
    }

    fn replace(&self, reporter: Reporter, new: PinsByUser) {
        let mut reports = self.reports.borrow_mut();
        let mut users = self.users.borrow_mut();
        for (uid, old) in reports.remove(&reporter).into_iter().flat_map(|(_, old)| old) {
            let sum = users.entry(uid).or_default();
            sum.charged_bytes -= old.charged_bytes;
            sum.buffered_bytes -= old.buffered_bytes;
        }
        for (uid, pins) in &new {
            let sum = users.entry(*uid).or_default();
            sum.charged_bytes += pins.charged_bytes;
            sum.buffered_bytes += pins.buffered_bytes;
        }
        users.retain(|_, sum| *sum != Pins::default());
        if !new.is_empty() {
            reports.insert(reporter, (self.ctx.rt.now(), new));
        }
    }

    fn expire(&self) {
        let now = self.ctx.rt.now();
        if now < self.next_expiry.get() {
            return;
        }
        self.next_expiry.set(now + REPORT_LIFETIME / 5);
        let reports = self.reports.borrow();
        let old = reports.iter().filter(|(_, (at, _))| now >= *at + REPORT_LIFETIME);
        let old: Vec<Reporter> = old.map(|(reporter, _)| *reporter).collect();
        drop(reports);
        old.into_iter().for_each(|reporter| self.replace(reporter, BTreeMap::new()));
    }

    /// Each user's pins, as far as they are within that user's limit. The rest takes no room from the
    /// others, because it is evicted.
    fn within_user_limits(&self, annex: &IndexedAnnex) -> PinsByUser {
        let map = self.ctx.shared.map();
        let limited = |(uid, pins): (&u32, &Pins)| {
            let reserved = annex.reserved_by_user().get(uid).copied().unwrap_or(0);
            let room = annex.space_limits_of(&map, *uid).user.saturating_sub(reserved);
            let charged_bytes = pins.charged_bytes.min(room);
            (*uid, Pins { charged_bytes, buffered_bytes: pins.buffered_bytes.min(room) })
        };
        self.users.borrow().iter().map(limited).collect()
    }

    /// Handles `Kind::Pins`.
    pub(crate) fn serve(&self, mut report: PinReport) -> Result<PinReply, Failure> {
        self.expire();
        let reporter = (report.node, report.shard);
        self.replace(reporter, report.users.clone());
        let annex = self.ctx.shared.annex();
        let uid = report.uid.unwrap_or(0);
        let limited = self.within_user_limits(&annex);
        let mut room = Room::without_pins(&self.ctx, &annex, uid);
        let for_all_pins = room.left().all;
        room.pinned =
            Shares::sum(uid, limited.iter().map(|(uid, pins)| (*uid, pins.charged_bytes)));
        room.check(report.new_bytes)?;

        let mut reply = PinReply {
            all_bytes: room.pinned.all,
            user_bytes: room.pinned.user,
            ..PinReply::default()
        };
        let all_buffered: u64 = limited.values().map(|pins| pins.buffered_bytes).sum();
        for (uid, own) in report.users.iter().filter(|(_, own)| own.buffered_bytes > 0) {
            let staying = reduced(limited[uid].buffered_bytes, for_all_pins, all_buffered);
            let own_staying =
                reduced(own.buffered_bytes, staying, self.users.borrow()[uid].buffered_bytes);
            if own_staying < own.buffered_bytes {
                reply.excess_bytes.insert(*uid, own.buffered_bytes - own_staying);
            }
        }
        if report.new_bytes > 0 {
            report.users.entry(uid).or_default().charged_bytes += report.new_bytes;
            self.replace(reporter, report.users);
        }
        Ok(reply)
    }
}
