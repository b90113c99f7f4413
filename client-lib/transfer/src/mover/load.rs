//! Measures whether clients keep a cluster busy, for the policy `idle`.

use std::time::Duration;

use bb_client::Observer;
use bb_instances::admin::POLL_TIMEOUT;
use bb_proto::Kind;
use bb_proto::activity::{ActivityRequest, Counter, NodeActivity};
use bb_runtime::Instant;
use bb_staging::error::{Result, invalid};
use bb_staging::values::plausible_byte_rate;
use futures_util::future::join_all;

use crate::queue::Queue;

const VARIABLE: &str = "BB_IDLE_BANDWIDTH";
/// The traffic per server up to which a cluster is idle: about 1 % of one drive.
const IDLE_BYTES_PER_SECOND: u64 = 32 << 20;
/// Clients report their traffic once a second, so a shorter time could miss all of it.
const INTERVAL: Duration = Duration::from_millis(2_500);

pub struct Load<'a> {
    queue: &'a Queue<'a>,
    observer: Option<Observer>,
    /// For the whole cluster, if the user has set it.
    idle_rate: Option<u64>,
    /// The time of the latest sample, and the bytes until then.
    sample: Option<(Instant, u64)>,
    is_busy: bool,
}

impl<'a> Load<'a> {
    pub fn new(queue: &'a Queue<'a>) -> Result<Self> {
        let text = std::env::var(VARIABLE).ok().filter(|text| !text.is_empty());
        let idle_rate = text.map(|text| plausible_byte_rate(&text)).transpose();
        let idle_rate = idle_rate.map_err(|why| invalid(format!("{VARIABLE}: {why}")))?;
        Ok(Self { queue, observer: None, idle_rate, sample: None, is_busy: true })
    }

    /// True until two samples show little traffic.
    pub async fn is_busy(&mut self) -> bool {
        let session = self.queue.session();
        let (now, map) = (session.rt.now(), session.client.map());
        if self.sample.is_some_and(|(then, _)| now.since(then) < INTERVAL) {
            return self.is_busy;
        }
        self.observer =
            self.observer.take().or_else(|| self.queue.clusters.observer(&self.queue.name).ok());
        let Some(observer) = &self.observer else { return false };
        let replies = join_all(map.data_nodes().map(async |node| {
            let request = ActivityRequest::default();
            let reply = observer.request(&node.address, Kind::Activity, &request, POLL_TIMEOUT);
            reply.await.map_or(0, |NodeActivity { totals, .. }| {
                let backing = [Counter::BfsReadBytes, Counter::BfsWrittenBytes];
                backing.iter().fold(totals.load(), |sum, it| sum.wrapping_add(totals.get(*it)))
            })
        }))
        .await;
        let idle_rate = self.idle_rate.unwrap_or(IDLE_BYTES_PER_SECOND * replies.len() as u64);
        let bytes = replies.into_iter().fold(0, u64::wrapping_add);
        if let Some((then, before)) = self.sample.replace((now, bytes)) {
            let allowed = u128::from(idle_rate) * now.since(then).as_millis() / 1_000;
            self.is_busy = u128::from(bytes.saturating_sub(before)) > allowed;
        }
        self.is_busy
    }
}
