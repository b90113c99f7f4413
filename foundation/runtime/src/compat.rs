//! Released names that were replaced. `bb_client` exposes [`Rt`], so they keep working.

use crate::{Instant, Rt};

impl Rt {
    /// Former name of [`Self::cached_now`].
    #[deprecated = "use `cached_now`"]
    pub fn turn_began(&self) -> Instant {
        self.cached_now()
    }

    /// Former name of [`Self::until_idle`].
    #[deprecated = "use `until_idle`"]
    pub async fn pause(&self) {
        self.until_idle().await;
    }
}
