//! QoS rules, and the waits that they cause.

use serde::{Deserialize, Serialize};

/// Bytes or operations per second, or [`UNLIMITED`]. The type holds both any `u64` and -1.
pub type Rate = i128;

pub const UNLIMITED: Rate = -1;

/// The result of `bbctl qos list`.
#[derive(Serialize, Deserialize)]
pub struct RuleList {
    pub rules: Vec<Rule>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Rule {
    #[serde(flatten)]
    pub subject: Subject,
    pub bandwidth: Option<Rate>,
    pub operations: Option<Rate>,
    pub network: Option<Rate>,
    pub bfs_bandwidth: Option<Rate>,
    pub id: u32,
    pub weight: Option<f64>,
    pub expires_ns: Option<i64>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Subject {
    pub scope: String,
    pub name: Option<String>,
    pub uid: Option<u32>,
    pub owner: Option<u32>,
}

/// The time for which a rule has throttled a user or a job.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Wait {
    pub uid: Option<u32>,
    pub job_id: Option<String>,
    pub rule: Subject,
    pub limit: String,
    pub waited_ms: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_keeps_unlimited_and_the_highest_rate() {
        let printed = json!({
            "scope": "job", "name": "7", "uid": null, "owner": 1000,
            "bandwidth": -1, "operations": u64::MAX - 1, "network": null, "bfs_bandwidth": 5,
            "id": 3, "weight": 1.5, "expires_ns": null,
        });
        let rule = Rule::deserialize(&printed).unwrap();
        assert_eq!(rule.bandwidth, Some(UNLIMITED));
        assert_eq!(json!(rule), printed);
    }
}
