//! The address of a bucket.

use rusty_s3::UrlStyle;
use url::{Host, Url};

use crate::Error;
use crate::profile::{Profile, process_environment};

/// A bucket, and the settings that override the AWS variables and files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The bucket's name.
    pub bucket: String,
    /// The server's URL, such as `https://s3.example.org`.
    pub endpoint: Option<String>,
    /// The region that signatures name.
    pub region: Option<String>,
    /// The AWS profile. As with `aws --profile`, keys in the environment are then ignored.
    pub profile: Option<String>,
}

impl Location {
    /// Fills in the endpoint and the region from the environment and the AWS files, and validates
    /// the result without using the network. Fails if no endpoint is configured.
    pub fn resolved(&self) -> Result<Location, Error> {
        self.resolved_by(&Profile::load(self.profile.as_deref(), &process_environment())?)
    }

    pub(crate) fn resolved_by(&self, profile: &Profile<'_>) -> Result<Location, Error> {
        let region = self.address(profile)?.region().to_owned();
        let endpoint = self.endpoint(profile)?.as_str().trim_end_matches('/').to_owned();
        Ok(Location { endpoint: Some(endpoint), region: Some(region), ..self.clone() })
    }

    pub(crate) fn address(&self, profile: &Profile<'_>) -> Result<rusty_s3::Bucket, Error> {
        let (name, style) = (&self.bucket, profile.url_style()?);
        // Ceph addresses the bucket of another tenant as TENANT:BUCKET.
        if !name.splitn(2, ':').all(is_name) {
            return Err(Error::invalid(format!("the bucket name {name:?} {NAME_RULE}")));
        }
        let region = self.region.as_deref().unwrap_or_else(|| profile.region());
        if !is_name(region) {
            return Err(Error::invalid(format!("the S3 region {region:?} {NAME_RULE}")));
        }
        let endpoint = self.endpoint(profile)?;
        // Host names ignore case, so a name with capitals would address another bucket.
        let fits_host = matches!(endpoint.host(), Some(Host::Domain(_)))
            && !name.bytes().any(|byte| byte.is_ascii_uppercase() || byte == b':');
        if matches!(style, UrlStyle::VirtualHost) && !fits_host {
            return Err(Error::invalid(format!(
                "the bucket {name} at {endpoint} has no host name; set addressing_style = path"
            )));
        }
        rusty_s3::Bucket::new(endpoint, style, name.clone(), region.to_owned())
            .map_err(|error| Error::invalid(format!("cannot address the bucket {name}: {error}")))
    }

    fn endpoint(&self, profile: &Profile<'_>) -> Result<Url, Error> {
        let text = self.endpoint.as_deref().map_or_else(|| profile.endpoint(), Ok)?;
        // The message omits such a URL, which may contain a password or a signature.
        if text.contains(['@', '?', '#']) {
            return Err(Error::invalid(
                "the S3 endpoint must not contain a user name, a password, a query or a fragment",
            ));
        }
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.filter(|_| is_plain).ok_or_else(|| {
            Error::invalid(format!(
                "the S3 endpoint {text:?} is not a URL of the form https://HOST[:PORT] or \
                 http://HOST[:PORT]"
            ))
        })?;
        let directory = format!("{}/", url.path().trim_end_matches('/'));
        url.set_path(&directory);
        Ok(url)
    }
}

const NAME_RULE: &str = "must have 1 to 255 letters, digits, \".\", \"-\" or \"_\", and start with \
                         a letter or digit";

fn is_name(text: &str) -> bool {
    text.len() <= 255
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}
