//! Settings and credentials from the AWS variables and files, with the precedence of the AWS CLI.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rusty_s3::{Credentials, UrlStyle};

use crate::Error;
use crate::ini::{self, Section};

/// The environment variables that select credentials and trusted certificates. None is a secret.
pub const VARIABLES: &[&str] = &[
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CONFIG_FILE",
    "AWS_CA_BUNDLE",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// These sources take precedence over a profile's keys, and would contact another service.
const ROLE_SETTINGS: [&str; 4] =
    ["role_arn", "web_identity_token_file", "sso_session", "sso_start_url"];

/// Environment variables by name.
pub(crate) type Environment = BTreeMap<String, String>;

pub(crate) fn process_environment() -> Environment {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// The selected profile, and the environment that overrides it.
pub(crate) struct Profile<'a> {
    environment: &'a Environment,
    name: String,
    /// The caller named the profile, as with `aws --profile`.
    is_explicit: bool,
    in_credentials: Section,
    in_config: Section,
    services: Option<Section>,
}

/// Keys, and a description of their source for messages.
pub(crate) struct Identity {
    pub(crate) credentials: Option<Credentials>,
    pub(crate) source: String,
}

impl<'a> Profile<'a> {
    pub(crate) fn load(
        explicit: Option<&str>,
        environment: &'a Environment,
    ) -> Result<Self, Error> {
        let selected = explicit
            .or_else(|| variable(environment, "AWS_PROFILE"))
            .or_else(|| variable(environment, "AWS_DEFAULT_PROFILE"));
        let name = selected.unwrap_or("default");
        let path =
            |name, default| expand(environment, variable(environment, name).unwrap_or(default));
        let credentials_path = path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials");
        let config_path = path("AWS_CONFIG_FILE", "~/.aws/config");
        let in_credentials = ini::read(&credentials_path)?.remove(name);
        let mut config = ini::read(&config_path)?;
        let in_config = config
            .remove(&format!("profile {name}"))
            .or_else(|| config.remove("default").filter(|_| name == "default"));
        if name != "default" && in_credentials.is_none() && in_config.is_none() {
            let (name, credentials, config) =
                (name.escape_debug(), credentials_path.display(), config_path.display());
            return Err(Error::invalid(format!(
                "the AWS profile {name} does not exist: add [{name}] to {credentials}, or \
                 [profile {name}] to {config}"
            )));
        }
        let mut profile = Self {
            environment,
            name: name.to_owned(),
            is_explicit: explicit.is_some(),
            in_credentials: in_credentials.unwrap_or_default(),
            in_config: in_config.unwrap_or_default(),
            services: None,
        };
        profile.services =
            profile.setting("services").and_then(|name| config.remove(&format!("services {name}")));
        Ok(profile)
    }

    fn variable(&self, name: &str) -> Option<&str> {
        variable(self.environment, name)
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.in_credentials.get(name).or_else(|| self.in_config.get(name)).map(String::as_str)
    }

    pub(crate) fn endpoint(&self) -> Result<&str, Error> {
        let variable = self.variable("AWS_ENDPOINT_URL_S3");
        if let Some(endpoint) = variable.or_else(|| self.variable("AWS_ENDPOINT_URL")) {
            return Ok(endpoint);
        }
        if let (Some(name), None) = (self.setting("services"), &self.services) {
            return Err(Error::invalid(format!(
                "the AWS profile {} refers to [services {name}], which the config file lacks",
                self.name
            )));
        }
        let of_service = self.services.as_ref().and_then(|section| section.get("s3.endpoint_url"));
        let endpoint = of_service.map(String::as_str).or_else(|| self.setting("endpoint_url"));
        // The last form is that of the AWS CLI's endpoint plugin, which many providers document.
        endpoint.or_else(|| self.setting("s3.endpoint_url")).ok_or_else(|| {
            Error::invalid(format!(
                "no S3 endpoint is configured: set AWS_ENDPOINT_URL, or endpoint_url in the AWS \
                 profile {}",
                self.name
            ))
        })
    }

    pub(crate) fn region(&self) -> &str {
        let variable = self.variable("AWS_REGION").or_else(|| self.variable("AWS_DEFAULT_REGION"));
        variable.or_else(|| self.setting("region")).unwrap_or("us-east-1")
    }

    pub(crate) fn url_style(&self) -> Result<UrlStyle, Error> {
        let style =
            self.setting("s3.addressing_style").or_else(|| self.setting("addressing_style"));
        match style.map(str::to_ascii_lowercase).as_deref() {
            None | Some("auto" | "path") => Ok(UrlStyle::Path),
            Some("virtual") => Ok(UrlStyle::VirtualHost),
            Some(other) => Err(Error::invalid(format!(
                "addressing_style of the AWS profile {} is {other:?}; use path, virtual or auto",
                self.name
            ))),
        }
    }

    pub(crate) fn ca_bundle(&self) -> Option<PathBuf> {
        let path = self.variable("AWS_CA_BUNDLE").or_else(|| self.setting("ca_bundle"))?;
        Some(expand(self.environment, path))
    }

    pub(crate) fn max_attempts(&self) -> Result<Option<u32>, Error> {
        let text = self.variable("AWS_MAX_ATTEMPTS").or_else(|| self.setting("max_attempts"));
        let parse = |text: &str| {
            text.parse().ok().filter(|&attempts| attempts > 0).ok_or_else(|| {
                Error::invalid(format!(
                    "AWS_MAX_ATTEMPTS or max_attempts is {text:?}; use a whole number of at least 1"
                ))
            })
        };
        text.map(parse).transpose()
    }

    pub(crate) fn identity(&self) -> Result<Identity, Error> {
        if !self.is_explicit {
            let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
            if let Some(identity) = keys("the environment", names, |name| self.variable(name))? {
                return Ok(identity);
            }
            if self.variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
                return Err(unsupported("the environment", "AWS_WEB_IDENTITY_TOKEN_FILE"));
            }
        }
        let source = format!("the AWS profile {}", self.name);
        if let Some(name) = ROLE_SETTINGS.iter().find(|name| self.setting(name).is_some()) {
            return Err(unsupported(&source, name));
        }
        let keys_in = |section: &Section| {
            let names = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
            keys(&source, names, |name| section.get(name).map(String::as_str))
        };
        if let Some(identity) = keys_in(&self.in_credentials)? {
            return Ok(identity);
        }
        let mut programs = ["credential_process", "login_session"].into_iter();
        if let Some(name) = programs.find(|name| self.setting(name).is_some()) {
            return Err(unsupported(&source, name));
        }
        Ok(keys_in(&self.in_config)?.unwrap_or(Identity { credentials: None, source }))
    }
}

/// An empty variable counts as unset.
fn variable<'a>(environment: &'a Environment, name: &str) -> Option<&'a str> {
    environment.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
}

fn expand(environment: &Environment, path: &str) -> PathBuf {
    let home = || variable(environment, "HOME").map(PathBuf::from).or_else(std::env::home_dir);
    let expanded = path.strip_prefix("~/").and_then(|rest| Some(home()?.join(rest)));
    expanded.unwrap_or_else(|| path.into())
}

/// Takes the key id, the secret and the token from one source, so that two are never mixed.
fn keys<'a>(
    source: &str,
    names: [&str; 3],
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<Option<Identity>, Error> {
    let is_damaged = |value: &str| !value.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if let Some(name) = names.iter().find(|name| lookup(name).is_some_and(is_damaged)) {
        return Err(Error::invalid(format!(
            "{name} of {source} contains a character that is not printable ASCII"
        )));
    }
    let lacks =
        |present, absent| Err(Error::invalid(format!("{source} has {present} but no {absent}")));
    let credentials = match names.map(&lookup) {
        [None, None, _] => return Ok(None),
        [Some(_), None, _] => return lacks(names[0], names[1]),
        [None, Some(_), _] => return lacks(names[1], names[0]),
        [Some(id), Some(secret), None] => Credentials::new(id, secret),
        [Some(id), Some(secret), Some(token)] => Credentials::new_with_token(id, secret, token),
    };
    Ok(Some(Identity { credentials: Some(credentials), source: source.to_owned() }))
}

fn unsupported(source: &str, setting: &str) -> Error {
    Error::new(
        libc::ENOTSUP,
        format!(
            "{source} uses {setting}, which is not supported; use access keys, such as those \
             that \"aws configure export-credentials\" prints"
        ),
    )
}
