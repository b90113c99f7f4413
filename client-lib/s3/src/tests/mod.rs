//! Tests of the whole client. They are one binary with the unit tests, which saves a link.

mod faults;
mod mock;
mod seaweedfs;
mod settings;

use std::collections::BTreeMap;

use crate::profile::Environment;
use crate::{Bucket, Location};

const NO_METADATA: &BTreeMap<String, String> = &BTreeMap::new();

/// Later pairs replace earlier ones. The files of the user who runs the tests stay unread.
fn environment(pairs: &[(&str, &str)]) -> Environment {
    let pairs = [("HOME", "/dev/null")].iter().chain(pairs);
    pairs.map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn location(bucket: &str) -> Location {
    Location { bucket: bucket.to_owned(), ..Location::default() }
}

fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    fastrand::Rng::with_seed(length as u64).fill(&mut bytes);
    bytes
}

fn content(bucket: &Bucket, key: &str) -> Vec<u8> {
    let object = bucket.head(key).unwrap().unwrap_or_else(|| panic!("{key:?} is missing"));
    bucket.get(key, &object.etag, 0..object.size).unwrap()
}

#[track_caller]
fn assert_fails<T>(result: Result<T, crate::Error>, errno: i32, text: &str) -> String {
    let error = result.map(drop).unwrap_err();
    assert!(error.errno == errno && error.message.contains(text), "{error:?}");
    error.message
}
