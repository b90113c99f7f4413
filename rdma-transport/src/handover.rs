//! Hands new connections from the accepting reactor to the reactor with the fewest connections.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bb_runtime::mailbox::{self, Receiver, Sender, TrySendError};

use crate::tcp::Socket;

/// Counts a connection against its reactor from hand-over until drop.
pub(crate) struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The sending end of a hand-over, which stands for one target reactor. Each listener has a clone.
pub struct Taker<T = Socket> {
    to: Sender<(T, Counted)>,
    connections: Arc<AtomicUsize>,
}

impl<T> Clone for Taker<T> {
    fn clone(&self) -> Self {
        Self { to: self.to.clone(), connections: self.connections.clone() }
    }
}

/// The receiving end of a hand-over.
pub struct Handed<T = Socket> {
    at: Receiver<(T, Counted)>,
}

/// Creates the two ends of a hand-over.
pub fn hand_over<T: Send>() -> (Taker<T>, Handed<T>) {
    let (to, at) = mailbox::unbounded();
    (Taker { to, connections: Arc::default() }, Handed { at })
}

impl<T: Send> Handed<T> {
    /// The next connection. Waits forever once all listeners are gone.
    pub(crate) async fn next(&mut self) -> (T, Counted) {
        match self.at.recv().await {
            Some(connection) => connection,
            None => std::future::pending().await,
        }
    }
}

/// The reactors that one listener chooses from.
pub(crate) struct Takers<T> {
    all: Vec<Taker<T>>,
    /// Round-robin position, which breaks ties between equally loaded reactors.
    next: Cell<usize>,
}

impl<T: Send> Takers<T> {
    pub(crate) const fn new(all: Vec<Taker<T>>) -> Self {
        Self { all, next: Cell::new(0) }
    }

    /// Hands a connection over, or returns it if no reactor accepts it.
    pub(crate) fn give(&self, mut connection: T) -> Result<(), T> {
        let first = self.next.replace(self.next.get().wrapping_add(1));
        let count = self.all.len();
        let mut order: Vec<_> =
            (0..count).map(|at| &self.all[first.wrapping_add(at) % count]).collect();
        order.sort_by_key(|taker| taker.connections.load(Ordering::Relaxed));
        for taker in order {
            taker.connections.fetch_add(1, Ordering::Relaxed);
            match taker.to.try_send((connection, Counted(taker.connections.clone()))) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(back) | TrySendError::Closed(back)) => connection = back.0,
            }
        }
        Err(connection)
    }
}
