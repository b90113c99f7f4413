//! Decides when a wait gets a notice: once per topic and episode, however many calls wait.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_runtime::Instant;

/// How long a call waits before it gets a notice. An ordinary failover takes less.
pub const NOTICE_AFTER: Duration = Duration::from_secs(5);
/// A call that starts within this time of an episode's last report continues the episode, as when
/// a program retries after a timeout.
const EPISODE_GAP: Duration = Duration::from_secs(5);
/// A lasting cause is reported at least this often, even if its requests time out.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Causes that share a notice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Topic {
    Unreachable,
    NoReply,
    NoPrimary,
    NotServing,
    Busy,
    BufferFull,
    MetadataFull,
    TooFewDevices,
    DevicesOffline,
    BfsUnavailable,
    Repeating,
    Stalled,
    Throttled,
}

struct Episode {
    first_report: Instant,
    last_report: Instant,
    is_announced: bool,
}

impl Episode {
    fn includes_call(&self, began: Instant) -> bool {
        began <= self.last_report + EPISODE_GAP
    }
}

/// The latest episode of each topic.
#[derive(Default)]
pub struct Episodes(BTreeMap<Topic, Episode>);

impl Episodes {
    /// Records that a call has waited since `began`, which is at least [`NOTICE_AFTER`] ago.
    /// Returns true if a notice is due.
    ///
    /// A long wait often ends with brief other causes: a restarted server has no lease at first.
    /// If a notice already explains the wait, a further topic must therefore last before it gets
    /// its own.
    pub fn record(&mut self, topic: Topic, began: Instant, now: Instant) -> bool {
        let is_explained = self.0.values().any(|e| e.is_announced && e.last_report >= began);
        let continued = self.0.remove(&topic).filter(|episode| {
            episode.includes_call(began)
                && (episode.is_announced || now.since(episode.last_report) <= REPORT_INTERVAL_MAX)
        });
        let (first_report, was_announced) =
            continued.map_or((now, false), |episode| (episode.first_report, episode.is_announced));
        let is_due = !was_announced && (!is_explained || now.since(first_report) >= NOTICE_AFTER);
        let is_announced = was_announced || is_due;
        self.0.insert(topic, Episode { first_report, last_report: now, is_announced });
        is_due
    }

    /// True if no call has waited long enough for a notice yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The times of the notices for reports of (topic, start of the call, time), in seconds.
    fn notices(reports: &[(Topic, u64, u64)]) -> Vec<u64> {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let mut episodes = Episodes::default();
        let due = reports.iter().filter(|r| episodes.record(r.0, at(r.1), at(r.2)));
        due.map(|report| report.2).collect()
    }

    #[test]
    fn overlapping_and_retried_calls_share_an_episode() {
        let full = Topic::BufferFull;
        let reports = [(full, 0, 5), (full, 3, 8), (full, 0, 60), (full, 61, 66), (full, 80, 85)];
        assert_eq!(notices(&reports), [5, 85]);
    }

    #[test]
    fn second_topic_gets_a_notice_only_if_it_lasts() {
        let (first, second) = (Topic::Unreachable, Topic::NotServing);
        assert_eq!(notices(&[(first, 0, 5), (second, 0, 6), (second, 0, 40)]), [5]);
        assert_eq!(notices(&[(first, 0, 5), (second, 0, 6), (second, 0, 11)]), [5, 11]);
        assert_eq!(notices(&[(first, 0, 5), (second, 7, 12)]), [5, 12]);
    }
}
