//! Finds errors and panics in the servers' logs. An ERROR always needs an operator, so a test must
//! declare each one that it provokes.

use std::sync::PoisonError;

use crate::{LocalCluster, Result};

impl LocalCluster {
    /// Lets any server log errors that contain one of `texts`, at any time.
    pub fn allow_errors(&self, texts: &[&'static str]) {
        self.allowed_errors.lock().unwrap_or_else(PoisonError::into_inner).extend(texts);
    }

    /// Fails if any run of any server has logged an error or a panic that is not allowed.
    pub fn check_logs(&self) -> Result<()> {
        let allowed = self.allowed_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let mut found = String::new();
        for server in &self.servers {
            for (run, log) in server.run_logs() {
                for line in unexpected(&log, &allowed) {
                    found += &format!("  server {}, run {run}: {line}\n", server.number());
                }
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        Err(format!(
            "unexpected errors in the servers' logs:\n{found}If the test provokes them, declare \
             them with `cluster.allow_errors(&[\"part of the message\"])`."
        ))
    }
}

fn unexpected<'a>(log: &'a str, allowed: &[&str]) -> Vec<&'a str> {
    let is_failure = |line: &&str| {
        line.split_whitespace().nth(1) == Some("ERROR") || line.contains(" panicked at ")
    };
    let is_allowed = |line: &str| allowed.iter().any(|text| line.contains(text));
    log.lines().filter(is_failure).filter(|line| !is_allowed(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_undeclared_errors_and_panics_are_reported() {
        let lines = [
            "2026-01-01T00:00:00Z  WARN bb_server: cannot sync /an ERROR file",
            "2026-01-01T00:00:00Z ERROR bb_nvme: device has failed",
            "2026-01-01T00:00:00Z ERROR bb_server: cannot write a checkpoint",
            "thread 'main' (7) panicked at server/src/lib.rs:1:1:",
        ];
        assert_eq!(unexpected(&lines.join("\n"), &["device has failed"]), lines[2..]);
    }
}
