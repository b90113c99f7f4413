//! Polls the cluster at a fixed rate, for the view that is shown.

use std::time::Duration;

use bb_client::{ClusterMap, ClusterView, Observer};
use bb_cluster::Event;
use bb_proto::activity::ActivityRequest;
use bb_runtime::{Instant, Rt};
use futures_util::future::{join, join3};

use super::accounts::{Accounts, Activity, Grouping};
use super::figures::{History, Snapshot};
use super::table::Page;
use super::{activity, events, json};
use crate::admin::POLL_TIMEOUT;
use crate::admin::health::{annex, health};

/// What the rows stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    Servers,
    Accounts(Grouping),
    /// All problems, and the latest events.
    Events,
}

/// The result of one poll.
pub enum Update {
    Servers(Box<Snapshot>),
    Accounts(Activity),
    Events(Box<Snapshot>, Option<Vec<Event>>),
}

impl Update {
    /// The tables, with messages wrapped to `width`.
    pub fn page(&self, width: usize) -> Page {
        match self {
            Self::Servers(snapshot) => Page::from(&**snapshot),
            Self::Accounts(activity) => activity.page(),
            Self::Events(snapshot, latest) => events::page(snapshot, latest.as_deref(), width),
        }
    }

    pub fn object(&self) -> serde_json::Value {
        match self {
            Self::Servers(snapshot) | Self::Events(snapshot, _) => json::object(snapshot),
            Self::Accounts(activity) => activity.object(),
        }
    }
}

pub struct Poller<'a> {
    rt: &'a Rt,
    observer: &'a Observer,
    interval: Duration,
    /// When the last poll started.
    polled: Instant,
    /// When the next one starts.
    due: Instant,
    shown: View,
    map: ClusterMap,
    history: History,
    accounts: Option<Accounts>,
}

impl<'a> Poller<'a> {
    /// Call [`Self::record`] with the first poll.
    pub fn new(rt: &'a Rt, observer: &'a Observer, interval: Duration, shown: View) -> Self {
        let (polled, map, history) = (rt.now(), ClusterMap::default(), History::default());
        let due = polled + interval;
        Self { rt, observer, interval, polled, due, shown, map, history, accounts: None }
    }

    /// Polls another view at once. Older samples would give rates for the time that it was hidden.
    pub fn switch_to(&mut self, view: View) {
        (self.shown, self.due) = (view, self.rt.now());
        (self.history, self.accounts) = (History::default(), None);
    }

    pub async fn next(&mut self) -> Update {
        self.rt.sleep_until(self.due).await;
        self.polled = self.rt.now();
        self.due = self.polled + self.interval;
        let view = self.observer.poll_again(self.map.clone(), POLL_TIMEOUT).await;
        self.record(view).await
    }

    pub async fn record(&mut self, view: ClusterView) -> Update {
        let observer = self.observer;
        let update = match self.shown {
            View::Servers => Update::Servers(self.snapshot(&view).await),
            View::Accounts(grouping) => {
                let accounts = self.accounts.get_or_insert_with(|| Accounts::new(grouping));
                Update::Accounts(accounts.poll(self.rt, observer, &view).await)
            }
            View::Events => {
                let (snapshot, latest) =
                    join(self.snapshot(&view), events::fetch(observer, &view)).await;
                Update::Events(snapshot, latest)
            }
        };
        self.map = view.map;
        update
    }

    async fn snapshot(&mut self, view: &ClusterView) -> Box<Snapshot> {
        let observer = self.observer;
        let details = join3(
            observer.connections(view, POLL_TIMEOUT),
            observer.rebalance_status(&view.map, POLL_TIMEOUT),
            annex(observer, view),
        );
        let activity = activity::fetch(observer, view, ActivityRequest::default());
        let ((connections, rebalance, annex), activity) = join(details, activity).await;
        let mut health = health(view);
        (health.connections, health.rebalance) = (connections, rebalance);
        health.add_annex(annex);
        if bb_health::pins::are_wanted(&health) {
            health.pinned = observer.pinned_space(view, POLL_TIMEOUT).await;
        }
        self.history.advance(&health, activity, self.polled, self.rt.wall()).into()
    }
}
