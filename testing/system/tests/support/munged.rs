//! A private munged, with the settings that a client of the tests needs for it.

use std::ffi::OsString;
use std::ops::Deref;

use bb_client::{Authentication, AuthenticationMode};
use bb_testkit::Munge;
use bb_transport::auth::LibMunge;

/// The test kit's `BB_MUNGE_SOCKET`, for a command whose environment is cleared.
pub fn munge_variable() -> Option<(&'static str, OsString)> {
    Some(("BB_MUNGE_SOCKET", std::env::var_os("BB_MUNGE_SOCKET")?))
}

pub struct Munged(Munge);

impl Munged {
    /// Starts munged. An error names the missing prerequisite.
    pub fn start(name: &str) -> Result<Self, String> {
        if !super::is_root() {
            return Err("acting as another user needs root".to_owned());
        }
        Munge::program().ok_or("munged (Debian: munge) is not installed")?;
        let munge = Munge::start(name).expect("munged starts");
        match LibMunge::inline(Some(munge.socket())).check() {
            Ok(()) => Ok(Self(munge)),
            Err(error) if error.to_string().contains("libmunge2") => Err(error.to_string()),
            Err(error) => panic!("munged does not work: {error}"),
        }
    }

    pub fn authentication(&self) -> Authentication {
        let socket = Some(self.socket());
        Authentication { mode: AuthenticationMode::Munge, socket, server_uid: None }
    }
}

impl Deref for Munged {
    type Target = Munge;

    fn deref(&self) -> &Munge {
        &self.0
    }
}
