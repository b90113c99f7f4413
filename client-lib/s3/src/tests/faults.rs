//! Faults and odd replies from a scripted server.

use std::process::Command;
use std::sync::Barrier;
use std::time::Duration;

use libc::{EACCES, EINVAL, EIO, ENAMETOOLONG, ENOENT, EPROTO, EREMOTE, ESTALE, ETIMEDOUT};

use super::mock::{Action, Mock, SECRET, TOKEN, bytes, refusal, reply};
use super::{NO_METADATA, assert_fails, environment, location};
use crate::Bucket;
use crate::connections::agent;

const ETAG: &str = "ETag: \"e\"";

fn stored() -> Action {
    reply(200, &[ETAG], "")
}

fn listing(inner: &str) -> Action {
    reply(200, &[], &format!("<ListBucketResult>{inner}</ListBucketResult>"))
}

#[test]
fn transient_failures_are_retried() {
    let failures = [
        refusal(500, "InternalError"),
        refusal(503, "SlowDown"),
        refusal(400, "RequestTimeout"),
        refusal(200, "InternalError"),
        reply(502, &[], "<html>Bad Gateway"),
        reply(429, &[], ""),
        Action::Cut(Vec::new()),
        Action::Cut(b"HTTP/1.1 200 OK\r\nETa".into()),
    ];
    for failure in failures {
        let mock = Mock::sequence([failure, stored()]);
        mock.bucket(2).put("k", NO_METADATA, b"data").unwrap();
        assert_eq!(mock.requests().len(), 2);
    }
}

#[test]
fn retries_end_after_max_attempts_and_skip_final_errors() {
    let mock = Mock::sequence([refusal(503, "SlowDown")]);
    assert_fails(mock.bucket(3).delete("k"), EIO, "SlowDown: Sorry (3 attempts)");
    assert_eq!(mock.requests().len(), 3);
    let mock = Mock::sequence([refusal(403, "AccessDenied")]);
    assert_fails(mock.bucket(3).delete("k"), EACCES, "cannot delete s3://b/k at http://127");
    assert_eq!(mock.requests().len(), 1);
}

#[test]
fn redirect_is_not_followed() {
    let other = Mock::sequence([listing("")]);
    for status in [301, 302, 307, 308] {
        let target = format!("Location: {}/b/", other.endpoint);
        let mock = Mock::sequence([reply(status, &[&target], "")]);
        assert_fails(mock.bucket(2).list("", None), EREMOTE, "redirects are not followed");
        assert_fails(mock.bucket(2).put("k", NO_METADATA, b"data"), EREMOTE, "redirects");
    }
    assert_eq!(other.connections(), 0);
}

/// ureq reads the process's own environment, so the test runs again in a child.
#[test]
fn proxy_variables_are_ignored() {
    if std::env::var_os("BB_TEST_CHILD").is_some() {
        return Bucket::open(&location("b").resolved().unwrap()).unwrap().delete("k").unwrap();
    }
    let (mock, proxy) = (Mock::sequence([stored()]), Mock::sequence([stored()]));
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.env_clear().arg("proxy_variables_are_ignored");
    child.envs(environment(&[("BB_TEST_CHILD", "1"), ("AWS_ENDPOINT_URL", &mock.endpoint)]));
    child.envs(["ALL_PROXY", "HTTP_PROXY", "http_proxy"].map(|name| (name, &proxy.endpoint)));
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!((mock.requests().len(), proxy.connections()), (1, 0));
}

#[test]
fn stall_times_out_but_slow_reply_does_not() {
    let data = "x".repeat(40);
    let mut stalled = bytes(200, &[ETAG], &data);
    stalled.pop();
    let slow = Action::Trickle(bytes(200, &[ETAG], &data));
    for (action, milliseconds) in
        [(Action::Reply(Vec::new()), 50), (Action::Reply(stalled), 50), (slow, 1400)]
    {
        let mut bucket = Mock::sequence([action]).bucket(2);
        bucket.client.agent = agent(false, None, Duration::from_millis(milliseconds)).unwrap();
        match bucket.get("k", "e", 0..40) {
            result if milliseconds == 50 => drop(assert_fails(result, ETIMEDOUT, "(2 attempts)")),
            result => assert_eq!(result.unwrap(), data.as_bytes()),
        }
    }
}

#[test]
fn get_returns_the_exact_range_or_fails() {
    let range = "Content-Range: bytes 2-5/10";
    let mut cut = bytes(206, &[ETAG, range], "cdef");
    cut.pop();
    let mock = Mock::sequence([Action::Cut(cut), reply(206, &[ETAG, range], "cdef")]);
    assert_eq!(mock.bucket(2).get("k", "e", 2..6).unwrap(), b"cdef");
    assert!(mock.requests()[1].contains("if-match: \"e\"\r\n"));
    for (action, errno) in [
        (reply(200, &[ETAG], "abcdefghij"), EPROTO),
        (reply(200, &[ETAG], "abcd"), EPROTO),
        (reply(206, &[ETAG, "Content-Range: bytes 3-6/10"], "defg"), EPROTO),
        (reply(206, &[ETAG, "Content-Range: bytes 2-3/4"], "cd"), ESTALE),
        (reply(206, &["ETag: \"new\"", range], "CDEF"), ESTALE),
        (reply(206, &[ETAG, range], "cdefg"), EIO),
        (reply(206, &[ETAG, range], "cde"), EIO),
    ] {
        assert_fails(Mock::sequence([action]).bucket(1).get("k", "e", 2..6), errno, "cannot read");
    }
}

#[test]
fn invalid_arguments_send_no_request() {
    let mock = Mock::sequence([stored()]);
    let bucket = mock.bucket(1);
    for key in
        ["", "/", "/a", ".", "..", "../c/k", "a/../k", "a/./k", "a//k", "a//", "a/..", "\0", "a\\b"]
    {
        assert_fails(bucket.put(key, NO_METADATA, b""), EINVAL, "the object key");
        assert_fails(bucket.delete(key), EINVAL, "the object key");
        assert_fails(bucket.head(key), EINVAL, "the object key");
        assert_fails(bucket.abort_uploads(key, 0), EINVAL, "the object key");
    }
    assert_fails(bucket.head(&"k".repeat(1025)), ENAMETOOLONG, "1,024");
    let long = "v".repeat(2048);
    for (name, value) in [("Mode", "1"), ("", "1"), ("a", "1\r\nb: 2"), ("a", "é"), ("a", &long)] {
        let metadata = [(name.to_owned(), value.to_owned())].into();
        assert_fails(bucket.put("k", &metadata, b""), EINVAL, "metadata");
    }
    assert_fails(bucket.abort_upload("k", ""), EINVAL, "upload id");
    assert_fails(bucket.put_part("k", "u", 0, b""), EINVAL, "parts");
    assert_fails(bucket.put_part("k", "u", 10_001, b""), EINVAL, "parts");
    assert_fails(bucket.complete_upload("k", "u", &[]), EINVAL, "parts");
    assert_fails(bucket.get("k", "", 0..1), EINVAL, "ETag");
    assert_eq!(mock.connections(), 0);
}

#[test]
fn listing_decodes_keys_only_if_the_server_encoded_them() {
    let entry = "<Contents><Key> a+b%2B&amp;%C3%A9</Key><Size>7</Size><ETag>&quot;e&quot;</ETag>\
                 <LastModified>1970-01-01T00:00:02.500Z</LastModified><Owner/></Contents>";
    for (encoding, key) in [("", " a+b%2B&%C3%A9"), ("<EncodingType>url</EncodingType>", " a b+&é")]
    {
        let mock = Mock::sequence([listing(&format!("{}{encoding}", entry.repeat(40)))]);
        let object = &mock.bucket(1).list("", None).unwrap().objects[39];
        assert_eq!((&*object.key, object.size, &*object.etag), (key, 7, "e"));
        assert_eq!(object.modified_ns, 2_000_000_000);
    }
}

#[test]
fn invalid_replies_are_errors() {
    let truncated = "<IsTruncated>true</IsTruncated>";
    let repeated = format!("{truncated}<NextContinuationToken>t</NextContinuationToken>");
    for (action, cause) in [
        (reply(200, &[], "<html></html>"), "expected ListBucketResult"),
        (listing(truncated), "NextContinuationToken is missing"),
        (listing(&repeated), "does not advance"),
        (listing("<Contents><Key>k</Key></Contents>"), "Size is missing"),
        (listing(&"<a>".repeat(100_000)), "nested too deeply"),
        (listing(&" ".repeat(8 << 20)), "larger than 8 MiB"),
    ] {
        assert_fails(Mock::sequence([action]).bucket(1).list("", Some("t")), EPROTO, cause);
    }
    let web_server = Mock::sequence([reply(200, &[], "Welcome")]);
    assert_fails(web_server.bucket(1).put("k", NO_METADATA, b"data"), EPROTO, "no ETag");
}

#[test]
fn message_omits_secrets_that_the_server_quotes() {
    let mock = Mock::start(|_, request| {
        let signed = request.head.lines().find(|line| line.starts_with("authorization")).unwrap();
        let signature = signed.rsplit(' ').next().unwrap();
        let message = format!("<Message>{signature} {SECRET} {TOKEN}\nend</Message>");
        reply(403, &[], &format!("<Error><Code>Denied</Code>{message}</Error>"))
    });
    assert_fails(mock.bucket(1).delete("k"), EACCES, "Denied: ... ... ...\\nend; the keys came");
}

#[test]
fn signature_and_session_token_are_in_headers_and_not_in_the_url() {
    let mock = Mock::sequence([reply(204, &[], "")]);
    mock.bucket(1).delete("k").unwrap();
    let head = mock.requests().remove(0);
    assert!(head.starts_with("DELETE /b/k HTTP/1.1\r\n"), "{head}");
    assert!(head.contains(&format!("\nx-amz-security-token: {TOKEN}\r\n")), "{head}");
    assert!(head.contains(";x-amz-security-token,Signature="), "{head}");
}

#[test]
fn completion_is_judged_by_its_body() {
    let etags = ["0".repeat(32)];
    let done = reply(200, &[], " \n<?xml version=\"1.0\"?><CompleteMultipartUploadResult/>");
    for failure in [refusal(200, "InternalError"), reply(200, &[], "  ")] {
        let mock = Mock::sequence([failure, done.clone()]);
        mock.bucket(2).complete_upload("k", "u", &etags).unwrap();
        assert_eq!(mock.requests().len(), 2);
    }
    let mock = Mock::sequence([refusal(200, "InvalidPart")]);
    assert_fails(mock.bucket(2).complete_upload("k", "u", &etags), EIO, "InvalidPart");
}

#[test]
fn lost_completion_counts_only_if_the_object_has_these_parts() {
    // The MD5 of 16 zero bytes.
    for (etag, is_ours) in [("4ae71336e44bf9bf79d2752e234818a5-1", true), ("older-1", false)] {
        let headers =
            [&format!("ETag: \"{etag}\""), "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT"];
        let lost = Action::Cut(Vec::new());
        let mock = Mock::sequence([lost, refusal(404, "NoSuchUpload"), reply(200, &headers, "")]);
        let result = mock.bucket(2).complete_upload("k", "u", &["0".repeat(32)]);
        assert_eq!(result.map_err(|error| error.errno), if is_ours { Ok(()) } else { Err(ENOENT) });
    }
}

#[test]
fn abort_uploads_selects_by_key_and_time_on_every_page() {
    let upload = |key, id, second| {
        let time = format!("<Initiated>1970-01-01T00:00:0{second}Z</Initiated>");
        format!("<Upload><Key>{key}</Key><UploadId>{id}</UploadId>{time}</Upload>")
    };
    let page = |inner: &[String]| {
        let root = "ListMultipartUploadsResult";
        reply(200, &[], &format!("<{root}>{}</{root}>", inner.concat()))
    };
    let more = "<IsTruncated>true</IsTruncated><NextKeyMarker>k</NextKeyMarker>\
                <NextUploadIdMarker>first</NextUploadIdMarker>";
    let mock = Mock::sequence([
        page(&[upload("k", "old", 4), upload("k", "first", 5), more.into()]),
        reply(204, &[], ""),
        page(&[upload("k", "second", 6), upload("k2", "other", 6)]),
        reply(204, &[], ""),
    ]);
    mock.bucket(1).abort_uploads("k", 5_500_000_000).unwrap();
    let expected = ["prefix=k&", "uploadId=first ", "upload-id-marker=first&", "uploadId=second "];
    assert_eq!(mock.requests().len(), expected.len());
    for (request, part) in mock.requests().iter().zip(expected) {
        assert!(request.contains(part), "{request}");
    }
}

#[test]
fn threads_reuse_their_connections() {
    const THREADS: usize = 32;
    let barrier = Barrier::new(THREADS);
    let mock = Mock::start(move |_, request| {
        barrier.wait();
        let modified = "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT";
        reply(200, &[ETAG, modified], if request.head.starts_with("GET") { "data" } else { "" })
    });
    let bucket = mock.bucket(1);
    let steps: [&(dyn Fn() + Sync); 5] = [
        &|| bucket.put("k", NO_METADATA, &[0; 256 << 10]).unwrap(),
        &|| assert!(bucket.head("k").unwrap().is_some()),
        &|| assert_eq!(bucket.get("k", "e", 0..4).unwrap(), b"data"),
        &|| bucket.delete("k").unwrap(),
        &|| bucket.delete("k").unwrap(),
    ];
    for step in steps {
        std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(step))));
    }
    assert_eq!(mock.connections(), THREADS);
}
