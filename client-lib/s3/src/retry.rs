//! Exponential backoff.
#![expect(clippy::disallowed_methods, reason = "the S3 client never runs in simulation")]

use std::time::{Duration, Instant};

/// Long enough for a restart of the server.
const PATIENCE: Duration = Duration::from_secs(60);
const FIRST_DELAY: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(5);

/// The failed attempts of one request.
pub(crate) struct Backoff {
    max_attempts: Option<u32>,
    failures: u32,
    first_failure: Option<Instant>,
}

impl Backoff {
    /// Without `max_attempts`, retries end a minute after the first failure.
    pub(crate) fn new(max_attempts: Option<u32>) -> Self {
        Self { max_attempts, failures: 0, first_failure: None }
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Counts a failure and waits for the next attempt. Returns false if there is none.
    pub(crate) fn wait(&mut self) -> bool {
        self.delay(Instant::now()).map(std::thread::sleep).is_some()
    }

    fn delay(&mut self, now: Instant) -> Option<Duration> {
        let longest = (FIRST_DELAY * (1 << self.failures.min(16))).min(DELAY_MAX);
        self.failures += 1;
        let continues = match self.max_attempts {
            Some(attempts) => self.failures < attempts,
            None => now - *self.first_failure.get_or_insert(now) < PATIENCE,
        };
        // Jitter keeps the threads of a transfer from retrying together.
        continues.then(|| longest.mul_f64(0.5 + fastrand::f64() / 2.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(max_attempts: Option<u32>) -> Vec<Duration> {
        let (mut backoff, mut now) = (Backoff::new(max_attempts), Instant::now());
        std::iter::from_fn(|| backoff.delay(now).inspect(|delay| now += *delay)).collect()
    }

    #[test]
    fn default_retries_last_a_minute() {
        let delays = delays(None);
        assert!((PATIENCE..=PATIENCE + DELAY_MAX).contains(&delays.iter().sum()));
        assert!(delays[0] <= FIRST_DELAY && delays.len() < 32, "{delays:?}");
    }

    #[test]
    fn max_attempts_replaces_the_time_limit() {
        assert_eq!(delays(Some(1)).len(), 0);
        assert_eq!(delays(Some(100)).len(), 99);
    }
}
