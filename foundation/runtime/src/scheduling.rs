//! Thread scheduling policy.

/// Switches this thread, and the threads it starts later, to `SCHED_BATCH` (see sched(7)). On
/// wake-up such a thread does not preempt others, but waits until they sleep or use up their time
/// slice. It then finds more work per wake-up. It still runs immediately if a core is idle.
///
/// A thread whose policy is not `SCHED_OTHER` keeps it, as does a thread for which the call fails.
pub fn wake_without_preempting() {
    // SAFETY: takes no pointers; 0 is this thread.
    if unsafe { libc::sched_getscheduler(0) } != libc::SCHED_OTHER {
        return;
    }
    let ordinary = libc::sched_param { sched_priority: 0 };
    // SAFETY: `ordinary` is readable; 0 is this thread.
    if unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const ordinary) } != 0 {
        tracing::debug!(
            error = %std::io::Error::last_os_error(),
            "cannot set the scheduling policy to SCHED_BATCH"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn policy() -> i32 {
        // SAFETY: takes no pointers; 0 is this thread.
        unsafe { libc::sched_getscheduler(0) }
    }

    #[test]
    fn default_thread_and_its_children_get_sched_batch() {
        let switch_and_spawn = || {
            wake_without_preempting();
            let child = thread::scope(|scope| scope.spawn(policy).join().expect("no panic"));
            (policy(), child)
        };
        let seen = thread::scope(|scope| scope.spawn(switch_and_spawn).join().expect("no panic"));
        assert_eq!(seen, (libc::SCHED_BATCH, libc::SCHED_BATCH));
    }

    #[test]
    fn thread_with_another_policy_keeps_it() {
        let idle = || {
            let priority = libc::sched_param { sched_priority: 0 };
            // SAFETY: `priority` is readable; 0 is this thread.
            unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const priority) };
            wake_without_preempting();
            policy()
        };
        let kept = thread::scope(|scope| scope.spawn(idle).join().expect("no panic"));
        assert_eq!(kept, libc::SCHED_IDLE);
    }
}
