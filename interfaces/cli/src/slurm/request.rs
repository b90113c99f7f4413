//! What a job's directives ask for, as a whole.

use std::fmt;
use std::path::Path;

use bb_transfer::name::Name;

use super::directives::{Directive, Mode, PAIRS_MAX, Pair, Setting};
use crate::output::line;

/// The tiers that stand for the job's instance.
const INSTANCE_TIERS: [&str; 3] = ["adhoc", "gekkofs", "hercules"];
/// The tiers whose relative paths start at the working directory.
const RELATIVE_TIERS: [&str; 4] = ["file", "bb", "bfs", "lustre"];

/// One transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Route {
    pub origin: String,
    pub target: String,
    /// The options of `bbctl transfer` for its data operations.
    pub operations: Vec<String>,
}

impl Route {
    /// False if an operation takes the whole origin in one run, so that no file can be skipped.
    pub fn is_per_file(&self) -> bool {
        !self.operations.iter().any(|option| option.contains("{dataset}"))
    }
}

impl fmt::Display for Route {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} to {}", line(&self.origin), line(&self.target))
    }
}

/// The directives of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub inputs: Vec<Route>,
    pub outputs: Vec<Route>,
    /// `None` if the job needs no instance.
    pub mode: Option<Mode>,
    pub context_id: Option<u32>,
    pub nodes: Option<usize>,
    pub minutes: Option<u32>,
    pub access: Option<&'static str>,
    pub placement: Option<&'static str>,
    pub flushes: bool,
    pub in_situ_file: Option<String>,
    pub in_transit_file: Option<String>,
    pub instance_options: Vec<String>,
}

fn names_instance(text: &str) -> bool {
    let name = Name::parse(text.as_bytes());
    name.is_ok_and(|name| INSTANCE_TIERS.contains(&&*name.tier.to_ascii_lowercase()))
}

impl Request {
    /// Collects the settings, without checking their combination.
    pub fn collect(directives: &[Directive]) -> Result<Self, String> {
        let mut request = Self::default();
        let route = |(origin, target): Pair| Route { origin, target, operations: Vec::new() };
        for (index, Directive { origin, keyword, setting }) in directives.iter().enumerate() {
            let is_list =
                matches!(setting, Setting::Input(_) | Setting::Output(_) | Setting::Inout(_));
            let differs =
                |other: &Directive| other.keyword == *keyword && other.setting != *setting;
            if !is_list && directives[..index].iter().any(differs) {
                return Err(format!("{origin}it is given twice, with different values"));
            }
            match setting.clone() {
                Setting::Input(pairs) => request.inputs.extend(pairs.into_iter().map(route)),
                Setting::Output(pairs) => request.outputs.extend(pairs.into_iter().map(route)),
                Setting::Inout(pairs) => {
                    request.inputs.extend(pairs.iter().cloned().map(route));
                    request.outputs.extend(pairs.into_iter().map(|(from, to)| route((to, from))));
                }
                Setting::Context(mode) => request.mode = Some(mode),
                Setting::ContextId(id) => request.context_id = Some(id),
                Setting::Nodes(count) => request.nodes = Some(count),
                Setting::Walltime(minutes) => request.minutes = Some(minutes),
                Setting::Access(access) => request.access = Some(access),
                Setting::Distribution(placement) => request.placement = Some(placement),
                Setting::BackgroundFlush(flushes) => request.flushes = flushes,
                Setting::InSitu(path) => request.in_situ_file = Some(path),
                Setting::InTransit(path) => request.in_transit_file = Some(path),
                Setting::Options(words) => request.instance_options = words,
            }
            if request.inputs.len().max(request.outputs.len()).max(index / 4) > PAIRS_MAX {
                return Err(format!("a job has at most {PAIRS_MAX} inputs and as many outputs"));
            }
        }
        Ok(request)
    }

    /// Collects the settings, and refuses a combination that cannot work.
    pub fn new(directives: &[Directive]) -> Result<Self, String> {
        let request = Self::collect(directives)?;
        let Self { inputs, outputs, mode, context_id, nodes, minutes, .. } = &request;
        let shaping = [
            ("ADM_adhoc_nodes", nodes.is_some()),
            ("ADM_adhoc_access", request.access.is_some()),
            ("ADM_adhoc_distribution", request.placement.is_some()),
            ("ADM_adhoc_options", !request.instance_options.is_empty()),
        ];
        let shaping = shaping.iter().find(|(_, is_given)| *is_given).map(|(keyword, _)| keyword);
        let has_operations = request.in_situ_file.is_some() || request.in_transit_file.is_some();
        let why = match (mode, shaping) {
            (Some(Mode::Existing), _) if context_id.is_none() => {
                "separate:existing needs ADM_adhoc_context_id"
            }
            (Some(Mode::Existing), Some(keyword)) => {
                return Err(format!("{keyword} cannot change the instance of separate:existing"));
            }
            _ if context_id.is_some() && *mode != Some(Mode::Existing) => {
                "ADM_adhoc_context_id needs ADM_adhoc_context=separate:existing"
            }
            _ if minutes.is_some() && *mode != Some(Mode::New) => {
                "ADM_adhoc_walltime needs ADM_adhoc_context=separate:new"
            }
            (Some(Mode::Dedicated | Mode::New), _) if nodes.is_none() => {
                "in_job:dedicated and separate:new need ADM_adhoc_nodes"
            }
            _ if request.flushes && outputs.is_empty() => {
                "ADM_adhoc_background_flush needs ADM_output or ADM_inout"
            }
            _ if has_operations && inputs.is_empty() && outputs.is_empty() => {
                "data operations need ADM_input, ADM_output or ADM_inout"
            }
            _ => {
                let has_it = |it: &Route| names_instance(&it.origin) || names_instance(&it.target);
                let is_needed = shaping.is_some() || inputs.iter().chain(outputs).any(has_it);
                let mode = mode.or(is_needed.then_some(Mode::Shared));
                return Ok(Self { mode, ..request });
            }
        };
        Err(why.to_owned())
    }

    /// Fails if the instance does not fit into a job of this many nodes. 0 stands for any number.
    pub fn check_nodes(&self, of_job: usize) -> Result<(), String> {
        match (self.mode, self.nodes.filter(|_| of_job > 0)) {
            (Some(Mode::Shared), Some(nodes)) if nodes > of_job => {
                Err(format!("ADM_adhoc_nodes is {nodes}, but the job has only {of_job}"))
            }
            (Some(Mode::Dedicated), Some(nodes)) if nodes >= of_job => Err(format!(
                "ADM_adhoc_nodes is {nodes}, which leaves none of the job's {of_job} to compute"
            )),
            _ => Ok(()),
        }
    }

    /// The id of the separate context that the job `job` uses.
    pub fn context(&self, job: u32) -> Option<u32> {
        self.context_id.or_else(|| (self.mode == Some(Mode::New)).then_some(job))
    }

    /// The name of the instance that the job `job` uses.
    pub fn instance(&self, job: u32) -> String {
        self.context(job).map_or_else(|| format!("job-{job}"), context_instance)
    }

    /// Rewrites the names, so that they mean the same to every job and on every host.
    pub fn anchor(&mut self, job: u32, directory: &Path) {
        let instance = self.instance(job);
        for route in self.inputs.iter_mut().chain(&mut self.outputs) {
            route.origin = anchored(&route.origin, &instance, directory);
            route.target = anchored(&route.target, &instance, directory);
        }
    }
}

/// The name of a separate context's instance.
pub fn context_instance(context: u32) -> String {
    format!("context-{context}")
}

/// A name with the instance instead of its alias, and with an absolute path.
pub fn anchored(text: &str, instance: &str, directory: &Path) -> String {
    let Ok(Name { tier, .. }) = Name::parse(text.as_bytes()) else { return text.to_owned() };
    let split = text.split_once(':').filter(|_| !text.starts_with(['/', '.']));
    let (prefix, path) = split.map_or(("file", text), |(prefix, path)| (prefix, path.trim_start()));
    if names_instance(text) {
        let (hosts, rest) = prefix.rsplit_once(&tier).unwrap_or_default();
        format!("{hosts}adhoc.{instance}{rest}:{path}")
    } else if RELATIVE_TIERS.contains(&&*tier.to_ascii_lowercase()) {
        let path = path.strip_prefix("./").unwrap_or(path);
        format!("{prefix}:{}", directory.join(path).to_string_lossy())
    } else {
        format!("{prefix}:{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::directives;
    use super::*;

    fn request(lines: &str) -> Result<Request, String> {
        let script: String = lines.lines().flat_map(|line| ["#BB_LUA ", line, "\n"]).collect();
        Request::new(&directives::read(script.as_bytes(), &|_| Ok(b"7".to_vec()))?)
    }

    #[test]
    fn spellings_of_the_document_mean_the_same() {
        let plain =
            "ADM_input lustre:/a@ranges=0+8,16+8 gekkofs:/b\nADM_adhoc_context in_job:shared";
        for lines in [
            "ADM_input lustre: /a@ranges=0+8, 16+8 gekkofs: /b\nADM_adhoc_context in_job: shared",
            "--ADM_input=\"lustre: /a@ranges=0+8, 16+8 gekkofs:/b\"\nadm_adhoc_context=injob:shared",
            "ADM_input = 'lustre:/a@ranges=0+8,16+8' gekkofs:/b # the default context",
        ] {
            assert_eq!(request(lines).unwrap(), request(plain).unwrap(), "{lines}");
        }
        let new = "ADM_adhoc_context separate: new\nADM_adhoc_nodes 2\nADM_adhoc_wall_time 60";
        assert_eq!(request(new).unwrap().minutes, Some(60));
    }

    #[test]
    fn names_are_anchored_at_the_instance_and_the_working_directory() {
        let lines = "ADM_inout lustre:in n1[Gekkofs]:/%j\nADM_output './a b' s3:c /d:e bb:/f";
        let mut request = request(lines).unwrap();
        request.anchor(7, Path::new("/w"));
        let routes = request.inputs.iter().chain(&request.outputs).map(Route::to_string);
        assert_eq!(
            routes.collect::<Vec<_>>(),
            [
                "lustre:/w/in to n1[adhoc.job-7]:/7",
                "n1[adhoc.job-7]:/7 to lustre:/w/in",
                "file:/w/a b to s3:c",
                "file:/d:e to bb:/f"
            ]
        );
    }

    #[test]
    fn wrong_directives_and_combinations_name_their_cause() {
        let existing = "ADM_adhoc_context separate:existing\nADM_adhoc_context_id 42\n";
        for (lines, reason) in [
            ("ADM_imput a:/b c:/d", "did you mean ADM_input?"),
            ("ADM_input a:/b", "an origin and a target"),
            ("ADM_input a:/b c:/d e:/f", "an origin and a target"),
            ("ADM_input a:/b a:/b", "both the origin and the target"),
            ("ADM_input in out", "expected TIER:/path"),
            ("ADM_input dataclay: m.Block/b01@slice([: 2, : 2]) c:/d", "@slice"),
            ("ADM_output a:/b c:/d@range=0+1", "cannot have ranges"),
            ("ADM_inout a:/b@range=0+1 c:/d", "is written back"),
            ("ADM_output a:/*.h5 c:/d", "are not expanded"),
            ("ADM_output a:/b c:/$USER", "are not expanded"),
            ("ADM_adhoc_context in_job:", "expected one of in_job:shared,"),
            ("ADM_adhoc_context separate:existing", "needs ADM_adhoc_context_id"),
            ("ADM_adhoc_context separate:new", "need ADM_adhoc_nodes"),
            ("ADM_adhoc_context_id 42", "needs ADM_adhoc_context=separate:existing"),
            (&format!("{existing}ADM_adhoc_access read-only"), "ADM_adhoc_access cannot change"),
            ("ADM_adhoc_walltime 60", "needs ADM_adhoc_context=separate:new"),
            ("ADM_adhoc_walltime 1:00:00", "expected minutes"),
            ("ADM_adhoc_nodes 0", "from 1 to 1024"),
            ("ADM_adhoc_nodes 1\nADM_adhoc_nodes 2", "given twice"),
            ("ADM_adhoc_background_flush true", "needs ADM_output"),
            ("ADM_in_situ_ops a.toml", "data operations need"),
            ("ADM_in_situ_ops my ops.toml", "quote a path"),
            ("ADM_adhoc_options --hosts a", "expected some of --memory"),
            ("ADM_adhoc_options --memory 1MiB", "at least 320"),
            (&"ADM_input a:/b c:/d\n".repeat(65), "at most 64"),
        ] {
            let error = request(lines).unwrap_err();
            assert!(error.contains(reason), "{lines}: {error}");
        }
    }
}
