//! Hands new connections from the accepting reactor to the reactor with the fewest connections.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bb_runtime::mailbox::{self, Receiver, Sender, TrySendError};

use crate::link::Lane;
use crate::tcp::Socket;

/// Counts a connection against its reactor from hand-over until drop.
pub(crate) struct ConnectionCount(Arc<AtomicUsize>);

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The sending end of a hand-over, which stands for one target reactor. Each listener has a clone.
pub struct HandoverSender<T = Socket> {
    to: Sender<(T, ConnectionCount)>,
    /// The reactor's connections on each lane that it takes.
    connections: [Option<Arc<AtomicUsize>>; Lane::COUNT],
}

impl<T> Clone for HandoverSender<T> {
    fn clone(&self) -> Self {
        Self { to: self.to.clone(), connections: self.connections.clone() }
    }
}

impl<T> HandoverSender<T> {
    /// Lets the reactor take connections of the metadata lane too, not only of the bulk lane.
    #[must_use]
    pub fn with_metadata_lane(mut self) -> Self {
        self.connections[Lane::Metadata as usize] = Some(Arc::default());
        self
    }
}

/// The receiving end of a hand-over.
pub struct HandoverReceiver<T = Socket> {
    at: Receiver<(T, ConnectionCount)>,
}

/// Creates the two ends of a hand-over.
pub fn hand_over<T: Send>() -> (HandoverSender<T>, HandoverReceiver<T>) {
    let (to, at) = mailbox::unbounded();
    (
        HandoverSender { to, connections: [None, None, Some(Arc::default())] },
        HandoverReceiver { at },
    )
}

impl<T: Send> HandoverReceiver<T> {
    /// The next connection. Waits forever once all listeners are gone.
    pub(crate) async fn next(&mut self) -> (T, ConnectionCount) {
        match self.at.recv().await {
            Some(connection) => connection,
            None => std::future::pending().await,
        }
    }
}

/// The reactors that one listener chooses from.
pub(crate) struct HandoverTargets<T> {
    all: Vec<HandoverSender<T>>,
    /// Round-robin position, which breaks ties between equally loaded reactors.
    next: Cell<usize>,
}

impl<T: Send> HandoverTargets<T> {
    pub(crate) const fn new(all: Vec<HandoverSender<T>>) -> Self {
        Self { all, next: Cell::new(0) }
    }

    /// Hands a connection over, or returns it if no reactor accepts it.
    pub(crate) fn dispatch(&self, lane: Lane, mut connection: T) -> Result<(), T> {
        let count = self.all.len();
        let targets = (0..count).map(|at| &self.all[self.next.get().wrapping_add(at) % count]);
        let mut order: Vec<_> = targets
            .filter_map(|target| Some((target, target.connections[lane as usize].as_ref()?)))
            .collect();
        self.next.update(|next| next.wrapping_add(usize::from(!order.is_empty())));
        order.sort_by_key(|(_, connections)| connections.load(Ordering::Relaxed));
        for (target, connections) in order {
            connections.fetch_add(1, Ordering::Relaxed);
            match target.to.try_send((connection, ConnectionCount(connections.clone()))) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(back) | TrySendError::Closed(back)) => connection = back.0,
            }
        }
        Err(connection)
    }
}
