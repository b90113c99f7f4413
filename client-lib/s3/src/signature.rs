//! Signature Version 4 in headers. A signature in the URL would reach the access logs of servers and
//! proxies, together with the session token.

use std::collections::BTreeMap;

use hmac::{Hmac, KeyInit, Mac};
use jiff::Timestamp;
use rusty_s3::{Credentials, Method};
use sha2::{Digest, Sha256};
use url::{Position, Url};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The signature covers `content-md5` instead, which saves a second pass over each part.
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// Signs the requests of one moment.
pub(crate) struct Signer<'a> {
    pub credentials: &'a Credentials,
    pub region: &'a str,
    pub time: Timestamp,
}

impl Signer<'_> {
    /// Adds the headers that authenticate a request, and signs all of them. Their names must be in
    /// lower case. The query of `url` must be sorted, and encoded as the signature requires.
    pub fn sign(&self, method: Method, url: &Url, headers: &mut BTreeMap<String, String>) {
        self.sign_payload(method, url, headers, UNSIGNED_PAYLOAD);
    }

    fn sign_payload(
        &self,
        method: Method,
        url: &Url,
        headers: &mut BTreeMap<String, String>,
        payload: &str,
    ) {
        let time = self.time.strftime("%Y%m%dT%H%M%SZ").to_string();
        headers.insert("host".into(), url[Position::BeforeHost..Position::AfterPort].into());
        headers.insert("x-amz-content-sha256".into(), payload.into());
        headers.insert("x-amz-date".into(), time.clone());
        if let Some(token) = self.credentials.token().filter(|token| !token.is_empty()) {
            headers.insert("x-amz-security-token".into(), token.into());
        }

        let names = headers.keys().map(String::as_str).collect::<Vec<_>>().join(";");
        let mut request =
            format!("{}\n{}\n{}\n", method.to_str(), url.path(), url.query().unwrap_or(""));
        for (name, value) in headers.iter() {
            request +=
                &format!("{name}:{}\n", value.split_whitespace().collect::<Vec<_>>().join(" "));
        }
        request += &format!("\n{names}\n{payload}");

        let day = self.time.strftime("%Y%m%d").to_string();
        let scope_parts = [&day, self.region, "s3", "aws4_request"];
        let secret = format!("AWS4{}", self.credentials.secret()).into_bytes();
        let key = scope_parts.iter().fold(secret, |key, part| hmac(&key, part));
        let scope = scope_parts.join("/");
        let text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex(&Sha256::digest(request)));
        let authorization = format!(
            "{ALGORITHM} Credential={}/{scope},SignedHeaders={names},Signature={}",
            self.credentials.key(),
            hex(&hmac(&key, &text))
        );
        headers.insert("authorization".into(), authorization);
    }
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.chain_update(text).finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example "GET Object" of Amazon's documentation, with its example keys.
    #[test]
    fn signature_matches_the_example_of_amazon() {
        let credentials =
            Credentials::new("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        let time = Timestamp::from_second(1_369_353_600).unwrap();
        let url = "https://examplebucket.s3.amazonaws.com/test.txt".parse().unwrap();
        let mut headers = BTreeMap::from([("range".to_owned(), "bytes=0-9".to_owned())]);
        let signer = Signer { credentials: &credentials, region: "us-east-1", time };
        signer.sign_payload(Method::Get, &url, &mut headers, &hex(&Sha256::digest("")));
        assert_eq!(
            headers["authorization"],
            "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
             SignedHeaders=host;range;x-amz-content-sha256;x-amz-date,\
             Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
        );
    }
}
