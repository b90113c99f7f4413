//! Says why the mount may answer with a node's attributes, without asking a server. It reads no clock.

use std::time::Duration;

use bb_runtime::Instant;

use crate::mount::SAME_CALL_TTL;

/// The reason for which a node's attributes are valid.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Validity {
    /// There is none. The kernel may still use them for the timeout of their reply.
    #[default]
    Unknown,
    /// They came under the lease of a tree, and a change waits until the kernel has dropped them.
    TreeLease,
    /// They came with an open a moment ago.
    Recent { until: Instant },
    /// Like `Recent`. They came with the lookup that has made the parked open with this number.
    Parked { until: Instant, open: u64 },
    /// They came with this thread's create. Before that call returns, the kernel asks for them once
    /// to check its permissions.
    Created { until: Instant, thread: u32 },
    /// An open holds off writers, so no client changes the size. See [`bb_proto::meta::WRITER_HOLD`].
    /// The other attributes are valid only if they are recent too.
    Held { size: u64, until: Instant, is_recent: bool },
}

/// What an open has learned of its file, beyond its size.
#[derive(Clone, Copy, Debug)]
pub enum Learned {
    Nothing,
    /// A request that was sent at this time has returned the attributes that the node has.
    SameAttributes(Instant),
    /// The lookup has made the open with this number, and the file has no writer until this time.
    Held {
        until: Instant,
        open: u64,
    },
}

impl Validity {
    /// The time for which all attributes stay valid, if they are.
    pub fn of_attributes(self, now: Instant) -> Option<Duration> {
        let (Self::Recent { until }
        | Self::Parked { until, .. }
        | Self::Held { until, is_recent: true, .. }) = self
        else {
            return None;
        };
        (now < until).then(|| until.since(now))
    }

    /// Notes a request for the attributes. Returns true if it is part of the call that has created the
    /// file.
    pub fn ends_create(&mut self, asking: u32, now: Instant) -> bool {
        let Self::Created { until, thread } = *self else { return false };
        *self = Self::Unknown;
        thread == asking && now < until
    }

    /// True if the file certainly has the size `known`.
    pub fn confirms_size(self, known: u64, now: Instant) -> bool {
        matches!(self, Self::Held { size, until, .. } if size == known && now < until)
    }

    /// Records that the node has got other attributes.
    pub const fn note_reply(&mut self) {
        match self {
            Self::Held { is_recent, .. } => *is_recent = false,
            _ => *self = Self::Unknown,
        }
    }

    /// Records that this mount or another has changed the file.
    pub const fn note_change(&mut self) {
        *self = Self::Unknown;
    }

    /// Records an open of a file that has `size`. `may_be_stale` is false without `entry_timeout`, and
    /// for a file that is strict or may have a writer. Returns true if the kernel may keep the
    /// attributes that it has.
    pub fn note_open(&mut self, learned: Learned, size: u64, may_be_stale: bool) -> bool {
        match learned {
            Learned::Held { until, open } => {
                let is_of_lookup =
                    matches!(*self, Self::Parked { open: parked, .. } if parked == open);
                let is_recent = may_be_stale && is_of_lookup;
                *self = Self::Held { size, until, is_recent };
                return is_recent;
            }
            Learned::SameAttributes(sent_at) if may_be_stale => {
                *self = Self::Recent { until: sent_at + SAME_CALL_TTL }
            }
            _ if *self == Self::TreeLease => {}
            _ => self.note_reply(),
        }
        false
    }

    /// Records a close, which may end the server's hold.
    pub const fn note_close(&mut self) {
        match *self {
            Self::Held { until, is_recent: true, .. } => *self = Self::Recent { until },
            Self::Held { .. } => *self = Self::Unknown,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::meta::WRITER_HOLD;

    use super::*;

    #[test]
    fn attributes_of_a_create_answer_only_the_first_request_of_its_thread() {
        let now = Instant::ZERO;
        let created = Validity::Created { until: now + SAME_CALL_TTL, thread: 7 };
        assert_eq!(created.of_attributes(now), None);
        assert!(
            !{ created }.ends_create(8, now) && !{ created }.ends_create(7, now + SAME_CALL_TTL)
        );
        let mut validity = created;
        assert!(validity.ends_create(7, now) && !validity.ends_create(7, now));
    }

    /// The facts that a [`Validity`] summarizes.
    #[derive(Default)]
    struct Model {
        true_size: u64,
        known_size: u64,
        /// The last request that has shown the known attributes, unless a change has followed it.
        confirmed_at: Option<Instant>,
        /// The number of a parked open, the end of its hold, and whether no reply has followed.
        parked: Option<(u64, Instant, bool)>,
        /// The end of the hold of an open that the kernel has.
        held_until: Instant,
    }

    #[test]
    fn attributes_are_never_older_than_one_call_and_a_held_size_is_exact() {
        let rt = bb_runtime::Executor::simulated(1).rt();
        let mut validity = Validity::default();
        let mut model = Model::default();
        let mut now = Instant::ZERO;
        let mut answers = [0, 0];
        for open in 0..100_000 {
            now = now + Duration::from_millis(rt.random_u64() % 8);
            model.parked.take_if(|parked| parked.1 <= now);
            let may_be_stale = rt.random_u64().is_multiple_of(2);
            let action = rt.random_u64() % 9;
            match action {
                0..3 => {
                    validity.note_reply();
                    model.known_size = model.true_size;
                    model.confirmed_at = Some(now);
                    model.parked.iter_mut().for_each(|parked| parked.2 = false);
                    if action > 0 {
                        validity = Validity::Parked { until: now + WRITER_HOLD, open };
                        model.parked = Some((open, now + WRITER_HOLD, true));
                    }
                }
                3 | 4 => {
                    let Some((open, until, is_last)) = model.parked.take() else { continue };
                    let learned = Learned::Held { until, open };
                    let may_keep = validity.note_open(learned, model.true_size, may_be_stale);
                    assert!(!may_keep || is_last && may_be_stale);
                    model.held_until = until;
                }
                5 if model.known_size == model.true_size => {
                    let learned = Learned::SameAttributes(now);
                    assert!(!validity.note_open(learned, model.true_size, may_be_stale));
                    model.confirmed_at = Some(now);
                }
                6 => {
                    validity.note_close();
                    model.held_until = now;
                }
                7 => {
                    validity.note_change();
                    model.confirmed_at = None;
                }
                _ if model.held_until <= now && model.parked.is_none() => model.true_size += 1,
                _ => {}
            }
            if let Some(time) = validity.of_attributes(now) {
                assert!(now + time <= model.confirmed_at.unwrap() + SAME_CALL_TTL);
                answers[0] += 1;
            }
            if validity.confirms_size(model.known_size, now) {
                assert_eq!(model.known_size, model.true_size);
                answers[1] += 1;
            }
        }
        assert!(answers.iter().all(|count| *count > 5_000), "{answers:?}");
    }
}
