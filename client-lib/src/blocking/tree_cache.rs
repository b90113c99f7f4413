//! The blocking calls for the cache of cached trees. They do nothing once the client has stopped.

use super::Client;
use crate::TreeCache;

impl Client {
    /// See the async [`crate::Client::set_tree_cache`].
    pub fn set_tree_cache(&self, cache: TreeCache) {
        let _ = self.shared.shared.call(|state| async move {
            state.client.set_tree_cache(cache);
            Ok(())
        });
    }

    /// See the async [`crate::Client::return_leases`].
    pub fn return_leases(&self) {
        let _ = self.shared.shared.call(|state| async move {
            state.client.return_leases().await;
            Ok(())
        });
    }
}
