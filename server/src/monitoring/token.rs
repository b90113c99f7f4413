//! The bearer token of the HTTP port.

use bb_transport::auth::{ClusterKey, KeyError, SubKey};

use crate::config::AuthConfig;

const MESSAGE: &[u8] = b"bearer token";

/// Admits a reader of the metrics and the status page. All servers with one cluster key have the
/// same token, and it reveals nothing about that key.
#[derive(Clone, Copy)]
pub(crate) struct Token(SubKey);

impl Token {
    /// Returns `None` if authentication is off.
    pub fn load(config: &AuthConfig) -> Result<Option<Self>, KeyError> {
        if !config.is_on() {
            return Ok(None);
        }
        // Without the cluster's id, the token is known before the format.
        Ok(Some(Self(ClusterKey::load(&config.key)?.sub_key("monitoring", &[]))))
    }

    /// 32 hexadecimal digits.
    pub fn text(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0.sign(MESSAGE)))
    }

    /// Compares a request's token with this one in constant time.
    pub fn admits(self, offered: &str) -> bool {
        u128::from_str_radix(offered, 16)
            .is_ok_and(|number| self.0.verify(MESSAGE, &number.to_be_bytes()))
    }
}
