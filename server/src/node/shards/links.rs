//! Calls from one shard to another.
//!
//! A message is a closure that runs on the receiving shard. The messages of one sender run in order,
//! and results return as messages too. A caller therefore sees everything that the called shard has
//! sent it before the result. A call to the own shard is a plain function call.

use std::cell::OnceCell;
use std::rc::{Rc, Weak};

use bb_context::shard_id::ShardId;
use bb_runtime::mailbox::{Receiver, Sender};
use futures_channel::oneshot;
use futures_util::future::{Either, join_all, pending};

use crate::node::Shard;

/// A message to a shard.
pub type Message = Box<dyn FnOnce(&Rc<Shard>) + Send>;

/// A shard's senders to all shards of its node.
pub(crate) struct Links {
    pub(super) id: ShardId,
    own: OnceCell<Weak<Shard>>,
    inboxes: Vec<Sender<Message>>,
}

impl Links {
    pub(crate) fn new(id: ShardId, inboxes: Vec<Sender<Message>>) -> Rc<Self> {
        Rc::new(Self { id, own: OnceCell::new(), inboxes })
    }

    /// Starts to run the messages in `inbox` on `shard`.
    pub(crate) fn attach(&self, shard: &Rc<Shard>, mut inbox: Receiver<Message>) {
        let own = self.own.get_or_init(|| Rc::downgrade(shard)).clone();
        if self.id.count > 1 {
            shard.context().rt.spawn(async move {
                while let Some((message, shard)) = inbox.recv().await.zip(own.upgrade()) {
                    message(&shard);
                }
            });
        }
    }

    pub(super) fn own(&self) -> Option<Rc<Shard>> {
        self.own.get()?.upgrade()
    }

    /// Runs `message` on shard `to`, unless that has stopped.
    pub(crate) fn post(&self, to: u32, message: impl FnOnce(&Rc<Shard>) + Send + 'static) {
        if to != self.id.index {
            drop(self.inboxes[to as usize].try_send(Box::new(message)));
        } else if let Some(own) = self.own() {
            message(&own);
        }
    }

    /// Runs `call` on shard `to`. If that shard has stopped, the process is ending, and the result
    /// never arrives.
    pub(crate) fn call<T, F, C>(&self, to: u32, call: C) -> impl Future<Output = T> + use<T, F, C>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        C: FnOnce(Rc<Shard>) -> F + Send + 'static,
    {
        if let Some(own) = self.own().filter(|_| to == self.id.index) {
            return Either::Left(call(own));
        }
        let (from, (reply, result)) = (self.id.index, oneshot::channel());
        self.post(to, move |shard| {
            let (work, links) = (call(shard.clone()), shard.links().clone());
            shard.context().rt.spawn(async move {
                let value = work.await;
                links.post(from, move |_| drop(reply.send(value)));
            });
        });
        Either::Right(async move {
            match result.await {
                Ok(value) => value,
                Err(oneshot::Canceled) => pending().await,
            }
        })
    }

    /// Runs `call` on every shard, and returns the results in their order.
    pub(crate) fn call_all<T, F, C>(&self, call: C) -> impl Future<Output = Vec<T>> + use<T, F, C>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        C: FnOnce(Rc<Shard>) -> F + Clone + Send + 'static,
    {
        join_all((0..self.id.count).map(|to| self.call(to, call.clone())).collect::<Vec<_>>())
    }
}
