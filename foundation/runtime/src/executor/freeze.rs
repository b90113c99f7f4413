//! Suspends a domain, to simulate a frozen host. The tasks leave their slots meanwhile, so the
//! event loop needs no check for them.

use std::sync::atomic::Ordering;
use std::task::Waker;

use super::{BoxFuture, Rt, TaskKey};

/// Suspended tasks. They resume when this is dropped, unless they were killed meanwhile.
#[must_use = "the tasks resume when this is dropped"]
pub struct FrozenTasks {
    rt: Rt,
    tasks: Vec<(TaskKey, (BoxFuture, Waker))>,
}

impl Rt {
    /// Suspends the existing tasks of this handle's domain. Their clock keeps running. The caller
    /// must belong to another domain.
    pub fn freeze(&self) -> FrozenTasks {
        let mut slots = self.inner.slots.borrow_mut();
        let own = slots.iter_mut().filter(|slot| slot.domain == self.domain);
        let tasks = own.filter_map(|slot| Some((slot.task.key, slot.future.take()?))).collect();
        FrozenTasks { rt: self.clone(), tasks }
    }
}

impl Drop for FrozenTasks {
    fn drop(&mut self) {
        for (key, task) in self.tasks.drain(..) {
            // This borrow ends before a killed task is dropped, whose destructors may spawn.
            let mut slots = self.rt.inner.slots.borrow_mut();
            let slot = slots.get_mut(key.index as usize);
            let Some(slot) = slot.filter(|slot| slot.generation == key.generation) else {
                continue;
            };
            slot.future = Some(task);
            // The event loop discards the wake-up of an empty slot, but leaves the flag set.
            if slot.task.queued.load(Ordering::SeqCst) {
                self.rt.inner.queue.push(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Executor;

    #[test]
    fn frozen_task_resumes_late_unless_it_was_killed() {
        for is_killed in [false, true] {
            let executor = Executor::simulated(1);
            let (rt, host) = (executor.rt(), executor.new_domain());
            let task = host.spawn(host.sleep(Duration::from_secs(2)));
            executor.block_on(rt.sleep(Duration::from_secs(1)));
            let frozen = host.freeze();
            executor.block_on(rt.sleep(Duration::from_secs(10)));
            assert!(!task.is_finished());
            if is_killed {
                rt.kill(host.domain());
            }
            drop(frozen);
            assert_eq!(executor.block_on(task).is_err(), is_killed);
        }
    }
}
