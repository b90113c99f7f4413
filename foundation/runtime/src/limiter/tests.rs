use futures_util::FutureExt;

use super::*;
use crate::Executor;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn cost_is_exact_for_parts_and_saturates() {
    assert_eq!(Rate::per_second(2).divided_by(3).divided_by(4).cost(1), SECOND * 6);
    assert_eq!(Rate::per_second(0).divided_by(0).cost(1), SECOND);
    let most = Rate::per_second(1).divided_by(u64::MAX).cost(u64::MAX);
    assert_eq!(most, Duration::from_nanos(u64::MAX));
}

#[test]
fn idle_bucket_saves_no_more_than_its_burst() {
    let executor = Executor::simulated(1);
    let (rt, meter) = (executor.rt(), WaitMeter::default());
    let bucket = TokenBucket::new(SECOND * 2, meter.clone());
    executor.block_on(async {
        for round in 1..=2 {
            let began = rt.now();
            assert!(bucket.has(began, SECOND * 2) && !bucket.has(began, SECOND * 3));
            for _ in 0..5 {
                bucket.clone().take(&rt, rt.now(), SECOND).await;
            }
            assert!(!bucket.has(rt.now(), SECOND));
            assert_eq!((rt.now() - began, meter.total()), (SECOND * 3, SECOND * 3 * round));
            rt.sleep(SECOND * 100).await;
        }
    });
}

#[test]
fn duty_cycle_pauses_in_proportion_up_to_its_maximum() {
    let ended = Instant::ZERO + SECOND;
    for (percent, pause_s) in [(0, 10), (20, 4), (50, 1), (100, 0), (200, 0)] {
        let cycle = DutyCycle { percent, pause_max: SECOND * 10 };
        assert_eq!(cycle.resume_at(Instant::ZERO, ended), ended + SECOND * pause_s);
    }
}

#[test]
fn slots_pass_in_order_over_cancelled_waiters() {
    let executor = Executor::simulated(1);
    let (rt, meter) = (executor.rt(), WaitMeter::default());
    let slots = Slots::new(1, meter.clone());
    executor.block_on(async {
        let held = slots.acquire(&rt).await;
        assert!(rt.timeout(SECOND, slots.acquire(&rt)).await.is_err());
        assert_eq!(meter.total(), SECOND);
        let [first, second, mut third] = [(); 3].map(|()| {
            let mut waiter = Box::pin(slots.acquire(&rt));
            assert!((&mut waiter).now_or_never().is_none());
            waiter
        });
        drop(held);
        // This waiter is cancelled after its grant.
        drop(first);
        assert!((&mut third).now_or_never().is_none());
        assert!(second.now_or_never().is_some());
        assert!(third.now_or_never().is_some());
        let _only = slots.acquire(&rt).now_or_never().expect("free");
        assert!(slots.acquire(&rt).now_or_never().is_none());
    });
}
