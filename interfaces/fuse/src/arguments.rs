//! The command lines of `bbfs`, `ime-fuse` and `mount.bbfs`.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, FromArgMatches, Parser};

use crate::job::Served;
use crate::options::Options;

const OPTIONS_HELP: &str = "\
Mount options (-o):
  ro, rw, exec, noexec, suid, nosuid, dev, nodev, sync, async
      as in mount(8); the defaults are rw, exec, nosuid, nodev and async
  remount
      change only the flags above, on an existing mount
  allow_other
      serve all users; this is the default for root
  clients=N, threads=N, inodes=N
      the number of connections to the cluster, of FUSE threads, and of cached files
  direct_read_mib=N
      read files of at least N MiB without the page cache, which suits large reads;
      the default is the size of the host's memory
  context=LABEL, fscontext=LABEL, defcontext=LABEL, rootcontext=LABEL
      SELinux labels, as in mount(8); put a label with a comma in double quotes
  SETTING=VALUE
      any client setting, such as entry_timeout=1 or config_file=PATH

Exit status: 0 if the file system was mounted, 1 if not, and 2 for a usage error.
To unmount, run umount MOUNTPOINT, or fusermount3 -u MOUNTPOINT.";

/// Mount the Burstbay burst buffer as a POSIX file system
#[derive(Parser)]
#[command(name = "bbfs", version = bb_version::version!(), after_help = OPTIONS_HELP)]
struct Arguments {
    /// An existing directory [default: the setting fuse_mount_point, or MNTDIR in ime-fuse.conf]
    #[arg(value_name = "MOUNTPOINT")]
    mount_point: Option<PathBuf>,
    /// Stay in the foreground until the file system is unmounted
    #[arg(short, long)]
    foreground: bool,
    /// After a signal, serve the programs that still use the mount for at most this long [default:
    /// until they leave it]
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<u32>,
    /// Do not mount, but detach the mount that a killed bbfs has left on MOUNTPOINT, if any
    #[arg(long, requires = "mount_point", conflicts_with_all = [
        "foreground", "stop_timeout", "options", "server", "pgeom", "network_device", "network_stack",
    ])]
    clean_up: bool,
    /// Mount options, separated by commas
    #[arg(short, value_name = "OPTIONS")]
    options: Vec<String>,
    /// Servers of the cluster, separated by commas [default: BB_SERVERS, or the configuration file]
    #[arg(long, value_name = "HOST[:PORT]")]
    server: Vec<String>,
    /// Data and parity blocks per parity group [default: IM_CLIENT_PGEOM, or the cluster's]
    #[arg(long, value_name = "N+K")]
    pgeom: Option<String>,
    /// Network devices, such as ib0-verbs,ib1-verbs [default: IM_CLIENT_NET_IF]
    #[arg(long = "network_device", alias = "network-device", value_name = "DEVICES")]
    network_device: Option<String>,
    /// CCI or OFI. Accepted for IME's scripts; the network devices select the transport
    #[arg(long = "network_stack", alias = "network-stack", value_name = "STACK")]
    network_stack: Option<String>,
    /// Keep a mount for the job whose socket is standard input
    #[arg(long, hide = true, requires = "mount_point")]
    keeper: bool,
    /// Show this mount of the buffer to the job
    #[arg(long, value_name = "DIRECTORY", hide = true, requires = "keeper")]
    bind: Option<PathBuf>,
    /// Serve the mount of the keeper that has started this process
    #[arg(long, hide = true, requires_all = ["mount_point", "device"])]
    for_job: bool,
    /// The device number of that mount
    #[arg(long, value_name = "MAJOR:MINOR", hide = true, requires = "for_job")]
    device: Option<String>,
    /// Show all files as this user's, for a mount in a user namespace
    #[arg(long, hide = true, requires = "for_job")]
    own_ids: bool,
    /// Refuse requests after the job's end, for a mount that other processes see
    #[arg(long, hide = true, requires = "for_job")]
    visible: bool,
    /// Write the manual page and the shell completions into a directory
    #[arg(long, value_name = "DIRECTORY", hide = true, exclusive = true)]
    write_documents: Option<PathBuf>,
}

/// Mount the Burstbay burst buffer. mount(8) runs this for the type bbfs
#[derive(Parser)]
#[command(name = "mount.bbfs", version = bb_version::version!(), after_help = OPTIONS_HELP.split("\n\n").next())]
struct HelperArguments {
    /// Servers, separated by commas, or "none" to take them from the configuration
    source: String,
    /// An existing directory
    #[arg(value_name = "MOUNTPOINT")]
    mount_point: PathBuf,
    /// Mount options, separated by commas
    #[arg(short, value_name = "OPTIONS")]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Check the arguments, but do not mount
    #[arg(short)]
    fake: bool,
    /// Log at the level info
    #[arg(short)]
    verbose: bool,
    /// Do not write /etc/mtab, which this program never does
    #[arg(short)]
    no_mtab: bool,
}

enum Form {
    Direct(Arguments),
    Helper(HelperArguments),
}

/// The two processes of a [job's mount](crate::job).
pub enum JobRole<'a> {
    Keeper { point: &'a Path, bind: Option<&'a Path> },
    Service(Served<'a>),
}

/// The program's name and arguments.
pub struct Invocation {
    /// The name under which the program was started.
    pub name: String,
    form: Form,
}

impl Invocation {
    /// Parses the command line. Exits after `--help` or a usage error.
    pub fn parse() -> Self {
        let program = std::env::args_os().next().unwrap_or_default();
        let name = Path::new(&program).file_name().unwrap_or_default().to_string_lossy();
        let form = if name.starts_with("mount.") {
            Form::Helper(HelperArguments::try_parse().unwrap_or_else(|error| {
                let _ = error.print();
                std::process::exit(i32::from(error.use_stderr()))
            }))
        } else {
            let shown = if name == "ime-fuse" { "ime-fuse" } else { "bbfs" };
            let matches = Arguments::command().name(shown).get_matches();
            Form::Direct(Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()))
        };
        if let Form::Direct(Arguments { write_documents: Some(directory), .. }) = &form {
            let written = write_documents(directory);
            let written = written.inspect_err(|error| {
                crate::log::print_error(&name, &format!("{}: {error}", directory.display()));
            });
            std::process::exit(i32::from(written.is_err()));
        }
        Self { name: name.into_owned(), form }
    }

    /// The exit status for wrong arguments. mount(8) has its own convention.
    pub const fn usage_status(&self) -> u8 {
        if matches!(self.form, Form::Helper(_)) { 1 } else { 2 }
    }

    /// The exit status if the mount fails.
    pub const fn failure_status(&self) -> u8 {
        if matches!(self.form, Form::Helper(_)) { 32 } else { 1 }
    }

    /// True for `mount -f`.
    pub const fn is_dry_run(&self) -> bool {
        matches!(self.form, Form::Helper(HelperArguments { fake: true, .. }))
    }

    /// The mount point, if `--clean-up` was given.
    pub fn to_clean_up(&self) -> Option<&Path> {
        match &self.form {
            Form::Direct(Arguments { clean_up: true, mount_point, .. }) => mount_point.as_deref(),
            _ => None,
        }
    }

    /// The process of a job's mount that the arguments ask for.
    pub fn job_role(&self) -> Option<JobRole<'_>> {
        let Form::Direct(arguments) = &self.form else { return None };
        let point = arguments.mount_point.as_deref()?;
        if arguments.keeper {
            return Some(JobRole::Keeper { point, bind: arguments.bind.as_deref() });
        }
        let device = arguments.device.as_deref().filter(|_| arguments.for_job)?;
        Some(JobRole::Service(Served {
            point,
            device,
            shows_own_ids: arguments.own_ids,
            is_visible: arguments.visible,
        }))
    }

    /// The options of the mount. Those on the command line replace those in `ime-fuse.conf`.
    pub fn options(&self) -> Result<Options, String> {
        let mut options = Options::new();
        let (lists, sloppy) = match &self.form {
            Form::Direct(arguments) => (&arguments.options, false),
            Form::Helper(arguments) => (&arguments.options, arguments.sloppy),
        };
        let items = || lists.iter().flat_map(|list| crate::options::split(list));
        let mut config_file =
            items().filter_map(|item| Some(item.strip_prefix("config_file=")?.into()));
        crate::fuse_conf::apply(config_file.next_back(), &mut options)?;
        for item in items() {
            options.apply(&item, sloppy)?;
        }
        match &self.form {
            Form::Direct(arguments) => {
                let servers = (!arguments.server.is_empty()).then(|| arguments.server.join(","));
                for (flag, value) in [
                    ("--server", &servers),
                    ("--pgeom", &arguments.pgeom),
                    ("--network_device", &arguments.network_device),
                    ("--network_stack", &arguments.network_stack),
                ] {
                    value.as_ref().map_or(Ok(()), |value| options.apply_flag(flag, value))?;
                }
                options.foreground = arguments.foreground;
                options.stop_timeout_seconds = arguments.stop_timeout;
                options.mount_point = arguments.mount_point.clone().or(options.mount_point);
            }
            Form::Helper(arguments) => {
                if arguments.source != "none" {
                    options.settings.set("servers", Some(&arguments.source))?;
                }
                if arguments.verbose {
                    options.settings.set("debug_level", Some("2"))?;
                }
                options.mount_point = Some(arguments.mount_point.clone());
            }
        }
        Ok(options)
    }
}

/// Writes `man8/` and `completions/`.
fn write_documents(directory: &Path) -> std::io::Result<()> {
    use clap_complete::Shell;
    let (manuals, completions) = (directory.join("man8"), directory.join("completions"));
    std::fs::create_dir_all(&manuals)?;
    std::fs::create_dir_all(&completions)?;
    for command in
        [Arguments::command(), Arguments::command().name("ime-fuse"), HelperArguments::command()]
    {
        clap_mangen::Man::new(command).section("8").generate_to(&manuals)?;
    }
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        for name in ["bbfs", "ime-fuse"] {
            clap_complete::generate_to(shell, &mut Arguments::command(), name, &completions)?;
        }
    }
    Ok(())
}
