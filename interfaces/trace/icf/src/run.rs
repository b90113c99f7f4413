//! The description of a run that each of its processes gets. It travels in one environment variable,
//! so other hosts need not see the icf file.

use std::ffi::{CStr, OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

use crate::{Icf, Mistake, Section};

/// The environment variable.
pub const VARIABLE: &str = "BB_TRACE";
/// Leaves nothing that a shell or an MPI launcher would interpret.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

/// An implementation of MPI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavor {
    /// MPICH and its relatives, such as Intel MPI and MVAPICH.
    Mpich,
    /// HPE's Message Passing Toolkit.
    Mpt,
    /// Open MPI.
    Ompi,
}

impl Flavor {
    /// Each flavor, its name, and the variable that holds a process's rank.
    pub const ALL: [(Self, &str, &str); 3] = [
        (Self::Mpich, "mpich", "PMI_RANK"),
        (Self::Mpt, "mpt", "MPT_MPI_RANK"),
        (Self::Ompi, "ompi", "OMPI_COMM_WORLD_RANK"),
    ];
}

/// One start of `bbctl trace`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The launchers of one job step have the same id, and share their trace.
    pub id: String,
    /// The directory of the spools on each host. Only this run uses it.
    pub spools: PathBuf,
    /// The launcher's host.
    pub host: OsString,
    /// The path of `bbctl`, which is also the collector.
    pub bbctl: PathBuf,
    /// The launcher's working directory.
    pub directory: PathBuf,
    /// The argument of `-c`, or empty.
    pub output: OsString,
    /// The directory of the user's instances and trace key. Empty without proxies and a receiver.
    pub instances: PathBuf,
    /// The argument of `-m`.
    pub flavor: Option<Flavor>,
    /// The icf file.
    pub text: String,
    /// Directives from the command line.
    pub options: String,
    /// Directories of patterns, each with the path that its symbolic links lead to.
    pub links: Vec<(PathBuf, PathBuf)>,
}

impl Run {
    /// The value of [`VARIABLE`].
    pub fn encode(&self) -> String {
        let flavor = self.flavor.map_or("", |flavor| Flavor::ALL[flavor as usize].1);
        let fields: [&OsStr; 10] = [
            self.id.as_ref(),
            self.spools.as_ref(),
            &self.host,
            self.bbctl.as_ref(),
            self.directory.as_ref(),
            &self.output,
            self.instances.as_ref(),
            flavor.as_ref(),
            self.text.as_ref(),
            self.options.as_ref(),
        ];
        let links = self.links.iter().flat_map(|(from, to)| [from.as_os_str(), to.as_os_str()]);
        let fields =
            fields.into_iter().chain(links).map(|field| percent_encode(field.as_bytes(), ESCAPED));
        fields.map(|field| field.to_string()).collect::<Vec<_>>().join(",")
    }

    /// The inverse of [`Self::encode`].
    pub fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = value
            .split(|byte| *byte == b',')
            .map(|field| OsString::from_vec(percent_decode(field).collect()));
        Some(Self {
            id: fields.next()?.into_string().ok()?,
            spools: fields.next()?.into(),
            host: fields.next()?,
            bbctl: fields.next()?.into(),
            directory: fields.next()?.into(),
            output: fields.next()?,
            instances: fields.next()?.into(),
            flavor: fields.next().map(|name| {
                Flavor::ALL
                    .iter()
                    .find(|(_, known, _)| name == *known)
                    .map(|(flavor, _, _)| *flavor)
            })?,
            text: fields.next()?.into_string().ok()?,
            options: fields.next()?.into_string().ok()?,
            links: std::iter::from_fn(|| Some((fields.next()?.into(), fields.next()?.into())))
                .collect(),
        })
    }

    /// The run that this process belongs to.
    pub fn current() -> Option<Self> {
        Self::decode(std::env::var_os(VARIABLE)?.as_bytes())
    }

    /// The settings.
    ///
    /// # Errors
    /// The first mistake in the icf file.
    pub fn icf(&self) -> Result<Icf, Mistake> {
        let mut icf = Icf::parse(&self.text, &self.options, self.directory.as_os_str().as_bytes())?;
        for pattern in icf.patterns_mut() {
            if let Some(resolved) = self.resolved(pattern.directory()) {
                pattern.add_alias(&[&resolved, &b"/"[..]].concat());
            }
        }
        Ok(icf)
    }

    /// The path, without a final slash, that the links in the directory of a pattern or a proxy lead
    /// to. `None` if it has no links.
    pub fn resolved(&self, directory: &[u8]) -> Option<Vec<u8>> {
        let (_, to) =
            self.links.iter().find(|(from, _)| from == Path::new(OsStr::from_bytes(directory)))?;
        let to = to.as_os_str().as_bytes();
        Some(to.strip_suffix(b"/").unwrap_or(to).to_vec())
    }

    /// Fills [`Self::links`]. The kernel names an open file without the links that led to it.
    ///
    /// # Errors
    /// The first mistake in the icf file.
    pub fn resolve_links(&mut self) -> Result<(), Mistake> {
        let mut icf = self.icf()?;
        let proxies = icf.rules().filter_map(|rule| rule.proxy.as_ref());
        let mut directories: Vec<PathBuf> =
            proxies.map(|proxy| proxy.directory.clone().into()).collect();
        directories.extend(
            icf.patterns_mut().map(|pattern| OsStr::from_bytes(pattern.directory()).into()),
        );
        for from in directories {
            // The program may create the last directories.
            let to = from.ancestors().find_map(|existing| {
                Some(existing.canonicalize().ok()?.join(from.strip_prefix(existing).ok()?))
            });
            self.links.extend(to.filter(|to| *to != from).map(|to| (from, to)));
        }
        self.links.sort();
        self.links.dedup();
        Ok(())
    }

    /// The section of `icf` for this process, and the path of its program. `started_as` is the path
    /// that exec was given, which differs for a script or a link.
    pub fn section<'a>(icf: &'a Icf, started_as: &CStr) -> (Option<&'a Section>, Vec<u8>) {
        let real = std::fs::read_link("/proc/self/exe").unwrap_or_default();
        let given = std::path::absolute(Path::new(OsStr::from_bytes(started_as.to_bytes())));
        let given = given.unwrap_or_else(|_| real.clone()).into_os_string().into_vec();
        (icf.section(&[&given, real.as_os_str().as_bytes()]), given)
    }

    /// This process's MPI rank, according to its launcher.
    pub fn rank(&self) -> Option<u32> {
        let chosen = self.flavor.map(|flavor| Flavor::ALL[flavor as usize].2);
        // A batch script has `SLURM_PROCID` too.
        let slurm = std::env::var_os("SLURM_STEP_ID").map(|_| "SLURM_PROCID");
        let others = Flavor::ALL
            .map(|(_, _, variable)| variable)
            .into_iter()
            .chain(["PMIX_RANK", "PALS_RANKID"]);
        chosen
            .into_iter()
            .chain(others)
            .chain(slurm)
            .find_map(|variable| std::env::var(variable).ok()?.parse().ok())
    }
}
