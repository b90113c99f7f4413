//! The command lines of `bbadm qos` and `bbctl qos`.

use std::ffi::OsString;

use bb_proto::bb_conf::{parse_duration_ms, parse_size};
use bb_proto::qos::{Class, RuleChange, Subject, WEIGHT_MAX};
use bb_staging::values::{byte_rate, operation_rate, parse_job};
use clap::{ArgGroup, Args, Subcommand};
use nix::unistd::User;

/// `bbadm qos`
#[derive(Subcommand, Debug)]
pub enum AdminQos {
    /// Set the limits or the weight of a user, job, client node or directory.
    ///
    /// A limit holds for the whole cluster, and takes effect within two seconds. All rules that
    /// match a call apply. The values that you leave out stay as they are, and "none" clears one.
    /// "unlimited" exempts a user or job from a default.
    Set {
        /// The rule
        #[command(flatten)]
        subject: AnySubject,
        /// Its values
        #[command(flatten)]
        values: Values,
    },
    /// Show the rules
    List,
    /// Remove a rule
    Remove {
        /// The rule
        #[command(flatten)]
        subject: AnySubject,
        /// Remove the rule that this user has set for themselves
        #[arg(long, value_name = "USER", value_parser = user)]
        owner: Option<u32>,
    },
}

/// `bbctl qos`
#[derive(Subcommand, Debug)]
pub enum UserQos {
    /// Limit all your I/O, or that of one job, client node or directory.
    ///
    /// Your rules apply only to you, and in addition to those of the administrators. The values
    /// that you leave out stay as they are, and "none" clears one.
    Set {
        /// The rule
        #[command(flatten)]
        subject: NamedSubject,
        /// Its values
        #[command(flatten)]
        values: Values,
    },
    /// Show the rules that can apply to you
    List,
    /// Remove a rule of your own
    Remove(NamedSubject),
}

/// The subjects that users can name too.
#[derive(Args, Debug)]
#[group(multiple = false)]
pub struct NamedSubject {
    /// A user, by name or number
    #[arg(long, value_parser = user)]
    pub(super) user: Option<u32>,
    /// A job, as in SLURM_JOB_ID or PBS_JOBID
    #[arg(long, value_parser = job)]
    pub(super) job: Option<String>,
    /// A client node, by its host name
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub(super) node: Option<String>,
    /// All files below a directory of the buffer
    #[arg(long, value_name = "DIRECTORY")]
    pub(super) path: Option<OsString>,
}

/// The subject of an administrator's rule.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("subject").required(true).args([
    "user", "job", "node", "path", "default_user", "default_job", "cluster"
])))]
pub struct AnySubject {
    #[command(flatten)]
    pub(super) named: NamedSubject,
    /// Each user separately, unless the user's rule has that value
    #[arg(long)]
    pub(super) default_user: bool,
    /// Each job separately, unless the job's rule has that value
    #[arg(long)]
    pub(super) default_job: bool,
    /// All traffic to and from the backing file system together; takes --bfs-bandwidth
    #[arg(long)]
    pub(super) cluster: bool,
}

/// The values of a rule.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Values {
    /// Bytes of reads and writes per second, such as 200MiB or 1.5GB/s
    #[arg(long, value_name = "RATE", value_parser = byte_rate)]
    bandwidth: Option<u64>,
    /// Reads, writes and metadata calls per second, such as 500 or 20k
    #[arg(long, value_name = "RATE", value_parser = operation_rate)]
    operations: Option<u64>,
    /// Bytes between clients and servers per second, with parity
    #[arg(long, value_name = "RATE", value_parser = byte_rate)]
    network: Option<u64>,
    /// Bytes to and from the backing file system per second
    #[arg(long, value_name = "RATE", value_parser = byte_rate)]
    bfs_bandwidth: Option<u64>,
    /// The share under contention, from 0.01 to 1000; a user without a rule has 1
    #[arg(long, value_parser = weight)]
    weight: Option<u32>,
    /// Remove the rule after a time such as 12h [default: 30d for a job, otherwise never]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires: Option<u64>,
}

impl Values {
    pub(super) fn change(&self, subject: Subject) -> RuleChange {
        let rates = [self.bandwidth, self.operations, self.network, self.bfs_bandwidth];
        let limits = Class::ALL.into_iter().zip(rates);
        let limits = limits.filter_map(|(class, rate)| Some((class.into(), rate?))).collect();
        RuleChange { subject, limits, weight: self.weight, lifetime_ms: self.expires }
    }
}

/// As in chown(1), a name wins over a number.
pub(crate) fn user(text: &str) -> Result<u32, String> {
    match (User::from_name(text), text.parse()) {
        (Ok(Some(user)), _) => Ok(user.uid.as_raw()),
        (_, Ok(uid)) => Ok(uid),
        (Ok(None), _) => Err("this machine knows no such user".to_owned()),
        (Err(errno), _) => Err(format!("cannot look up the user: {}", errno.desc())),
    }
}

/// A list, or Slurm's name for a step or for a task of an array, would never match.
fn job(text: &str) -> Result<String, &'static str> {
    let id = parse_job(text)?;
    let is_number = |part: &str| part.parse::<u64>().is_ok();
    let is_part = id.split_once(['.', '_', '+']).is_some_and(|(a, b)| is_number(a) && is_number(b));
    if is_part || id.contains([',', ' ']) {
        return Err("expected one whole job, as in SLURM_JOB_ID; `squeue -o %A` shows that id");
    }
    Ok(id)
}

/// A list, a pattern or an address would never match.
fn host(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_name = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && text.parse::<std::net::IpAddr>().is_err();
    is_name.then(|| text.to_owned()).ok_or("expected one name, as `hostname` prints it on the node")
}

fn weight(text: &str) -> Result<u32, &'static str> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("none") {
        return Ok(0);
    }
    let thousandths = parse_size(&format!("{text}kB")).ok().filter(|number| number % 10 == 0);
    let weight = thousandths.and_then(|number| u32::try_from(number / 10).ok());
    let weight = weight.filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.ok_or("expected a number from 0.01 to 1000 with at most two decimals, or \"none\"")
}

fn lifetime(text: &str) -> Result<u64, &'static str> {
    if ["never", "none"].contains(&&*text.trim().to_ascii_lowercase()) {
        return Ok(0);
    }
    let ms = parse_duration_ms(text).filter(|ms| (1..=3_650 * 86_400_000).contains(ms));
    ms.ok_or("expected a time of up to ten years, such as 90m or 7d, or \"never\"")
}

#[cfg(test)]
mod tests {
    use bb_proto::qos::UNLIMITED;

    use super::*;

    #[test]
    fn rates_are_written_like_sizes() {
        for text in ["200MiB", "200MiB/s", " 200 mib / sec ", "200M/S", "209715200"] {
            assert_eq!(byte_rate(text), Ok(200 << 20), "{text}");
        }
        for text in ["0", "0MiB/s", "", "/s", "1GiB/h", "-1", "1Gbit/s", "10Gb/s", "1,5GiB"] {
            assert!(byte_rate(text).is_err(), "{text}");
        }
        assert_eq!(["None", "unlimited"].map(byte_rate), [Ok(0), Ok(UNLIMITED)]);
        assert_eq!(["1500", "1.5k/s"].map(operation_rate), [Ok(1_500), Ok(1_500)]);
        assert!(["0.5", "2MiB"].map(operation_rate).iter().all(Result::is_err));
    }

    #[test]
    fn ids_that_no_job_has_are_refused() {
        assert!(["4711", "7[1].head", "12.pbs"].map(job).iter().all(Result::is_ok));
        assert!(["1,2", "4711.0", "4711_3", ""].map(job).iter().all(Result::is_err));
    }

    #[test]
    fn weights_have_two_decimals() {
        assert_eq!(["2", "0.01", "1000", "none"].map(weight), [200, 1, WEIGHT_MAX, 0].map(Ok));
        assert!(["0", "0.005", "1001", "-1", "2x", ""].map(weight).iter().all(Result::is_err));
    }
}
