//! The result of `bbctl job stats`. The ids, the runtime and the numbers of operations are strings,
//! as in ADMIRE's interface.

use serde::{Deserialize, Serialize};

use super::qos::Wait;

#[derive(Serialize, Deserialize)]
pub struct JobResult {
    pub job_statistics: JobStatistics,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct JobStatistics {
    pub job_id: String,
    pub job_step: Option<String>,
    pub runtime: String,
    pub number_of_operations: Operations,
    pub bytes: Bytes,
    pub read_from: Sources,
    pub steps: Vec<StepStatistics>,
    pub throttled: Vec<Wait>,
    pub partial: bool,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct StepStatistics {
    pub uid: u32,
    pub job_step: String,
    pub runtime: String,
    pub number_of_operations: Operations,
    pub bytes: Bytes,
    pub read_from: Sources,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Operations {
    pub metadata: Vec<OperationCount>,
    pub data: Vec<OperationCount>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct OperationCount {
    #[serde(rename = "type")]
    pub name: String,
    pub ops: String,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Bytes {
    pub read: u64,
    pub written: u64,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct Sources {
    pub buffer: u64,
    pub backing: u64,
}
