//! Reads a command's policy from its sources, and translates the names into paths in the buffer.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use bb_hosted::paths::strip_ime_prefix;
use bb_staging::paths::{Effect, Resolver};
use bb_staging::session::Session;
use bb_staging::store::location::join;

use super::arguments::Options;
use super::policy::{Keyword, Name, Policy, SCRATCH_VARIABLE};
use crate::error::CommandError;
use crate::{output, report};

/// The largest policy. The limit protects against a data file that was named by mistake.
const POLICY_BYTES_MAX: usize = 64 << 20;

/// A name that the command acts on.
pub struct Item {
    /// What happens to it.
    pub keyword: Keyword,
    /// The name as it was written.
    pub name: Name,
    /// The name with the directory of `-C`.
    pub text: Vec<u8>,
}

/// Returns the names whose keyword `is_own` accepts, or `None` after it has reported mistakes.
/// Without a session, files are read locally and only the syntax is checked.
pub async fn items(
    session: Option<&Session>,
    options: &Options,
    arguments: Vec<(Keyword, Name)>,
    is_own: fn(Keyword) -> bool,
) -> Option<Vec<Item>> {
    let files = options.policy_file.iter().map(|text| argument(text)).collect();
    let mut policy = Policy { names: arguments, files, ..Policy::default() };
    if let Some(script) = &options.job_script {
        let source = output::path(script.as_bytes());
        match read(session, options, script.as_bytes()).await {
            Ok(text) => policy.add_job_script(&source, &text, &|letter| symbol(options, letter)),
            Err(error) => policy.mistakes.push(error.to_string()),
        }
    }
    for Name { text, origin, .. } in policy.files.clone() {
        if policy.is_overfull() {
            break;
        }
        match read(session, options, &text).await {
            Ok(contents) => policy.add_file(&output::path(&text), &contents),
            Err(error) => policy.mistakes.push(format!("{origin}{error}")),
        }
    }
    if policy.is_overfull() {
        policy.names.clear();
    }
    let resolvers = session.map(Resolvers::new);
    let mut items = Vec::new();
    for (keyword, name) in policy.names.into_iter().filter(|(keyword, _)| is_own(*keyword)) {
        let mut item = Item { keyword, text: in_directory(options, &name.text), name };
        if keyword.is_scratch() {
            match std::env::var_os(SCRATCH_VARIABLE).filter(|path| !path.is_empty()) {
                Some(path) => item.text = in_directory(options, path.as_bytes()),
                None if options.check => continue,
                None => {
                    let why = format!(
                        "SCRATCH needs {SCRATCH_VARIABLE}, which Slurm sets only with burst_buffer.lua"
                    );
                    policy.mistakes.push(format!("{}{why}", item.name.origin));
                    continue;
                }
            }
        }
        match check(resolvers.as_ref(), &item) {
            Ok(()) => items.push(item),
            Err(error) => policy.mistakes.push(format!("{}{error}", item.name.origin)),
        }
    }
    policy.mistakes.lines().into_iter().for_each(report::error);
    policy.ignored.lines().into_iter().for_each(report::warning);
    // A real run gives this hint only if the literal name does not exist.
    if options.check {
        policy.unexpanded.lines().into_iter().for_each(report::warning);
    }
    policy.mistakes.is_empty().then_some(items)
}

/// A name on the command line.
pub fn argument(text: &OsStr) -> Name {
    Name { text: text.as_bytes().to_vec(), origin: String::new(), is_plain_word: false }
}

/// Translates local paths. DISCARD does not follow a link in the last component of its name.
pub struct Resolvers<'a> {
    /// Follows such a link.
    pub following: Resolver<'a>,
    for_discard: Resolver<'a>,
}

impl<'a> Resolvers<'a> {
    /// Creates them for the working directory.
    pub fn new(session: &'a Session) -> Self {
        Self {
            following: Resolver::new(session, Effect::Harmless),
            for_discard: Resolver::new(session, Effect::Destructive),
        }
    }

    /// The resolver for the names of a keyword.
    pub fn of(&self, keyword: Keyword) -> &Resolver<'a> {
        if keyword == Keyword::Discard { &self.for_discard } else { &self.following }
    }
}

fn check(resolvers: Option<&Resolvers<'_>>, item: &Item) -> Result<(), CommandError> {
    let readings = resolvers.map(|all| all.of(item.keyword).parse(&item.text)).transpose()?;
    let written = &item.name.text;
    let why = match written.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()) {
        _ if item.keyword != Keyword::Discard => return Ok(()),
        Some(b"." | b"..") => "the last component is '.' or '..'; name the directory instead",
        _ if readings.is_some_and(|readings| readings.first.path() == b"/") => {
            "it is the root of the buffer"
        }
        _ => return Ok(()),
    };
    Err(CommandError::new(libc::EINVAL, why).cannot("discard", written))
}

/// An empty name stays empty, so that an unset shell variable cannot name the directory.
fn in_directory(options: &Options, name: &[u8]) -> Vec<u8> {
    let has_prefix = strip_ime_prefix(name).is_some() || name.starts_with(b"bb:/");
    match &options.directory {
        Some(directory) if !(name.is_empty() || name.starts_with(b"/") || has_prefix) => {
            join(directory.as_bytes(), name)
        }
        _ => name.to_vec(),
    }
}

/// The value of `%letter` in a directive, from the variables that Slurm sets in a job.
fn symbol(options: &Options, letter: u8) -> Result<Vec<u8>, String> {
    let variable = match letter {
        // Other relative names start at the working directory too.
        b'd' => return Ok(working_directory(options)),
        b'A' => "SLURM_ARRAY_JOB_ID",
        b'a' => "SLURM_ARRAY_TASK_ID",
        b'j' => "SLURM_JOB_ID",
        b'u' => "SLURM_JOB_USER",
        _ => "SLURM_JOB_NAME",
    };
    let value = std::env::var_os(variable).filter(|value| !value.is_empty());
    let unset = || format!("%{} has no value, because {variable} is not set", letter as char);
    value.map(OsString::into_vec).ok_or_else(unset)
}

fn working_directory(options: &Options) -> Vec<u8> {
    let given = options.directory.as_deref().map_or(&b"."[..], OsStr::as_bytes);
    let absolute = std::path::absolute(OsStr::from_bytes(given)).ok();
    let absolute = absolute.filter(|_| strip_ime_prefix(given).is_none());
    absolute.map_or_else(|| given.to_vec(), |path| path.into_os_string().into_vec())
}

/// Reads a file of the buffer's namespace through the buffer, even if its path is on the backing
/// file system. It would be empty or outdated there until its sync.
async fn read(
    session: Option<&Session>,
    options: &Options,
    name: &[u8],
) -> Result<Vec<u8>, CommandError> {
    let text = in_directory(options, name);
    let in_buffer = session.map(|session| Resolver::new(session, Effect::Harmless).parse(&text));
    let contents = match session.zip(in_buffer) {
        _ if name == b"-" => read_local(Ok(std::io::stdin())),
        Some((session, Ok(readings))) => match read_buffer(session, &readings.first.path()).await {
            // A symbolic link leads out of the backing file system.
            Err(error) if error.errno() == libc::EXDEV => {
                read_local(File::open(OsStr::from_bytes(&text)))
            }
            result => result.map_err(CommandError::from),
        },
        _ => read_local(File::open(OsStr::from_bytes(&text))),
    };
    let contents = contents.and_then(|contents| match contents.len() {
        ..=POLICY_BYTES_MAX => Ok(contents),
        _ => Err(CommandError::new(libc::EFBIG, "a policy can have at most 64 MiB")),
    });
    contents.map_err(|error| error.cannot("read", &text))
}

fn read_local(file: std::io::Result<impl Read>) -> Result<Vec<u8>, CommandError> {
    let mut contents = Vec::new();
    file?.take(POLICY_BYTES_MAX as u64 + 1).read_to_end(&mut contents)?;
    Ok(contents)
}

async fn read_buffer(session: &Session, path: &[u8]) -> bb_client::Result<Vec<u8>> {
    let file = session.client.open(path, libc::O_RDONLY, 0).await?;
    let (mut contents, mut chunk) = (Vec::new(), vec![0; 1 << 20]);
    while contents.len() <= POLICY_BYTES_MAX {
        match file.pread(&mut chunk, contents.len() as u64).await? {
            0 => break,
            count => contents.extend(&chunk[..count]),
        }
    }
    file.close().await?;
    Ok(contents)
}
