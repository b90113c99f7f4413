//! The path syntax, JSON output, progress bars, links and streams of `bbctl` and `bbadm`.

mod json;
mod links;
mod paths;
mod progress;
mod space;
mod streams;
mod walks;

use std::process::Output;

use serde_json::Value;

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
fn assert_exits(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{}", errors(output));
    assert!(errors(output).contains(message), "{}", errors(output));
}

/// Parses output in which every line is a JSON object. There must be at least one.
#[track_caller]
fn objects(output: &[u8]) -> Vec<Value> {
    let text = String::from_utf8_lossy(output);
    let lines: Vec<Value> = text.lines().map(|line| line.parse().expect(line)).collect();
    assert!(!lines.is_empty() && lines.iter().all(Value::is_object), "not JSON: {text:?}");
    lines
}

/// Parses output that consists of one JSON object.
#[track_caller]
fn object(output: &[u8]) -> Value {
    let mut lines = objects(output);
    assert_eq!(lines.len(), 1, "{lines:?}");
    lines.remove(0)
}
