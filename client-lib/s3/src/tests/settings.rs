//! The AWS variables and files. No test here sends a request.

use std::fs;

use libc::{EINVAL, ENOTSUP};

use super::{assert_fails, environment, location};
use crate::profile::Profile;
use crate::{Bucket, Error, Location};

const CREDENTIALS: &str = "\
[default]
aws_access_key_id = default-id
aws_secret_access_key = default/secret+=

[lab]
aws_access_key_id = lab-id
aws_secret_access_key = lab-secret
aws_session_token = lab-token==
";
const CONFIG: &str = "\
[default]
endpoint_url = http://127.0.0.1:1
aws_access_key_id = hidden-id
aws_secret_access_key = hidden-secret

[profile lab]
s3 =
  addressing_style = virtual
region = lab-region
endpoint_url = http://localhost:2
services = local

[services local]
sts =
  endpoint_url = http://localhost:4
s3 =
  endpoint_url = http://localhost:3/base
";
const DEFAULT: &str = "http://127.0.0.1:1/b/ us-east-1 default-id default/secret+= -";
const LAB: &str = "http://b.localhost:3/base/ lab-region lab-id lab-secret lab-token==";
const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// The URL, region and keys that result from a home directory with these files.
fn settings(
    location: &Location,
    [credentials, config]: [&str; 2],
    variables: &[(&str, &str)],
) -> Result<String, Error> {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
    fs::write(home.path().join(".aws/config"), config).unwrap();
    let variables = [&[("HOME", home.path().to_str().unwrap())], variables].concat();
    let client = Bucket::open_with(location, &environment(&variables))?.client;
    let keys = client.identity.credentials.map_or("anonymous".into(), |keys| {
        format!("{} {} {}", keys.key(), keys.secret(), keys.token().unwrap_or("-"))
    });
    Ok(format!("{} {} {keys}", client.address.base_url(), client.address.region()))
}

#[test]
fn variables_override_files() {
    let with =
        |variables: &[_]| settings(&location("b"), [CREDENTIALS, CONFIG], variables).unwrap();
    let lab = ("AWS_PROFILE", "lab");
    assert_eq!(with(&[]), DEFAULT);
    assert_eq!(with(&[("AWS_PROFILE", ""), ("AWS_ACCESS_KEY_ID", "")]), DEFAULT);
    assert_eq!(with(&[lab]), LAB);
    assert!(with(&[lab, KEYS[0], KEYS[1]]).ends_with(" lab-region id secret -"));
    assert!(with(&[("AWS_SHARED_CREDENTIALS_FILE", "~/none")]).contains("hidden-id"));
    let general = [lab, ("AWS_ENDPOINT_URL", "http://localhost:5"), ("AWS_DEFAULT_REGION", "r1")];
    assert!(with(&general).starts_with("http://b.localhost:5/ r1 "));
    let specific = [("AWS_ENDPOINT_URL_S3", "http://localhost:6"), ("AWS_REGION", "r2")];
    assert!(with(&[&general[..], &specific].concat()).starts_with("http://b.localhost:6/ r2 "));
}

#[test]
fn location_overrides_variables() {
    let location = Location {
        endpoint: Some("http://localhost:7".into()),
        region: Some("r".into()),
        profile: Some("lab".into()),
        ..location("b")
    };
    let variables =
        [KEYS[0], KEYS[1], ("AWS_ENDPOINT_URL_S3", "http://localhost:6"), ("AWS_REGION", "r2")];
    let found = settings(&location, [CREDENTIALS, CONFIG], &variables).unwrap();
    assert_eq!(found, "http://b.localhost:7/ r lab-id lab-secret lab-token==");
}

#[test]
fn resolved_location_needs_no_variables() {
    let (full, empty) =
        (environment(&[("AWS_ENDPOINT_URL", "HTTP://Localhost:1/")]), environment(&[]));
    let (full, empty) = (Profile::load(None, &full).unwrap(), Profile::load(None, &empty).unwrap());
    let resolved = location("b").resolved_by(&full).unwrap();
    assert_eq!(resolved.endpoint.as_deref(), Some("http://localhost:1"));
    assert_eq!(resolved.region.as_deref(), Some("us-east-1"));
    assert_eq!(resolved.resolved_by(&empty).unwrap(), resolved);
    assert_fails(location("b").resolved_by(&empty), EINVAL, "no S3 endpoint is configured");
}

#[test]
fn files_may_be_spelled_in_other_ways() {
    let spellings: [fn(&str) -> String; 8] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")),
        |text| text.replace('\n', "\r"),
        |text| text.replace(" = ", "="),
        |text| text.replace(" = ", ": "),
        |text| text.replace('\n', " # note\n; note\n\n"),
        |text| text.replace('\n', "\n\t"),
        |text| text.replace("aws_access_key_id = lab-id", "AWS_ACCESS_KEY_ID = \"lab-id\""),
        |text| text.replace("[profile lab]", "[ profile  'lab' ]"),
    ];
    for spell in spellings {
        let files = [&*spell(CREDENTIALS), &*spell(CONFIG)];
        assert_eq!(settings(&location("b"), files, &[("AWS_PROFILE", "lab")]).unwrap(), LAB);
    }
}

#[test]
fn faulty_file_is_reported_without_its_text() {
    for (credentials, cause) in [
        ("aws_secret_access_key = hush", "credentials, line 1: expected a section"),
        ("[default]\nhush", "line 2: expected NAME = VALUE"),
        ("[default]\nexport AWS_SECRET_ACCESS_KEY=hush", "line 2"),
        ("[default\n", "line 1"),
        ("[default]\na = hush\n[default]\na = b", "line 4: the section already has"),
        ("[default]\naws_secret_access_key = hush", "but no aws_access_key_id"),
        ("[default]\naws_secret_access_key = “hush”", "not printable ASCII"),
        ("[\0d\0", "save it as UTF-8"),
        ("[a]\r\n\u{feff}[default]\r\n", "credentials: line 2 starts with a stray byte-order mark"),
    ] {
        let result = settings(&location("b"), [credentials, CONFIG], &[]);
        assert!(!assert_fails(result, EINVAL, cause).contains("hush"));
    }
}

#[test]
fn unsupported_profile_fails_unless_the_environment_has_keys() {
    for name in ["role_arn", "sso_session", "sso_start_url", "credential_process"] {
        let config = format!("[default]\nendpoint_url = http://127.0.0.1:1\n{name} = x\n");
        assert_fails(settings(&location("b"), ["", &config], &[]), ENOTSUP, name);
        assert!(settings(&location("b"), ["", &config], &KEYS).unwrap().ends_with("id secret -"));
    }
}

#[test]
fn invalid_settings_are_refused() {
    let https = ("AWS_ENDPOINT_URL", "https://127.0.0.1:1");
    for (variables, cause) in [
        (&[("AWS_PROFILE", "typo")][..], "add [typo] to"),
        (&[KEYS[0]], "but no AWS_SECRET_ACCESS_KEY"),
        (&[("AWS_MAX_ATTEMPTS", "0")], "at least 1"),
        (&[("AWS_REGION", "a/b")], "region"),
        (&[("AWS_ENDPOINT_URL", "localhost:1")], "https://HOST"),
        (&[("AWS_ENDPOINT_URL", "ftp://localhost")], "https://HOST"),
        (&[("AWS_ENDPOINT_URL", "http://user:hush@localhost")], "password"),
        (&[("AWS_CONFIG_FILE", "/dev/zero")], "larger than 1 MiB"),
        (&[("AWS_PROFILE", "lab"), https], "addressing_style = path"),
        (&[https, ("AWS_CA_BUNDLE", "~/.aws/config")], "has no PEM certificate"),
    ] {
        let result = settings(&location("b"), [CREDENTIALS, CONFIG], variables);
        assert!(!assert_fails(result, EINVAL, cause).contains("hush"));
    }
    for name in ["", "..", "a/b", "a?b", "a@b", "a:", "a:b:c", "%2e%2e"] {
        assert_fails(settings(&location(name), [CREDENTIALS, CONFIG], &[]), EINVAL, "bucket name");
    }
}

#[test]
fn bucket_of_another_tenant_is_part_of_the_path() {
    let found = settings(&location("lab:data"), [CREDENTIALS, CONFIG], &[]).unwrap();
    assert!(found.contains("/lab%3Adata/ "), "{found}");
}
