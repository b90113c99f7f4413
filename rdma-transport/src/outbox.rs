//! The send queue. All frames produced in one executor iteration are sent in one call.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::sync::{Notify, Permit};
use bb_runtime::{BufPool, Rt};

use crate::link::{Frame, LinkError, LinkSend};

/// Maximum size of a batch. Larger batches would only delay urgent frames.
const BATCH_BYTES: usize = 4 << 20;
/// How long a stalled peer may hold pool memory that other tasks are waiting for.
const HOLD_MAX: Duration = Duration::from_secs(2);

struct Queued {
    frame: Frame,
    /// Held until the frame has been sent.
    held: Option<Permit>,
}

/// The send queue of one connection. The writer task drains it without any batching timer.
pub(crate) struct Outbox {
    link: Rc<dyn LinkSend>,
    queue: RefCell<Vec<Queued>>,
    sending: Cell<bool>,
    batches: Cell<u64>,
    changed: Notify,
    closed: Cell<bool>,
}

impl Outbox {
    pub(crate) fn new(link: Rc<dyn LinkSend>) -> Self {
        Self {
            link,
            queue: RefCell::default(),
            sending: Cell::new(false),
            batches: Cell::new(0),
            changed: Notify::new(),
            closed: Cell::new(false),
        }
    }

    /// Queues a frame; a closed connection drops it.
    pub(crate) fn push(&self, frame: Frame, held: Option<Permit>) {
        if !self.closed.get() {
            self.queue.borrow_mut().push(Queued { frame, held });
            self.changed.notify_all();
        }
    }

    /// Ends the connection in both directions.
    pub(crate) fn close(&self) {
        if !self.closed.replace(true) {
            let dropped = std::mem::take(&mut *self.queue.borrow_mut());
            drop(dropped);
            self.link.close();
            self.changed.notify_all();
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    pub(crate) fn link(&self) -> &dyn LinkSend {
        &*self.link
    }

    /// Number of batches sent.
    pub(crate) fn batches(&self) -> u64 {
        self.batches.get()
    }

    /// True when nothing is left to send.
    pub(crate) fn is_idle(&self) -> bool {
        self.closed.get() || (!self.sending.get() && self.queue.borrow().is_empty())
    }

    /// Sends until the connection ends. Closes it if the peer accepts no data for `stall_limit`, or
    /// for `HOLD_MAX` while other tasks wait for memory from `pool`.
    pub(crate) async fn run(
        &self,
        rt: &Rt,
        stall_limit: Duration,
        pool: Option<&BufPool>,
    ) -> LinkError {
        loop {
            if self.closed.get() {
                return LinkError::Closed;
            }
            if self.queue.borrow().is_empty() {
                self.changed.notified().await;
                continue;
            }
            let (frames, held) = self.batch();
            self.sending.set(true);
            self.batches.set(self.batches.get() + 1);
            let has_payload = frames.iter().any(|frame| frame.header().payload_len > 0);
            let is_needed = || has_payload && pool.is_some_and(BufPool::is_waited_for);
            let mut sending = self.link.send(frames);
            let mut sent = rt.timeout(stall_limit.min(HOLD_MAX), &mut sending).await;
            let mut waited = HOLD_MAX;
            while sent.is_err() && waited < stall_limit && !is_needed() {
                sent = rt.timeout(HOLD_MAX, &mut sending).await;
                waited += HOLD_MAX;
            }
            drop(sending);
            self.sending.set(false);
            drop(held);
            let error = match sent {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => error,
                Err(_) => LinkError::Protocol("send timed out: the peer is not reading"),
            };
            self.close();
            return error;
        }
    }

    /// Dequeues the next batch, with the permits to hold until it is sent.
    fn batch(&self) -> (Vec<Frame>, Option<Permit>) {
        let mut queue = self.queue.borrow_mut();
        if queue.len() == 1
            && let Some(Queued { frame, held }) = queue.pop()
        {
            return (vec![frame], held);
        }
        // The sort is stable, so order within a class is preserved.
        queue.sort_by_key(|queued| queued.frame.header().class);
        let mut bytes = 0;
        let count = queue
            .iter()
            .take_while(|queued| {
                let fits = bytes < BATCH_BYTES;
                bytes += queued.frame.wire_bytes();
                fits
            })
            .count();
        let mut all_held: Option<Permit> = None;
        let sent = queue.drain(..count).map(|Queued { frame, held }| {
            match (&mut all_held, held) {
                (_, None) => {}
                (Some(all), Some(held)) => all.merge(held),
                (none, held) => *none = held,
            }
            frame
        });
        (sent.collect(), all_held)
    }
}
