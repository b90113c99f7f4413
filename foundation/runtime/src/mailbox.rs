//! A multi-producer, single-consumer channel between executors on different threads, or between
//! tasks.
//!
//! A message wakes the receiver's task, and with it a sleeping reactor. A burst of messages causes
//! one wake-up. The queue takes no lock, so a sender never waits for a descheduled receiver.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Waker, ready};

use crossbeam_queue::SegQueue;
use futures_util::task::AtomicWaker;

struct Shared<T> {
    queue: SegQueue<T>,
    receiver: AtomicWaker,
    receiver_gone: AtomicBool,
    senders: AtomicUsize,
    bound: Option<Box<Bound>>,
}

/// The capacity of a bounded mailbox.
struct Bound {
    capacity: usize,
    /// A message counts from before it is queued until after it is taken.
    used: AtomicUsize,
    /// Senders that are waiting for free capacity.
    blocked: SegQueue<Waker>,
}

impl Bound {
    fn try_reserve(&self) -> bool {
        let one_more = |used| (used < self.capacity).then(|| used + 1);
        self.used.try_update(SeqCst, SeqCst, one_more).is_ok()
    }

    /// Wakes all senders: a single wake-up would be lost if that sender had been dropped.
    fn wake_senders(&self) {
        (0..self.blocked.len()).map_while(|_| self.blocked.pop()).for_each(Waker::wake);
    }
}

impl<T> Shared<T> {
    /// Wakes the receiver for new messages. If it has gone meanwhile, they are dropped now, because
    /// a message may own a sender or the channel for its reply.
    fn announce(&self) {
        if self.receiver_gone.load(SeqCst) {
            self.discard();
        } else {
            self.receiver.wake();
        }
    }

    fn discard(&self) {
        while self.queue.pop().is_some() {}
    }

    /// Frees the capacity of a message that was taken.
    fn release(&self) {
        if let Some(bound) = &self.bound {
            bound.used.fetch_sub(1, SeqCst);
            bound.wake_senders();
        }
    }
}

/// The sending end of a mailbox.
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

/// The receiving end of a mailbox.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
}

/// Why a send failed. Holds the unsent message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrySendError<T> {
    /// The mailbox is full.
    #[error("the mailbox is full")]
    Full(T),
    /// The receiver is gone.
    #[error("the mailbox is closed")]
    Closed(T),
}

/// The receiver is gone. Holds the unsent message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the mailbox is closed")]
pub struct Closed<T>(pub T);

/// Creates an unbounded mailbox. The caller must limit the number of messages by other means.
pub fn unbounded<T: Send>() -> (Sender<T>, Receiver<T>) {
    with_bound(None)
}

/// Creates a mailbox for at most `capacity` messages (at least one). Senders wait while it is full.
pub fn bounded<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let (used, blocked) = Default::default();
    with_bound(Some(Box::new(Bound { capacity: capacity.max(1), used, blocked })))
}

fn with_bound<T>(bound: Option<Box<Bound>>) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        queue: SegQueue::new(),
        receiver: AtomicWaker::new(),
        receiver_gone: AtomicBool::new(false),
        senders: AtomicUsize::new(1),
        bound,
    });
    (Sender { shared: shared.clone() }, Receiver { shared })
}

impl<T> Sender<T> {
    /// Sends without waiting.
    ///
    /// # Errors
    /// [`TrySendError`], with the message.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        if self.shared.receiver_gone.load(SeqCst) {
            return Err(TrySendError::Closed(message));
        }
        if self.shared.bound.as_ref().is_some_and(|bound| !bound.try_reserve()) {
            return Err(TrySendError::Full(message));
        }
        self.shared.queue.push(message);
        self.shared.announce();
        Ok(())
    }

    /// Waits for free capacity and sends. Waiting senders are not served in FIFO order.
    ///
    /// # Errors
    /// [`Closed`], with the message.
    pub async fn send(&self, message: T) -> Result<(), Closed<T>> {
        let mut message = Some(message);
        std::future::poll_fn(|cx| {
            let Some(taken) = message.take() else { return Poll::Ready(Ok(())) };
            match self.try_send(taken) {
                Ok(()) => return Poll::Ready(Ok(())),
                Err(TrySendError::Closed(back)) => return Poll::Ready(Err(Closed(back))),
                Err(TrySendError::Full(back)) => message = Some(back),
            }
            let bound = self.shared.bound.as_ref().expect("only a bounded mailbox can be full");
            bound.blocked.push(cx.waker().clone());
            if self.shared.receiver_gone.load(SeqCst) || bound.used.load(SeqCst) < bound.capacity {
                // The state changed since `try_send`.
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.senders.fetch_add(1, SeqCst);
        Self { shared: self.shared.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.shared.senders.fetch_sub(1, SeqCst) == 1 {
            self.shared.receiver.wake();
        }
    }
}

impl<T> Receiver<T> {
    /// The next message; `None` when there is none left and all senders are gone. Dropping the
    /// future loses nothing.
    pub fn recv(&mut self) -> impl Future<Output = Option<T>> {
        std::future::poll_fn(|cx| {
            ready!(self.poll_queued(cx));
            Poll::Ready(self.shared.queue.pop().inspect(|_| self.shared.release()))
        })
    }

    /// Ready when a message is queued or all senders are gone.
    fn poll_queued(&mut self, cx: &Context<'_>) -> Poll<()> {
        let is_ready = || !self.shared.queue.is_empty() || self.shared.senders.load(SeqCst) == 0;
        if is_ready() {
            return Poll::Ready(());
        }
        self.shared.receiver.register(cx.waker());
        // A sender that came before the registration has woken no task.
        if is_ready() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receiver_gone.store(true, SeqCst);
        self.shared.receiver.take();
        self.shared.discard();
        if let Some(bound) = &self.shared.bound {
            bound.wake_senders();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;
    use std::time::Duration;

    use super::*;
    use crate::Executor;

    #[test]
    fn messages_keep_per_sender_order_until_close() {
        for seed in 0..20 {
            let executor = Executor::simulated(seed);
            let rt = executor.rt();
            let (sender, mut receiver) = bounded(3);
            for producer in 0..4_u32 {
                let (sender, rt2) = (sender.clone(), rt.clone());
                drop(rt.spawn(async move {
                    for i in 0..50_u32 {
                        sender.send((producer, i)).await.expect("the receiver is alive");
                        if i % 7 == producer {
                            rt2.sleep(Duration::from_micros(10)).await;
                        }
                    }
                }));
            }
            drop(sender);
            executor.block_on(async {
                let mut next = [0; 4];
                while let Some((producer, i)) = receiver.recv().await {
                    assert_eq!(next[producer as usize], i);
                    next[producer as usize] += 1;
                }
                assert_eq!(next, [50; 4]);
            });
        }
    }

    #[test]
    fn cancelled_sender_does_not_lose_another_senders_wakeup() {
        let executor = Executor::simulated(2);
        let rt = executor.rt();
        let (sender, mut receiver) = bounded(1);
        executor.block_on(async {
            sender.try_send(0).expect("free capacity");
            assert_eq!(sender.try_send(9), Err(TrySendError::Full(9)));
            let (a, b) = (sender.clone(), sender.clone());
            let first = rt.spawn(async move { a.send(1).await });
            rt.sleep(Duration::from_millis(1)).await;
            let second = rt.spawn(async move { b.send(2).await });
            rt.sleep(Duration::from_millis(1)).await;
            assert_eq!(receiver.recv().await, Some(0));
            first.abort();
            assert_eq!(second.await, Ok(Ok(())));
            assert_eq!(receiver.recv().await, Some(2));
        });
    }

    #[test]
    fn dropped_receiver_returns_messages_to_senders() {
        let executor = Executor::simulated(2);
        let rt = executor.rt();
        let (sender, receiver) = bounded(1);
        executor.block_on(async {
            sender.try_send(0).expect("free capacity");
            let s = sender.clone();
            let blocked = rt.spawn(async move { s.send(1).await });
            rt.sleep(Duration::from_millis(1)).await;
            drop(receiver);
            assert_eq!(blocked.await, Ok(Err(Closed(1))));
            assert_eq!(sender.try_send(2), Err(TrySendError::Closed(2)));
        });
    }

    #[test]
    fn threads_lose_no_message_and_no_wakeup() {
        struct Unpark(std::thread::Thread);
        impl std::task::Wake for Unpark {
            fn wake(self: Arc<Self>) {
                self.0.unpark();
            }
        }
        fn block_on<T>(future: impl Future<Output = T>) -> T {
            let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
            let mut future = std::pin::pin!(future);
            loop {
                match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                    Poll::Ready(result) => return result,
                    Poll::Pending => std::thread::park(),
                }
            }
        }
        std::thread::scope(|scope| {
            let (sender, mut receiver) = bounded(4);
            for (id, sender) in vec![sender; 3].into_iter().enumerate() {
                scope.spawn(move || {
                    for n in 0..3_000 {
                        block_on(sender.send((id, n))).expect("open");
                    }
                });
            }
            let mut next = [0; 3];
            while let Some((id, n)) = block_on(receiver.recv()) {
                assert_eq!(n, next[id]);
                next[id] += 1;
            }
            assert_eq!(next, [3_000; 3]);
        });
    }

    #[test]
    fn message_that_races_with_the_close_is_dropped() {
        let ((sender, receiver), message) = (unbounded(), Arc::new(()));
        sender.try_send(message.clone()).expect("open");
        drop(receiver);
        assert_eq!(Arc::strong_count(&message), 1);
        // The rest of a send that found the mailbox open.
        sender.shared.queue.push(message.clone());
        sender.shared.announce();
        assert_eq!(Arc::strong_count(&message), 1);
    }

    #[test]
    fn a_dropped_receive_loses_nothing() {
        let executor = Executor::simulated(2);
        let rt = executor.rt();
        let (sender, mut receiver) = unbounded();
        let seen = Rc::new(Cell::new(0));
        executor.block_on(async {
            assert!(rt.timeout(Duration::from_millis(1), receiver.recv()).await.is_err());
            sender.try_send(5).expect("no limit");
            seen.set(receiver.recv().await.expect("open"));
        });
        assert_eq!(seen.get(), 5);
    }
}
