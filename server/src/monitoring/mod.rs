//! Prometheus metrics and the status page.
//!
//! A thread of its own accepts, parses, evaluates and encodes. The first reactor only copies its
//! counters when that thread asks, and polls the other nodes. Each answer serves all HTTP requests
//! of the next second, so their number does not affect the data path.
//!
//! | module | responsibility |
//! |---|---|
//! | `http` | the HTTP server and its limits |
//! | `token` | the token that all documents need |
//! | `sample` | takes samples on the first reactor |
//! | `metrics`, `families` | the list of metrics; their encoding |
//! | `page` | the files of the status page |
//! | `status`, `history`, `usage` | the documents that it fetches |
//! | `names` | which names of jobs, users and groups they reveal |

mod families;
mod history;
mod http;
mod metrics;
mod names;
mod page;
mod sample;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod usage;

use std::cell::RefCell;
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_runtime::mailbox::{self, Receiver, Sender};
use bb_runtime::sync::Semaphore;
use bb_runtime::uring::{self, IoDriver, UringOptions};
use bb_runtime::{Instant, Rt};
use bb_transport::ConnectionTable;
use futures_channel::oneshot;
use futures_util::future;

use crate::config::MetricsConfig;
use crate::node::Shard;
use http::{Reply, Request};
use names::Names;
use sample::{Details, Query, Sample};
pub(crate) use token::Token;

/// How long a document is served again.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The same for the history and the quotas, whose replies are large and change slowly.
const SLOW_MAX_AGE: Duration = Duration::from_secs(10);
/// A sample waits 2 s for a dead node, and up to 3 s for its own parts.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(6);

const NO_TOKEN: &str = "this port needs the header `Authorization: Bearer TOKEN`; \
    `bbd monitoring-token` prints the token on a server";

/// The HTTP server. It replies that the node is starting until [`Self::attach`] is called, and ends
/// when it is dropped.
pub(crate) struct Monitoring {
    node: Option<oneshot::Sender<Sender<Query>>>,
    _stop: oneshot::Sender<()>,
}

impl Monitoring {
    /// Listens on the configured address. Without a token, the port is open.
    pub fn start(config: &MetricsConfig, token: Option<Token>) -> io::Result<Self> {
        let (address, show_names) = (config.listen.as_str(), config.show_names);
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let ((node, attached), (stop, stopped)) = (oneshot::channel(), oneshot::channel());
        std::thread::Builder::new().name("monitoring".to_owned()).spawn(move || {
            if let Err(error) = run(listener, show_names, token, attached, stopped) {
                tracing::error!(%error, "cannot serve the metrics and the status page");
            }
        })?;
        tracing::info!("the metrics and the status page are at http://{address}/");
        Ok(Self { node: Some(node), _stop: stop })
    }

    /// Starts to answer with the figures of `node`. Call it on the node's reactor.
    pub fn attach(&mut self, node: &Rc<Shard>, connections: Arc<ConnectionTable>) {
        let (sender, queries): (_, Receiver<Query>) = mailbox::bounded(4);
        if self.node.take().is_some_and(|attach| attach.send(sender).is_ok()) {
            node.context().rt.spawn(sample::answer(Rc::downgrade(node), connections, queries));
        }
    }
}

fn run(
    listener: TcpListener,
    show_names: bool,
    token: Option<Token>,
    attached: oneshot::Receiver<Sender<Query>>,
    stopped: oneshot::Receiver<()>,
) -> Result<(), uring::UringError> {
    // Unlike a ring, epoll releases the port as soon as the process restarts.
    let options = UringOptions { driver: IoDriver::Epoll, ..UringOptions::for_library() };
    let (executor, uring) = uring::executor(&options)?;
    let site = Rc::new(Site {
        rt: executor.rt(),
        node: attached.into(),
        sender: None.into(),
        token,
        names: Names::new(executor.rt(), show_names),
        metrics: Cache::new(MAX_AGE),
        status: Cache::new(MAX_AGE),
        history: Cache::new(SLOW_MAX_AGE),
        quotas: Cache::new(SLOW_MAX_AGE),
    });
    let serve =
        http::serve(executor.rt(), uring, listener, move |request| site.clone().get(request));
    executor.block_on(future::select(Box::pin(serve), stopped));
    Ok(())
}

struct Site {
    rt: Rt,
    node: RefCell<oneshot::Receiver<Sender<Query>>>,
    sender: RefCell<Option<Sender<Query>>>,
    token: Option<Token>,
    names: Names,
    metrics: Cache,
    status: Cache,
    history: Cache,
    quotas: Cache,
}

/// One document, and when it was made.
struct Cache {
    max_age: Duration,
    /// Lets one request at a time refresh the document.
    turn: Semaphore,
    last: RefCell<Option<(Instant, Reply)>>,
}

impl Cache {
    fn new(max_age: Duration) -> Self {
        Self { max_age, turn: Semaphore::new(1), last: None.into() }
    }
}

impl Site {
    async fn get(self: Rc<Self>, request: Request) -> Reply {
        // A browser must load the page's code before it can send the token. The code has no data.
        if let Some(file) = page::file(&request.path) {
            return file;
        }
        if self.token.is_some_and(|token| !token.admits(&request.token)) {
            return Reply::error(401, "Unauthorized", NO_TOKEN);
        }
        match request.path.as_str() {
            "/metrics" => {
                let query = |reply| Query::Metrics { with_usage: self.names.are_shown, reply };
                self.cached(&self.metrics, query, |sample| metrics::render(&sample, &self.names))
                    .await
            }
            "/status.json" => {
                let render = |(sample, details): (Sample, Details)| {
                    let document = sample
                        .health()
                        .map(|health| status::document(&health, &details, &self.names));
                    Reply::json(&document.unwrap_or_default())
                };
                self.cached(&self.status, Query::Status, render).await
            }
            "/history.json" => {
                let time_ms = self.rt.wall().0 / 1_000_000;
                let render = |nodes: Vec<_>| Reply::json(&history::document(&nodes, time_ms));
                self.cached(&self.history, Query::History, render).await
            }
            "/quotas.json" => {
                let render = |(map, replies): (ClusterMap, _)| {
                    Reply::json(&usage::quotas(&map, replies, &self.names))
                };
                self.cached(&self.quotas, Query::Quotas, render).await
            }
            _ => Reply::error(
                404,
                "Not Found",
                "the status page is at /, and the metrics at /metrics",
            ),
        }
    }

    async fn cached<T>(
        &self,
        cache: &Cache,
        query: impl FnOnce(oneshot::Sender<T>) -> Query,
        render: impl FnOnce(T) -> Reply,
    ) -> Reply {
        let _turn = cache.turn.acquire(1).await;
        let last = cache.last.borrow().clone();
        if let Some((_, reply)) =
            last.filter(|(made, _)| self.rt.now().since(*made) < cache.max_age)
        {
            return reply;
        }
        let reply = match self.sample(query).await {
            Ok(sample) => render(sample),
            Err(why) => Reply::error(503, "Service Unavailable", why),
        };
        cache.last.replace(Some((self.rt.now(), reply.clone())));
        reply
    }

    async fn sample<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<T>) -> Query,
    ) -> Result<T, &'static str> {
        const SILENT: &str = "the server does not respond";
        if let Ok(Some(sender)) = self.node.borrow_mut().try_recv() {
            self.sender.replace(Some(sender));
        }
        let sender = self.sender.borrow().clone().ok_or("the server is starting")?;
        let (reply, sample) = oneshot::channel();
        sender.try_send(query(reply)).map_err(|_| SILENT)?;
        self.rt.timeout(SAMPLE_TIMEOUT, sample).await.ok().and_then(Result::ok).ok_or(SILENT)
    }
}
