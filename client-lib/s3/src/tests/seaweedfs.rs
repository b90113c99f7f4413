//! Tests against a real server. Most share one, because its start costs more than they do.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use bb_testkit::{Process, S3Server, clock, free_addresses};
use libc::{EACCES, EINVAL, EIO, ENOENT, EPROTO, ESTALE};

use super::mock::{Action, Mock, forward};
use super::{NO_METADATA, assert_fails, content, environment, location, random_bytes};
use crate::{Bucket, Error, PartChecksum, StreamedPart};

fn open(server: &S3Server, variables: &[(&str, &str)]) -> Bucket {
    let mut all: BTreeMap<_, _> = server.environment().into_iter().collect();
    all.extend(environment(variables));
    Bucket::open_with(&location(server.bucket()), &all).unwrap()
}

fn keys(bucket: &Bucket, prefix: &str) -> BTreeSet<String> {
    let (mut keys, mut token) = (BTreeSet::new(), None);
    loop {
        let page = bucket.list(prefix, token.as_deref()).unwrap();
        assert!(page.objects.len() <= 1000);
        page.objects.into_iter().for_each(|object| assert!(keys.insert(object.key)));
        token = page.next;
        if token.is_none() {
            return keys;
        }
    }
}

#[test]
fn real_s3_server_supports_every_operation() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = certificate(directory.path(), "server", "CA:FALSE");
    let tls_address = free_addresses(1).unwrap().remove(0);
    let server = S3Server::start_with(&[
        format!("-s3.port.https={}", tls_address.split_once(':').unwrap().1),
        format!("-s3.cert.file={certificate}"),
        format!("-s3.key.file={key}"),
    ])
    .unwrap();
    let bucket = open(&server, &[]);
    server_uses_only_loopback(&server);
    objects_round_trip(&bucket);
    multipart_upload_replaces_the_object_at_completion(&bucket);
    listing_has_every_key_once(&bucket);
    wrong_credentials_are_refused(&server);
    damaged_upload_is_refused(&server);
    lost_replies_are_survived(&server);
    tls_needs_a_trusted_certificate(&server, &tls_address, &certificate, directory.path());
    ca_certificate_of_a_server_is_named(&server, directory.path());
    streamed_part_is_verified(&server);
    odd_keys_address_their_own_objects(&bucket);
    unfinished_uploads_are_aborted(&bucket);
}

#[test]
#[ignore = "waits for two starts of SeaweedFS"]
fn real_long_s3_requests_outlast_a_restart_of_the_server() {
    let mut server = S3Server::start().unwrap();
    let (bucket, data) = (open(&server, &[]), random_bytes(1 << 20));
    bucket.put("before", NO_METADATA, &data).unwrap();
    server.stop();
    assert_fails(open(&server, &[("AWS_MAX_ATTEMPTS", "2")]).head("before"), EIO, "refused");
    std::thread::scope(|scope| {
        scope.spawn(|| bucket.put("during", NO_METADATA, &data).unwrap());
        scope.spawn(|| assert!(content(&bucket, "before") == data));
        server.restart().unwrap();
    });
    assert!(content(&bucket, "during") == data);
}

fn server_uses_only_loopback(server: &S3Server) {
    let output = Command::new("ss").arg("-Htuanp").output().unwrap();
    let (sockets, owner) = (String::from_utf8_lossy(&output.stdout), server.pid().unwrap());
    let sockets = sockets.lines().filter(|line| line.contains(&format!("pid={owner},")));
    let addresses: Vec<_> = sockets.filter_map(|line| line.split_whitespace().nth(4)).collect();
    assert!(addresses.len() >= 8, "{addresses:?}");
    assert!(addresses.iter().all(|address| address.starts_with("127.0.0.1:")), "{addresses:?}");
}

fn objects_round_trip(bucket: &Bucket) {
    let metadata = [("mode", "100644"), ("link-target", "../a  b%20+")];
    let metadata = metadata.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let data = random_bytes(300_000);
    bucket.put("object", &metadata, &data).unwrap();
    let mut object = bucket.head("object").unwrap().unwrap();
    assert_eq!((object.size, std::mem::take(&mut object.metadata)), (300_000, metadata));
    assert_eq!(bucket.list("object", None).unwrap().objects, [object.clone()]);
    assert!(bucket.get("object", &object.etag, 7..200_000).unwrap() == data[7..200_000]);
    assert_fails(bucket.get("object", &object.etag, 7..300_001), ESTALE, "only 300000 bytes");
    assert_fails(bucket.get("object", &object.etag, 300_001..300_002), ESTALE, "cannot read");
    bucket.put("object", NO_METADATA, b"").unwrap();
    assert_fails(bucket.get("object", &object.etag, 0..1), ESTALE, "cannot read");
    assert_eq!(content(bucket, "object"), b"");
    bucket.delete("object").unwrap();
    bucket.delete("object").unwrap();
    assert_eq!(bucket.head("object").unwrap(), None);
    let missing = bucket.get("object", &object.etag, 0..1).unwrap_err();
    assert!(matches!(missing.errno, ENOENT | ESTALE), "{missing}");
}

fn multipart_upload_replaces_the_object_at_completion(bucket: &Bucket) {
    let (key, data) = ("multi part+%", random_bytes((10 << 20) + 3));
    let metadata = [("mode".to_owned(), "600".to_owned())].into();
    bucket.put(key, NO_METADATA, b"old").unwrap();
    let upload = bucket.begin_upload(key, &metadata).unwrap();
    let put = |(part, number)| bucket.put_part(key, &upload, number, part).unwrap();
    let etags: Vec<_> = data.chunks(5 << 20).zip(1..).map(put).collect();
    assert_eq!(content(bucket, key), b"old");
    bucket.complete_upload(key, &upload, &etags).unwrap();
    assert!(content(bucket, key) == data);
    assert_eq!(bucket.head(key).unwrap().unwrap().metadata, metadata);
    bucket.abort_upload(key, &upload).unwrap();
    assert!(content(bucket, key) == data, "a late abort must leave the object");
}

fn listing_has_every_key_once(bucket: &Bucket) {
    let all: Vec<_> = (0..1100).map(|index| format!("tree/d +{}/f%{index}", index % 7)).collect();
    std::thread::scope(|scope| {
        for share in all.chunks(275) {
            scope.spawn(|| share.iter().for_each(|key| bucket.put(key, NO_METADATA, b"").unwrap()));
        }
    });
    bucket.put("treetop", NO_METADATA, b"").unwrap();
    assert_eq!(keys(bucket, "tree/"), all.into_iter().collect());
    assert_eq!(keys(bucket, "tree/d +1/").len(), 157);
    assert_eq!(keys(bucket, "none/").len(), 0);
}

fn odd_keys_address_their_own_objects(bucket: &Bucket) {
    let names = [
        "a b",
        "a+b",
        "a%20b",
        "a%2Fb",
        "a/b",
        "a?b=c",
        "a#b",
        "a",
        "a&b<'\">",
        "é€😀",
        "e\u{301}",
        " a ",
        "a\nb",
        "a\tb",
        "a\u{1}",
        "%2e%2e/a",
        "...",
        "a..b",
        "~*;:@=,[]{}|^`$!()",
        "%",
    ];
    let all = names.map(|name| format!("odd/{name}/key {name}"));
    for key in &all {
        bucket.put(key, NO_METADATA, key.as_bytes()).unwrap();
    }
    for key in &all {
        assert_eq!(String::from_utf8(content(bucket, key)).unwrap(), *key);
    }
    assert_eq!(keys(bucket, "odd/"), all.into());
    assert_fails(bucket.head("odd/../a"), EINVAL, "another object");
    bucket.put("marker/", NO_METADATA, b"").unwrap();
    assert!(bucket.head("marker/").unwrap().is_some());
    assert_eq!(keys(bucket, "marker"), ["marker/".to_owned()].into());
}

fn unfinished_uploads_are_aborted(bucket: &Bucket) {
    let now_ns = jiff::Timestamp::now().as_second() * 1_000_000_000;
    let [ours, other] =
        ["left +", "left +2"].map(|key| (key, bucket.begin_upload(key, NO_METADATA).unwrap()));
    let put = |(key, upload): &(&str, String)| bucket.put_part(key, upload, 1, b"data");
    put(&ours).unwrap();
    put(&other).unwrap();
    bucket.abort_uploads(ours.0, now_ns + 3_600_000_000_000).unwrap();
    put(&ours).unwrap();
    bucket.abort_uploads(ours.0, now_ns).unwrap();
    assert_fails(put(&ours), ENOENT, "NoSuchUpload");
    put(&other).unwrap();
    bucket.abort_upload(other.0, &other.1).unwrap();
    assert_fails(put(&other), ENOENT, "NoSuchUpload");
}

fn wrong_credentials_are_refused(server: &S3Server) {
    let wrong = open(server, &[("AWS_SECRET_ACCESS_KEY", "wrong")]);
    assert_fails(wrong.list("", None), EACCES, "SignatureDoesNotMatch");
    assert_fails(wrong.head("k"), EACCES, "the keys came from the environment");
    let start = clock::now();
    assert_fails(wrong.put("k", NO_METADATA, &vec![0; 16 << 20]), EACCES, "SignatureDoesNotMatch");
    assert!(start.elapsed().as_secs() < 50, "the refusal of a large body must not be retried");
    let anonymous = open(server, &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")]);
    assert_fails(anonymous.list("a b", None), EACCES, "the request was anonymous");
    let elsewhere = location("no-such-bucket");
    let missing = Bucket::open_with(&elsewhere, &server.environment().into_iter().collect());
    assert_fails(missing.unwrap().list("", None), ENOENT, "NoSuchBucket");
}

fn damaged_upload_is_refused(server: &S3Server) {
    let (endpoint, direct) = (server.endpoint(), open(server, &[]));
    let proxy = Mock::start(move |number, mut request| {
        request.body[0] ^= u8::from(number < 5);
        Action::Cut(forward(&endpoint, &request))
    });
    let bucket =
        open(server, &[("AWS_ENDPOINT_URL_S3", &proxy.endpoint), ("AWS_MAX_ATTEMPTS", "2")]);
    direct.put("damaged", NO_METADATA, b"old").unwrap();
    assert_fails(bucket.put("damaged", NO_METADATA, b"new"), EIO, "BadDigest");
    let upload = direct.begin_upload("damaged", NO_METADATA).unwrap();
    assert_fails(bucket.put_part("damaged", &upload, 1, b"new"), EIO, "BadDigest");
    assert_eq!(content(&direct, "damaged"), b"old");
    bucket.put("damaged", NO_METADATA, b"new").unwrap();
    assert_eq!((content(&direct, "damaged"), proxy.requests().len()), (b"new".to_vec(), 6));
}

/// The server executes every request, but only every second reply arrives.
fn lost_replies_are_survived(server: &S3Server) {
    let endpoint = server.endpoint();
    let proxy = Mock::start(move |number, request| {
        let reply = forward(&endpoint, &request);
        Action::Cut(if number % 2 == 0 { Vec::new() } else { reply })
    });
    let bucket = open(server, &[("AWS_ENDPOINT_URL_S3", &proxy.endpoint)]);
    let upload = bucket.begin_upload("lossy", NO_METADATA).unwrap();
    let etag = bucket.put_part("lossy", &upload, 1, b"data").unwrap();
    bucket.complete_upload("lossy", &upload, &[etag]).unwrap();
    assert_eq!(content(&bucket, "lossy"), b"data");
    bucket.delete("lossy").unwrap();
    assert_eq!(bucket.head("lossy").unwrap(), None);
}

fn tls_needs_a_trusted_certificate(
    server: &S3Server,
    address: &str,
    trusted: &str,
    scratch: &Path,
) {
    let endpoint = format!("https://{address}");
    let with =
        |bundle| open(server, &[("AWS_ENDPOINT_URL_S3", &endpoint), ("AWS_CA_BUNDLE", bundle)]);
    let (bucket, data) = (with(trusted), random_bytes(1 << 20));
    bucket.put("tls", NO_METADATA, &data).unwrap();
    assert!(content(&bucket, "tls") == data);
    let [other, _] = certificate(scratch, "other", "CA:FALSE");
    assert_fails(with(&other).head("tls"), EPROTO, "TLS failed: invalid peer certificate");
}

/// `openssl req -x509` makes such a certificate by default.
fn ca_certificate_of_a_server_is_named(server: &S3Server, scratch: &Path) {
    let [authority, key] = certificate(scratch, "authority", "CA:TRUE");
    let address = free_addresses(1).expect("a port").remove(0);
    let mut openssl = Command::new("openssl");
    openssl.args(["s_server", "-www", "-accept", &address, "-cert", &authority, "-key", &key]);
    let _process = Process::spawn(&mut openssl, "openssl").expect("started");
    let endpoint = format!("https://{address}");
    let bucket = open(server, &[("AWS_ENDPOINT_URL_S3", &endpoint), ("AWS_CA_BUNDLE", &authority)]);
    assert_fails(bucket.head("tls"), EPROTO, "CA:FALSE");
}

fn streamed_part_is_verified(server: &S3Server) {
    let bucket = open(server, &[("AWS_MAX_ATTEMPTS", "2")]);
    let data = random_bytes(300_000);
    let upload = bucket.begin_upload("streamed", NO_METADATA).expect("begun");
    let put = |read_at: &dyn Fn(usize) -> Result<Vec<u8>, Error>| {
        let mut checksum = PartChecksum::default();
        checksum.add(&data);
        bucket.put_streamed_part("streamed", &upload, 1, &StreamedPart { checksum, read_at })
    };
    assert_fails(put(&|_| Err(Error::new(ESTALE, "the source is gone"))), ESTALE, "is gone");
    assert!(put(&|_| Ok(vec![0; 100_000])).is_err());
    let etag = put(&|offset| Ok(data[offset..][..100_000].to_vec())).expect("stored");
    bucket.complete_upload("streamed", &upload, &[etag]).expect("completed");
    assert!(content(&bucket, "streamed") == data);
}

/// Returns the paths of a new self-signed certificate for 127.0.0.1, and of its key.
fn certificate(directory: &Path, name: &str, constraints: &str) -> [String; 2] {
    let paths = ["crt", "key"].map(|suffix| format!("{}/{name}.{suffix}", directory.display()));
    let mut openssl = Command::new("openssl");
    openssl.args([
        "req",
        "-x509",
        "-nodes",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
    ]);
    openssl.args(["-subj", &format!("/CN={name}"), "-addext", "subjectAltName=IP:127.0.0.1"]);
    openssl.args([
        "-addext",
        &format!("basicConstraints={constraints}"),
        "-out",
        &paths[0],
        "-keyout",
        &paths[1],
    ]);
    let output = openssl.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    paths
}
