//! Decides which names the page reveals. Its token is shared and travels in clear text, so it names
//! no job, user, group or top directory unless `show_names` is set, and never a file.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Event, EventKind};
use bb_health::{Warning, text};
use bb_runtime::{Instant, Rt, ThreadPool};
use nix::unistd::{Gid, Group, Uid, User};

/// How long a name is used before it is looked up again.
const NAME_TTL: Duration = Duration::from_secs(600);
const NAMES_MAX: usize = 4_096;
const LOOKUPS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Id {
    User(u32),
    Group(u32),
}

pub(super) struct Names {
    pub are_shown: bool,
    rt: Rt,
    /// A directory server may hang, and a scrape must not.
    lookups: ThreadPool,
    known: Rc<RefCell<BTreeMap<Id, (Instant, String)>>>,
}

impl Names {
    pub fn new(rt: Rt, are_shown: bool) -> Self {
        Self {
            are_shown,
            rt,
            lookups: ThreadPool::new("names", 1, LOOKUPS_MAX),
            known: Rc::default(),
        }
    }

    pub fn job(&self, id: &str) -> Option<String> {
        self.are_shown.then(|| text::line(id))
    }

    /// The name of a user or group. It is the number until a lookup has succeeded.
    pub fn of(&self, id: Id) -> Option<String> {
        if !self.are_shown {
            return None;
        }
        let (now, mut known) = (self.rt.now(), self.known.borrow_mut());
        if known.len() >= NAMES_MAX {
            known.clear();
        }
        let (Id::User(number) | Id::Group(number)) = id;
        let (expires, name) = known.entry(id).or_insert_with(|| (now, number.to_string()));
        if now >= *expires {
            *expires = now + NAME_TTL;
            let (lookup, all) = (self.lookups.run(move || look_up(id)), self.known.clone());
            self.rt.spawn(async move {
                if let Ok(Some(name)) = lookup.await {
                    all.borrow_mut().insert(id, (now + NAME_TTL, text::line(&name)));
                }
            });
        }
        Some(name.clone())
    }

    /// An event as the page shows it.
    pub fn event(&self, event: &Event) -> Event {
        let mut event = event.without_paths();
        if self.are_shown {
            return event;
        }
        if event.is(EventKind::Tree) {
            // It names the user.
            event.cause.clear();
        } else if event.is(EventKind::Settings) && event.text.contains("QoS") {
            "changed a QoS rule".clone_into(&mut event.text);
        } else if event.is(EventKind::Settings) && event.text.contains("quota") {
            "changed the quota of a group".clone_into(&mut event.text);
        } else if event.is(EventKind::Settings) && event.text.contains("of user") {
            "changed the limit of a user".clone_into(&mut event.text);
        }
        event
    }
}

fn look_up(id: Id) -> Option<String> {
    Some(match id {
        Id::User(uid) => User::from_uid(Uid::from_raw(uid)).ok()??.name,
        Id::Group(gid) => Group::from_gid(Gid::from_raw(gid)).ok()??.name,
    })
}

/// The text of a warning.
pub(super) fn warning(warning: Warning) -> String {
    match warning.kind {
        // The message quotes errors, which can name files.
        "sync_paused" => {
            "the automatic sync of some files has failed; see `bbadm cluster status`".into()
        }
        _ => warning.message,
    }
}
