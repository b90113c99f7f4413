//! Pauses that double between the attempts of a retry.

use std::time::Duration;

/// A sequence of pauses.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Starts with `first`, and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    /// The pause after this many others, for a caller that counts its attempts.
    pub fn after(self, attempts: u32) -> Duration {
        self.next.saturating_mul(2_u32.saturating_pow(attempts)).min(self.max)
    }

    /// Takes the next pause.
    pub fn pause(&mut self) -> Duration {
        let pause = self.after(0);
        self.next = self.after(1);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!(backoff.after(u32::MAX).as_secs(), 5);
        assert_eq!([(); 5].map(|()| backoff.pause().as_secs()), [1, 2, 4, 5, 5]);
    }
}
