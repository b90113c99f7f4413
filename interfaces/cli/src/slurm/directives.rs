//! The syntax of each `ADM_` directive. `request` checks their combination.

use bb_client::config::excerpt;
use bb_instances::options::{SERVERS_MAX, Start};
use bb_transfer::name::Name;

use crate::ime::stage::policy::{AdmireDirective, Policy, Symbols};

/// Each pair is a transfer, and a user's queue is bounded.
pub const PAIRS_MAX: usize = 64;
/// A year.
const MINUTES_MAX: u32 = 525_600;
/// The options of `bbctl adhoc start` that no other directive decides.
const INSTANCE_OPTIONS: [&str; 6] =
    ["--memory", "--directory", "--capacity", "--files", "--geometry", "--mount-point"];

/// Where an instance runs, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Shared,
    Dedicated,
    New,
    Existing,
}

/// An origin and a target, in the grammar of `bbctl transfer`.
pub type Pair = (String, String);

/// One directive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    Input(Vec<Pair>),
    Output(Vec<Pair>),
    Inout(Vec<Pair>),
    Context(Mode),
    ContextId(u32),
    Nodes(usize),
    Walltime(u32),
    /// The value of `bbctl dataset hint --access`.
    Access(&'static str),
    /// The value of `bbctl adhoc start --placement`.
    Distribution(&'static str),
    BackgroundFlush(bool),
    InSitu(String),
    InTransit(String),
    Options(Vec<String>),
}

type Parse = fn(&[String]) -> Result<Setting, String>;

const MODES: [(&str, Mode); 4] = [
    ("in_job:shared", Mode::Shared),
    ("in_job:dedicated", Mode::Dedicated),
    ("separate:new", Mode::New),
    ("separate:existing", Mode::Existing),
];
const ACCESSES: [(&str, &str); 3] =
    [("read-only", "read"), ("write-only", "write"), ("read-write", "read-write")];
/// The metadata of an instance is always global.
const DISTRIBUTIONS: [(&str, &str); 3] =
    [("wide-striping", "spread"), ("local", "local"), ("local-data-global-metadata", "local")];
const BOOLEANS: [(&str, bool); 6] =
    [("true", true), ("false", false), ("yes", true), ("no", false), ("1", true), ("0", false)];

const KEYWORDS: [(&str, Parse); 13] = [
    ("ADM_input", |words| pairs(words).map(Setting::Input)),
    ("ADM_output", |words| pairs(words).map(Setting::Output)),
    ("ADM_inout", inout),
    ("ADM_adhoc_context", |words| choice(words, &MODES).map(Setting::Context)),
    ("ADM_adhoc_context_id", |words| number(words, "a job id", u32::MAX).map(Setting::ContextId)),
    ("ADM_adhoc_nodes", |words| {
        number(words, "a number", SERVERS_MAX.into()).map(|count| Setting::Nodes(count as usize))
    }),
    ("ADM_adhoc_walltime", |words| number(words, "minutes", MINUTES_MAX).map(Setting::Walltime)),
    ("ADM_adhoc_access", |words| choice(words, &ACCESSES).map(Setting::Access)),
    ("ADM_adhoc_distribution", |words| choice(words, &DISTRIBUTIONS).map(Setting::Distribution)),
    ("ADM_adhoc_background_flush", |words| choice(words, &BOOLEANS).map(Setting::BackgroundFlush)),
    ("ADM_in_situ_ops", |words| path(words).map(Setting::InSitu)),
    ("ADM_in_transit_ops", |words| path(words).map(Setting::InTransit)),
    ("ADM_adhoc_options", instance_options),
];

/// A directive, with the start of a message about it.
pub struct Directive {
    pub origin: String,
    pub keyword: &'static str,
    pub setting: Setting,
}

/// Reads a job script. The error has a line for each mistake.
pub fn read(script: &[u8], symbols: Symbols<'_>) -> Result<Vec<Directive>, String> {
    let mut policy = Policy::default();
    policy.add_job_script("-", script, symbols);
    let parsed = policy.admire.iter().map(|it| parse(it).map_err(|why| policy.mistakes.push(why)));
    let directives = parsed.flatten().collect();
    if policy.mistakes.is_empty() {
        Ok(directives)
    } else {
        Err(policy.mistakes.lines().join("\n"))
    }
}

/// Drops the differences between ADMIRE's own spellings, such as `in_job: shared` and `injob:shared`.
fn plain(text: &str) -> String {
    text.replace(['_', '-', ' ', '\t'], "").to_ascii_lowercase()
}

fn quoted(text: &str) -> String {
    format!("'{}'", excerpt(&crate::output::line(text)))
}

fn parse(AdmireDirective { origin, words }: &AdmireDirective) -> Result<Directive, String> {
    let words: Result<Vec<_>, _> = words.iter().cloned().map(String::from_utf8).collect();
    let mut words = words.map_err(|_| format!("{origin}an ADM_ directive must be UTF-8"))?;
    let first = words.remove(0);
    let (name, value) = first.split_once('=').unwrap_or((&first, ""));
    if !value.is_empty() {
        words.insert(0, value.to_owned());
    } else if words.first().is_some_and(|word| word == "=") {
        words.remove(0);
    }
    let known =
        KEYWORDS.iter().map(|it| (strsim::damerau_levenshtein(&plain(it.0), &plain(name)), it));
    match known.min_by_key(|(distance, _)| *distance) {
        Some((0, (keyword, parse))) => {
            let origin = format!("{keyword}: ");
            let setting = parse(&words).map_err(|why| format!("{origin}{why}"))?;
            Ok(Directive { origin, keyword, setting })
        }
        Some((..=3, (keyword, _))) => {
            Err(format!("{origin}unknown keyword {}; did you mean {keyword}?", quoted(name)))
        }
        _ => {
            let all = KEYWORDS.map(|(keyword, _)| keyword).join(", ");
            Err(format!("{origin}unknown keyword {}; use {all}", quoted(name)))
        }
    }
}

fn choice<T: Copy>(words: &[String], choices: &[(&str, T)]) -> Result<T, String> {
    let given = words.join(" ");
    let found = choices.iter().find(|(name, _)| plain(name) == plain(&given));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        format!("expected one of {}, not {}", names.join(", "), quoted(&given))
    })
}

fn number(words: &[String], what: &str, most: u32) -> Result<u32, String> {
    let given = words.join(" ");
    let number = given.trim().parse().ok().filter(|number| (1..=most).contains(number));
    number.ok_or_else(|| format!("expected {what} from 1 to {most}, not {}", quoted(&given)))
}

fn path(words: &[String]) -> Result<String, String> {
    match words {
        [path] if !path.is_empty() => Ok(path.clone()),
        _ => Err("expected the path of one file; quote a path with spaces".to_owned()),
    }
}

/// Joins the words that ADMIRE's spelling splits, as in `lustre: /a@ranges=0+8, 16+8`.
fn names(words: &[String]) -> Vec<String> {
    // The quotes of `--ADM_input="A B"` enclose both names.
    let words: Vec<&str> = match words {
        [whole] => whole.split_ascii_whitespace().collect(),
        _ => words.iter().map(String::as_str).collect(),
    };
    let continues = |name: &&mut String| {
        name.ends_with(':') && !name.contains('/') || name.ends_with(',') && name.contains("@range")
    };
    let mut names: Vec<String> = Vec::new();
    for word in words {
        match names.last_mut().filter(continues) {
            Some(name) => name.push_str(word),
            None => names.push(word.to_owned()),
        }
    }
    names
}

fn pairs(words: &[String]) -> Result<Vec<Pair>, String> {
    let names = names(words);
    for (index, text) in names.iter().enumerate() {
        if !Name::parse(text.as_bytes())?.ranges.is_empty() && index % 2 == 1 {
            return Err(format!("the target {} cannot have ranges", quoted(text)));
        }
    }
    let (pairs @ [_, ..], []) = names.as_chunks() else {
        return Err("expected an origin and a target, as in 'lustre:/in gekkofs:/in'".to_owned());
    };
    match pairs.iter().find(|[origin, target]| origin == target) {
        Some([both, _]) => Err(format!("{} is both the origin and the target", quoted(both))),
        None => Ok(pairs.iter().cloned().map(Pair::from).collect()),
    }
}

fn inout(words: &[String]) -> Result<Setting, String> {
    let pairs = pairs(words)?;
    let has_ranges =
        |name: &str| Name::parse(name.as_bytes()).is_ok_and(|it| !it.ranges.is_empty());
    match pairs.iter().find(|(origin, _)| has_ranges(origin)) {
        Some((origin, _)) => {
            Err(format!("{} is written back, so it cannot have ranges", quoted(origin)))
        }
        None => Ok(Setting::Inout(pairs)),
    }
}

fn instance_options(words: &[String]) -> Result<Setting, String> {
    let is_other = |word: &String| {
        word.starts_with('-') && !INSTANCE_OPTIONS.contains(&word.split('=').next().unwrap_or(word))
    };
    if words.is_empty() || words.iter().any(is_other) {
        return Err(format!("expected some of {}", INSTANCE_OPTIONS.join(", ")));
    }
    let start: Start =
        super::parse(words.iter().map(String::as_str)).map_err(|why| why.to_string())?;
    bb_instances::start::check_sizes(&start.shape).map_err(|why| why.to_string())?;
    Ok(Setting::Options(words.to_vec()))
}

#[cfg(test)]
mod fuzz_tests {
    bb_fuzz::parser!(
        fuzz_job_scripts,
        [
            "#!/bin/sh\n#BB_LUA IN in.%j\n#BB_LUA ADM_input bfs:/a bb:/b\n#BB_LUA ADM_adhoc_nodes=2\ncat <<E\nE\n"
        ],
        |bytes: bytes| super::read(bytes, &|letter| Ok(vec![letter])).is_ok()
    );
}
