//! The tiers that a user can name.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use bb_hosted::json;
use bb_instances::directory::Instance;
use bb_proto::bb_conf::{FILE_BYTES_MAX, decode, quote_bare_values};
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::location::display_local;
use bb_staging::text::{line, user_name};
use serde::Deserialize;

use crate::clusters::{self, Clusters, HostNetwork, name_of};
use crate::name::{FILE_TIER, is_tier};
use crate::plan::ClusterName;

const SITE_FILE: &str = "/etc/burstbay/tiers.toml";
const INSTANCE_PREFIX: &str = "adhoc.";
/// A file cannot redefine these.
const FIXED: [&str; 4] = ["bb", "bfs", "adhoc", FILE_TIER];
const DEFAULT_ALIASES: [(&str, &str); 3] =
    [("gekkofs", "adhoc"), ("hercules", "adhoc"), ("ime", "bb")];

/// A table of a file.
#[derive(Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct Definition {
    alias: Option<String>,
    directory: Option<String>,
    shared: Option<bool>,
    bucket: Option<String>,
    endpoint: Option<String>,
    region: Option<String>,
    profile: Option<String>,
    prefix: Option<String>,
}

/// What the name of a tier stands for.
pub(crate) enum Tier {
    Buffer(ClusterName),
    Backing(ClusterName),
    /// An instance, whose paths always start at its root.
    Instance(Instance),
    Directory {
        root: PathBuf,
        is_shared: bool,
    },
    Bucket {
        location: bb_s3::Location,
        prefix: String,
    },
}

impl Definition {
    fn check(&self) -> std::result::Result<(), &'static str> {
        let of_bucket = [&self.endpoint, &self.region, &self.profile, &self.prefix];
        match (&self.alias, &self.directory, &self.bucket) {
            (_, None, _) if self.shared.is_some() => Err("only a directory can be shared"),
            (_, _, None) if of_bucket.iter().any(|it| it.is_some()) => {
                Err("endpoint, region, profile and prefix need a bucket")
            }
            (None, Some(path), None) if !path.starts_with('/') => {
                Err("the directory must be an absolute path; ~ and variables are not expanded")
            }
            (Some(_), None, None) | (None, Some(_), None) | (None, None, Some(_)) => Ok(()),
            _ => Err("a tier needs one of directory, bucket and alias"),
        }
    }
}

/// Parses TOML whose values may lack their quotes. An error names its line.
pub fn parse_toml<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> std::result::Result<T, String> {
    let parse = |text: &str| {
        toml::from_str(text).map_err(|error| {
            let start = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            (start.matches('\n').count() + 1, error)
        })
    };
    let text = decode(bytes)?;
    parse(&text).or_else(|strict| {
        parse(&quote_bare_values(&text)).map_err(|lenient| {
            let (number, error) = if lenient.0 > strict.0 { lenient } else { strict };
            format!("line {number}: {}", line(error.message()))
        })
    })
}

fn parse(bytes: &[u8]) -> std::result::Result<BTreeMap<String, Definition>, String> {
    let parsed: BTreeMap<String, Definition> = parse_toml(bytes)?;
    let mut tiers = BTreeMap::new();
    for (name, definition) in parsed {
        let key = name.to_ascii_lowercase();
        let checked = if !is_tier(&key) {
            Err("a name has only letters, digits, '.', '_' and '-'")
        } else if FIXED.contains(&&*key) || key.starts_with(INSTANCE_PREFIX) {
            Err("this name is built in")
        } else if tiers.contains_key(&key) {
            Err("it is defined twice")
        } else {
            definition.check()
        };
        checked.map_err(|why| format!("tier '{}': {why}", line(&name)))?;
        tiers.insert(key, definition);
    }
    Ok(tiers)
}

fn read(path: &Path, must_exist: bool) -> Result<BTreeMap<String, Definition>> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    // A user who has switched identity may be unable to enter HOME.
    let is_absent = |kind| kind == ErrorKind::NotFound || path.symlink_metadata().is_err();
    match read {
        Err(error) if !must_exist && is_absent(error.kind()) => Ok(BTreeMap::new()),
        Err(error) => Err(Error::from(error)),
        Ok(_) => parse(&bytes).map_err(invalid),
    }
    .map_err(|why| why.context(display_local(path)))
}

/// Replaces the symbols in a directory or a prefix.
fn expand(text: &str, job: &str) -> Result<String> {
    // Taken as a name, a variable would send all users or jobs to one directory.
    if bb_proto::bb_conf::has_variable(text, '%') {
        return Err(invalid(format!(
            "variables in '{}' are not expanded; write %u for the user, %j for the job, or %$ for a dollar sign",
            line(text)
        )));
    }
    let (mut expanded, mut characters) = (String::new(), text.chars());
    while let Some(character) = characters.next() {
        if character != '%' {
            expanded.push(character);
            continue;
        }
        let uid = rustix::process::geteuid().as_raw();
        expanded += &match characters.next() {
            Some(literal @ ('%' | '$')) => literal.to_string(),
            Some('u') => user_name(uid).unwrap_or_else(|| uid.to_string()),
            Some('j') if is_tier(job) => job.to_owned(),
            Some('j') => return Err(invalid("it depends on the job; run in one, or give --job")),
            _ => return Err(invalid("only %u, %j, %$ and %% are symbols")),
        };
    }
    Ok(expanded)
}

pub(crate) struct Tiers(BTreeMap<String, Definition>);

impl Tiers {
    /// Reads the site's file, and then the user's.
    pub fn load() -> Result<Self> {
        let alias = |to: &str| Definition { alias: Some(to.to_owned()), ..Definition::default() };
        let mut tiers =
            BTreeMap::from(DEFAULT_ALIASES.map(|(name, to)| (name.to_owned(), alias(to))));
        tiers.extend(read(Path::new(SITE_FILE), false)?);
        let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
        if let Some(path) = variable("BB_TIERS_FILE") {
            tiers.extend(read(&path, true)?);
        } else if let Some(home) = variable("HOME") {
            tiers.extend(read(&home.join(".config/burstbay/tiers.toml"), false)?);
        }
        Ok(Self(tiers))
    }

    pub fn defines(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Looks a tier up. `selected` is the cluster that the commands use.
    pub fn find(
        &self,
        name: &str,
        clusters: &Clusters<'_>,
        selected: &ClusterName,
        job: &str,
    ) -> Result<Tier> {
        let mut name = name;
        for _ in 0..=self.0.len() {
            let key = name.to_ascii_lowercase();
            let Some(definition) = self.0.get(&key) else {
                return built_in(name, clusters, selected);
            };
            if let Some(alias) = &definition.alias {
                name = alias;
                continue;
            }
            let Definition { directory, shared, bucket, endpoint, region, profile, prefix, .. } =
                definition.clone();
            let expand =
                |text: &str| expand(text, job).map_err(|why| why.context(format!("tier {key}")));
            return Ok(match directory {
                Some(root) => {
                    Tier::Directory { root: expand(&root)?.into(), is_shared: shared == Some(true) }
                }
                None => Tier::Bucket {
                    location: bb_s3::Location {
                        bucket: bucket.unwrap_or_default(),
                        endpoint,
                        region,
                        profile,
                    },
                    prefix: expand(&prefix.unwrap_or_default())?,
                },
            });
        }
        Err(invalid(format!("the alias '{}' leads back to itself", line(name))))
    }
}

fn built_in(name: &str, clusters: &Clusters<'_>, selected: &ClusterName) -> Result<Tier> {
    let everything = |is_shared| Tier::Directory { root: "/".into(), is_shared };
    Ok(match &*name.to_ascii_lowercase() {
        "bb" => Tier::Buffer(selected.clone()),
        "bfs" if !clusters::is_scratch(selected)? => Tier::Backing(selected.clone()),
        "bfs" | "lustre" if *selected == ClusterName::Site || clusters.has_site() => {
            Tier::Backing(ClusterName::Site)
        }
        "bfs" | "lustre" => everything(true),
        FILE_TIER => everything(false),
        "s3" => return Err(invalid("write s3://BUCKET/key, or configure a tier for the bucket")),
        "adhoc" => Tier::Instance(Instance::find(None)?),
        key if key.starts_with(INSTANCE_PREFIX) => {
            Tier::Instance(Instance::named(&name[INSTANCE_PREFIX.len()..])?)
        }
        _ => return Err(invalid(format!("there is no tier '{}'; see `bbctl tiers`", line(name)))),
    })
}

/// The kind of a tier, and its place.
fn describe(tier: &Tier) -> (&'static str, String) {
    let cluster = |name: &ClusterName| match name {
        ClusterName::Site => "the site's cluster".to_owned(),
        ClusterName::Instance(path) => {
            format!("instance {}", Instance { path: path.into() }.name())
        }
    };
    match tier {
        Tier::Buffer(name) => ("buffer", cluster(name)),
        Tier::Backing(name) => ("backing", cluster(name)),
        Tier::Instance(instance) => ("instance", cluster(&name_of(instance))),
        Tier::Directory { root, .. } => ("directory", root.to_string_lossy().into_owned()),
        Tier::Bucket { location, prefix } => {
            let endpoint = location.resolved().map(|it| it.endpoint.unwrap_or_default());
            let endpoint = endpoint.unwrap_or_else(|error| format!("({error})"));
            ("s3", format!("{} {}/{prefix}", endpoint, location.bucket))
        }
    }
}

/// All tiers. This needs no connection.
pub fn list(options: &ConnectOptions) -> Result<Vec<json::Tier>> {
    let network = HostNetwork::new()?;
    let tiers = Tiers::load()?;
    let clusters = Clusters::new(options, &network);
    let (selected, job) = (clusters.selected()?, crate::options::job_or_own(None));
    let instances = Instance::all().unwrap_or_default();
    let mut names = Vec::from(["bb", "bfs", "lustre", "adhoc", FILE_TIER].map(str::to_owned));
    names.retain(|name| !tiers.defines(name));
    names.extend(instances.iter().map(|it| format!("{INSTANCE_PREFIX}{}", it.name())));
    names.extend(tiers.0.keys().cloned());
    let rows = names.iter().map(|name| {
        let definition = tiers.0.get(name).cloned().unwrap_or_default();
        let (kind, location) =
            match (definition.alias, tiers.find(name, &clusters, &selected, &job)) {
                (Some(alias), _) => ("alias", alias),
                (None, Ok(tier)) => describe(&tier),
                (None, Err(why)) => match definition.directory {
                    // Outside a job, %j has no value yet.
                    Some(directory) if job.is_empty() && directory.contains("%j") => {
                        ("directory", directory)
                    }
                    Some(_) => ("directory", format!("({why})")),
                    None if definition.bucket.is_some() => ("s3", format!("({why})")),
                    None => ("instance", format!("({why})")),
                },
            };
        json::Tier { name: name.clone(), kind: kind.to_owned(), location }
    });
    Ok(rows.collect())
}

pub(crate) fn s3_error(bb_s3::Error { errno, message, .. }: bb_s3::Error) -> Error {
    Error::new(errno, line(&message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_read_as_people_write_it() {
        let plain = parse(b"[tmp]\ndirectory = \"/local/%u\"\nshared = true\n").unwrap();
        assert_eq!(plain["tmp"].directory.as_deref(), Some("/local/%u"));
        let typed = "\u{feff}[TMP]\r\ndirectory = /local/%u  # disk\r\nshared = true\r\n";
        assert_eq!(parse(typed.as_bytes()).unwrap(), plain);
    }

    #[test]
    fn mistakes_name_their_line_or_tier() {
        for (text, reason) in [
            ("[a]\n\ndirectry = \"/a\"", "line 3"),
            ("[a]\nbucket = \"b\"\nsecret_access_key = \"c\"", "unknown field"),
            ("[a]\ndirectory = /a\nshared = True", "line 3"),
            ("[a]", "tier 'a': a tier needs one"),
            ("[a]\ndirectory = \"~/a\"", "absolute"),
            ("[a]\ndirectory = \"/a\"\nregion = \"b\"", "need a bucket"),
            ("[BB]\nalias = \"bfs\"", "built in"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn job_cannot_lead_out_of_its_directory() {
        assert_eq!(expand("/a/%j/100%%", "17").unwrap(), "/a/17/100%");
        for (text, job) in [("/a/%j", ""), ("/a/%j", "../b"), ("/a/%x", "17"), ("/a/%", "17")] {
            assert!(expand(text, job).is_err(), "{text} {job}");
        }
    }

    #[test]
    fn variable_is_never_a_name() {
        for text in ["/a/$USER", "job-${SLURM_JOB_ID}", "/a/$(whoami)"] {
            assert!(expand(text, "17").is_err(), "{text}");
        }
        assert_eq!(expand("/share$/%$a", "17").unwrap(), "/share$/$a");
    }

    bb_fuzz::parser!(
        fuzz_tier_files,
        ["[tmp]\ndirectory = /local/%u/%j\nshared = true\n"],
        |bytes: bytes| {
            let _ = expand(&String::from_utf8_lossy(bytes), "7");
            parse(bytes).is_ok()
        }
    );
}
