//! `bbctl run`: starts a program on a mount of the buffer, or under the preload library.

mod descriptors;
mod one_path;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use bb_client::config::{Config, Overrides, instance};
use bb_hosted::job_mount::view::View;
use bb_hosted::job_mount::{AUTO_MOUNT_VARIABLE, Failure, Request};
use bb_hosted::{mpi, preloading};
use bb_instances::programs::{find, has_library, library_variables, translator_variables};
use clap::Args;

use self::descriptors::Inherited;
use self::one_path::Plan;
use crate::connection::CommonArgs;
use crate::error::CommandError;
use crate::{console, report};

/// `run`
#[derive(Args, Debug)]
pub struct Run {
    /// The directory at which the buffer appears; it need not exist [default: BB_FUSE_MOUNT, then
    /// the configuration file]
    #[arg(long, value_name = "DIRECTORY")]
    pub mount_point: Option<std::path::PathBuf>,
    /// Show the buffer at the path of the backing file system, in a private mount, so that each file
    /// has one path. This needs root or user namespaces
    #[arg(long, conflicts_with_all = ["mount_point", "no_mount"])]
    pub one_path: bool,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    plan: Plan,
    /// The name under which the program starts. The path translator passes this
    #[arg(long, hide = true)]
    arg0: Option<OsString>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

/// The options that choose between a mount and the preload library.
#[derive(Args, Debug)]
pub struct Access {
    /// Use the preload library, which suits many ranks on a host with a fast link. A process that is
    /// killed then loses its last second of writes
    #[arg(long)]
    pub preload: bool,
    /// Make no mount for the job. Without one, the program uses the preload library, which buffers
    /// writes only with --preload. BB_AUTO_MOUNT=0 does the same
    #[arg(long)]
    pub no_mount: bool,
}

impl Access {
    /// The same options, for another `bbctl run`.
    pub fn words(&self) -> Vec<&'static str> {
        let options = [(self.preload, "--preload"), (self.no_mount, "--no-mount")];
        options.into_iter().filter_map(|(is_given, word)| is_given.then_some(word)).collect()
    }
}

/// The exit statuses of env(1).
pub const NOT_PREPARED: u8 = 125;
const NOT_STARTED: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Replaces this process with the program. Returns only after an error.
pub fn run(arguments: &CommonArgs, run: &Run) -> ExitCode {
    let [program, words @ ..] = &run.command[..] else { return ExitCode::from(crate::USAGE) };
    if run.one_path {
        return run_with_plan(arguments, run);
    }
    let Ok(has_mount) = prepare(arguments, run).map_err(report::error) else {
        return ExitCode::from(NOT_PREPARED);
    };
    let obstacle = || preloading::obstacle(&find(program)?);
    if !has_mount && let Some(why) = obstacle() {
        let name = program.as_bytes().escape_ascii();
        report::warning(format_args!(
            "'{name}' {why}, so it can reach the buffer only through a mount"
        ));
    }
    let name = run.arg0.as_ref().unwrap_or(program);
    not_started(program, &Command::new(program).arg0(name).args(words).exec())
}

fn set_variables(variables: impl IntoIterator<Item = (&'static str, OsString)>) {
    for (name, value) in variables {
        // SAFETY: this command has one thread.
        unsafe { std::env::set_var(name, value) };
    }
}

/// Enters the job's mount, and sets the variables for the program. Returns false if it has no mount.
fn prepare(arguments: &CommonArgs, run: &Run) -> Result<bool, CommandError> {
    // A later job can inherit the variables of an instance that has ended. It must still start, and
    // the library fails only its calls on that instance.
    if run.arg0.is_some() && Config::load(&Overrides::new()).settings().is_err() {
        set_variables(library_variables()?);
        return Ok(false);
    }
    let mount_point = run.mount_point.as_deref().or(run.plan.backing_path.as_deref());
    set_variables(setting_variables(arguments, mount_point)?);
    set_variables([("ASAN_OPTIONS", sanitizer_options())]);
    set_variables(run.access.no_mount.then(|| (AUTO_MOUNT_VARIABLE, "0".into())));
    // Descriptors that an outer command's library has opened work only with the library.
    let wants_library = run.access.preload || has_library();
    let loading = if wants_library { library_variables() } else { translator_variables() }?;
    let inherited = Inherited::list();
    let view = enter_mount(run, wants_library)?;
    match &view {
        Some(view) => {
            inherited.follow(view)?;
            set_variables(loading);
        }
        None if wants_library => set_variables(loading),
        None => {
            set_variables(library_variables()?);
            // Each write then returns when the servers have it, and survives the process.
            set_variables([("BB_CONSISTENCY", "strict".into())]);
        }
    }
    Ok(view.is_some())
}

/// Returns `None` if the program must do without a mount.
fn enter_mount(run: &Run, wants_library: bool) -> Result<Option<View>, CommandError> {
    let config = Config::load(&Overrides::new());
    let request = Request {
        config: &config,
        host_mount: run.plan.host_mount.as_deref(),
        warn: &|text| report::warning(text),
    };
    let failed = |message| CommandError::new(libc::EPERM, message);
    let is_one_path = run.plan.backing_path.is_some();
    if wants_library && !is_one_path {
        // The library needs no mount for `ime:` paths.
        if config.valid_settings().fuse_mount_point.is_empty() {
            return Ok(None);
        }
        // SAFETY: this command has one thread.
        return unsafe { request.enter_or_warn() }.map_err(failed);
    }
    // SAFETY: as above.
    let (why, is_first) = match unsafe { request.enter() } {
        Ok(view) => return Ok(Some(view)),
        Err(Failure::Refused(message)) => return Err(failed(message)),
        Err(Failure::Unavailable { why, is_first }) => (why, is_first),
        Err(Failure::Declined) => {
            ("--no-mount or BB_AUTO_MOUNT=0".to_owned(), mpi::is_first_task())
        }
    };
    if is_one_path {
        return Err(failed(format!(
            "cannot mount the buffer over the backing file system ({why}); ask an administrator \
             for one path on the node or in Slurm"
        )));
    }
    if is_first {
        report::warning(format_args!(
            "the job has no mount ({why}), so it uses the preload library and does not buffer \
             writes; --preload buffers them. Tools that bypass the C library, such as safetensors, \
             will not find its files"
        ));
    }
    Ok(None)
}

/// Asks the cluster which mounts one path needs, and runs this command again to make them.
fn run_with_plan(arguments: &CommonArgs, run: &Run) -> ExitCode {
    let mut plan = None;
    console::run("bbctl", &arguments.connection, arguments.net_if.clone(), async |session| {
        plan = Plan::of(session).map_err(report::error).ok();
        0
    });
    let prepare = |plan: Plan| {
        let mut again = Command::new(std::env::current_exe()?);
        again.envs(setting_variables(arguments, None)?).arg0("bbctl").arg("run");
        plan.pass_to(&mut again);
        again.args(run.access.words()).arg("--").args(&run.command);
        Err::<(), _>(CommandError::from(again.exec()))
    };
    if let Some(Err(error)) = plan.map(prepare) {
        report::error(error);
    }
    ExitCode::from(NOT_PREPARED)
}

/// Reports why a program could not be started, and returns the exit status for that.
pub fn not_started(program: &OsStr, error: &std::io::Error) -> ExitCode {
    let (name, errno) =
        (program.as_bytes().escape_ascii(), error.raw_os_error().unwrap_or(libc::EINVAL));
    report::error(CommandError::new(errno, format!("cannot run '{name}': {error}")));
    ExitCode::from(if errno == libc::ENOENT { NOT_FOUND } else { NOT_STARTED })
}

/// The variables that stand for the options.
fn setting_variables(
    arguments: &CommonArgs,
    mount_point: Option<&Path>,
) -> Result<Vec<(&'static str, OsString)>, CommandError> {
    let invalid = |message| CommandError::new(libc::EINVAL, message);
    let mut settings = Vec::new();
    if !arguments.connection.servers.is_empty() {
        settings.push(("servers", "BB_SERVERS", arguments.connection.servers.join(",")));
        settings.push(("instance", "BB_INSTANCE", String::new()));
    }
    if let Some(seconds) = arguments.connection.timeout {
        settings.push(("command_timeout", "IM_CLIENT_COMMAND_TIMEOUT", seconds.to_string()));
        settings.push(("init_timeout", "IM_CLIENT_INIT_TIMEOUT", seconds.to_string()));
    }
    if let Some(interfaces) = &arguments.net_if {
        let names: Vec<String> =
            interfaces.iter().map(|one| format!("{}-{}", one.name, one.protocol.name())).collect();
        settings.push(("net_if", "IM_CLIENT_NET_IF", names.join(",")));
    }
    if let Some(directory) = mount_point {
        let absolute = std::path::absolute(directory).ok().filter(|path| path.parent().is_some());
        let text = absolute.and_then(|path| path.into_os_string().into_string().ok());
        let text = text
            .ok_or_else(|| invalid("--mount-point needs a UTF-8 path other than /".to_owned()))?;
        let is_instance = arguments.connection.servers.is_empty()
            && std::env::var_os("BB_INSTANCE").is_some_and(|name| !name.is_empty());
        let variable = if is_instance { instance::MOUNT_VARIABLE } else { "BB_FUSE_MOUNT" };
        settings.push(("fuse_mount_point", variable, text));
    }
    let mut overrides = Overrides::new();
    for (setting, _, value) in &settings {
        overrides.set(setting, Some(value)).map_err(invalid)?;
    }
    // The library would report this only when the program first uses the buffer.
    let checked = Config::load(&overrides).settings();
    checked.map_err(|error| CommandError::new(error.errno(), error.to_string()))?;
    Ok(settings.into_iter().map(|(_, variable, value)| (variable, value.into())).collect())
}

/// The library sets this default too, but a program can replace the defaults with its own.
pub fn sanitizer_options() -> OsString {
    let mut options = OsString::from("verify_asan_link_order=0:");
    options.push(std::env::var_os("ASAN_OPTIONS").unwrap_or_default());
    options
}
