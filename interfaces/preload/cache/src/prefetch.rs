//! Detects a reader that moves forwards or backwards through a file.

/// The pages that one handle has read last.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stream {
    first: Option<u64>,
    last: Option<u64>,
}

impl Stream {
    /// Notes the read of a page, which is the first of its request if `end` has that request's last
    /// page. Returns up to `count` pages to load, the most urgent first.
    pub fn advance(
        &mut self,
        page: u64,
        end: Option<u64>,
        count: u64,
    ) -> impl Iterator<Item = u64> + use<> {
        let mut is_backwards = false;
        if let Some(end) = end {
            is_backwards = self.first.is_some_and(|first| page < first && end + 1 >= first);
            self.first = Some(page);
        }
        let is_forwards = self.last.replace(page).is_some_and(|last| last + 1 == page);
        let count = if is_backwards { count.min(page) } else { count * u64::from(is_forwards) };
        (1..=count).map(move |step| if is_backwards { page - step } else { page + step })
    }
}
