//! Makes the calls of one payer wait for all their limits.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_proto::qos::{Class, Draw, GetTerms, Limit, Payer, Share, Stamp, Terms};
use futures_util::future::join_all;

use crate::allowance::{Allowance, Link};
use crate::cost::Cost;

/// A payer's terms, and its tokens.
pub struct Gate {
    payer: Payer,
    job: String,
    is_check: bool,
    stamp: Cell<Stamp>,
    share: Cell<Share>,
    allowances: RefCell<Vec<Rc<Allowance>>>,
}

impl Gate {
    /// Creates a gate without limits. See [`Draw`] for the arguments.
    pub fn new(payer: Payer, job: &str, is_check: bool) -> Self {
        Self {
            payer,
            job: job.to_owned(),
            is_check,
            stamp: Cell::default(),
            share: Cell::new(Share::of_user(payer.uid)),
            allowances: RefCell::default(),
        }
    }

    /// The payer.
    pub const fn payer(&self) -> Payer {
        self.payer
    }

    /// The version of the rules that the gate follows.
    pub const fn stamp(&self) -> Stamp {
        self.stamp.get()
    }

    /// The payer's share.
    pub const fn share(&self) -> Share {
        self.share.get()
    }

    /// Installs newer terms. The limits that remain keep their tokens.
    pub fn set_terms(&self, Terms { stamp, limits, share }: Terms) {
        if Stamp(stamp) <= self.stamp() {
            return;
        }
        self.stamp.set(Stamp(stamp));
        self.share.set(share);
        let before = self.allowances.take();
        let (terms, job) = (GetTerms { payer: self.payer, stamp }, self.job.clone());
        let request = Draw { terms, job, is_check: self.is_check, ..Draw::default() };
        let allowance = |limit: Limit| {
            let kept = before.iter().find(|one| one.limit == limit && one.rate.get() == limit.rate);
            kept.cloned().unwrap_or_else(|| Allowance::new(limit, request.clone()))
        };
        self.allowances.replace(limits.into_iter().map(allowance).collect());
    }

    /// Whether any limit applies.
    pub fn is_limited(&self) -> bool {
        !self.allowances.borrow().is_empty()
    }

    /// The tokens of a class that the payer uses in a fraction of a second. Work that runs ahead of
    /// its calls should stay below that. Without a limit, the result is `u64::MAX`.
    pub fn headroom(&self, class: Class) -> u64 {
        let allowances = self.allowances.borrow();
        let batches = allowances.iter().filter(|one| one.class == class).map(|one| one.batch());
        batches.min().unwrap_or(u64::MAX)
    }

    /// Pays for a call, if that needs no wait.
    pub fn try_admit(&self, cost: Cost) -> bool {
        let allowances = self.allowances.borrow();
        let has_tokens = allowances.iter().all(|one| one.has(cost.get(one.class)));
        if has_tokens {
            allowances.iter().for_each(|one| one.pay(cost.get(one.class)));
        }
        has_tokens
    }

    /// Pays for a call. It waits for all limits together, because a bucket saves few tokens.
    pub async fn admit(&self, link: &Rc<dyn Link>, cost: Cost) {
        let mut due = self.allowances.borrow().clone();
        due.retain(|one| cost.get(one.class) > 0);
        join_all(due.iter().map(|one| one.take(link, cost.get(one.class)))).await;
    }

    /// Pays for work that is done. The next calls wait for the tokens.
    pub fn charge(&self, cost: Cost) {
        self.allowances.borrow().iter().for_each(|one| one.pay(cost.get(one.class)));
    }

    /// Counts a request of admitted calls. If requests move more than their calls, as with parity,
    /// the next calls wait for the difference.
    pub fn settle(&self, cost: Cost) {
        self.allowances.borrow().iter().for_each(|one| one.settle(cost.get(one.class)));
    }
}
