//! `ime-ctl`. It opens files in a mount, and passes its commands to `bbfs` with an ioctl.

mod arguments;
pub(crate) mod ioctl;
mod links;
mod local;
mod operations;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Write};

use bb_proto::meta::Residency;
use bb_proto::mount_control::{Command, Reply, Start};
use bb_runtime::ThreadPool;
use bb_staging::residency::{verb, visit};
use bb_staging::store::tree;
use futures_util::stream::{self, StreamExt};

use self::local::Local;
use self::operations::Operations;
use super::walk::{self, Reach};
use super::{Tool, forms};
use crate::error::CommandError;
use crate::output;
use crate::residency::progress_line;

pub use self::arguments::Ctl;

/// The maximum number of concurrent ioctls. Each needs a thread.
const CALLS_IN_FLIGHT: usize = 32;

impl Tool for Ctl {
    const NAME: &'static str = "ime-ctl";

    fn is_destructive(&self) -> bool {
        self.purge || self.purge_stale.is_some()
    }

    fn mistakes(&self) -> Vec<String> {
        let is_for_files = self.file_command().is_some();
        let has_command = is_for_files || !self.mount_commands().is_empty();
        let rules = [
            (!has_command, "a command such as --sync or --frag-stat is required"),
            (self.keep && !self.prestage, "--keep applies only to --prestage"),
            (self.block && self.unmap, "--block does not apply to --unmap"),
            (
                self.recursive && has_command && !is_for_files,
                "--recursive needs a command for files",
            ),
        ];
        rules.iter().filter(|(is_broken, _)| *is_broken).map(|(_, why)| (*why).to_owned()).collect()
    }

    fn run(&self) -> u64 {
        let local = Local::new(bb_staging::paths::mounts::all());
        let roots = local.resolve(&self.paths);
        let mut printed = self.control_mounts(&local, &roots);
        if let Some(command) = self.file_command() {
            match bb_client::executor() {
                Ok((executor, _ring)) => {
                    let controlled = self.control_files(&local, &roots, command);
                    printed = printed.and(executor.block_on(controlled));
                }
                Err(error) => local.fail(error.into()),
            }
        }
        match printed {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return 1,
            Err(error) => local.fail(CommandError::from(error).context("standard output")),
            Ok(()) => {}
        }
        local.failures.get()
    }
}

impl Ctl {
    fn file_command(&self) -> Option<Command> {
        if self.frag_stat || self.get_long_fid {
            return Some(Command::Describe(self.frag_stat));
        }
        let (_, residency) = [
            (self.prestage, Residency::Prestage),
            (self.sync, Residency::Sync),
            (self.purge, Residency::PurgeDirty),
            (self.purge_synced, Residency::Purge),
            (self.pin, Residency::Pin),
            (self.unpin, Residency::Unpin),
        ]
        .into_iter()
        .find(|(is_given, _)| *is_given)?;
        // A script relies on its pin as soon as the command returns.
        let wait = self.block || self.pin || self.unpin;
        Some(Command::Start(Start { residency: residency.into(), keep: self.keep, wait }))
    }

    /// The commands for the mount and the cluster, each with its description.
    fn mount_commands(&self) -> Vec<(Command, &'static str)> {
        [
            (self.client_log_level.map(Command::ClientLogLevel), "set the mount's log level"),
            (self.server_log_level.map(Command::ServerLogLevel), "set the servers' log level"),
            (self.unmap_threshold.map(Command::UnmapThreshold), "set the unmap threshold"),
            (self.unmap.then_some(Command::Unmap(())), "start an unmap"),
            (self.purge_stale.map(|fid| Command::PurgeStale(fid.into())), "purge the stale file"),
        ]
        .into_iter()
        .filter_map(|(command, what)| Some((command?, what)))
        .collect()
    }

    /// Sends each of [`Self::mount_commands`] once to each mount that contains one of the `roots`.
    fn control_mounts(&self, local: &Local, roots: &[Vec<u8>]) -> io::Result<()> {
        let (commands, mut printed) = (self.mount_commands(), Ok(()));
        if commands.is_empty() {
            return printed;
        }
        for directory in local.directory_per_mount(roots) {
            for (command, what) in &commands {
                let doing = format!("{what} through");
                match ioctl::send(&directory, *command) {
                    Ok(_) if self.verbose => {
                        let shown = output::path(&directory);
                        printed = printed.and(writeln!(io::stdout(), "{doing} '{shown}': done"));
                    }
                    Ok(_) => {}
                    Err(error) => local.fail(error.cannot(&doing, &directory)),
                }
            }
        }
        printed
    }

    async fn control_files(
        &self,
        local: &Local,
        roots: &[Vec<u8>],
        command: Command,
    ) -> io::Result<()> {
        let (doing, reach) = match command {
            Command::Start(start) => {
                (verb(start.residency()), Reach::of(start.residency(), self.recursive))
            }
            _ => ("stat", Reach::new(self.recursive)),
        };
        if self.sync && self.recursive {
            for root in roots.iter().filter(|root| local::as_path(root).is_dir()) {
                match ioctl::send(root, command) {
                    // The walk reports a denial.
                    Err(error) if matches!(error.errno(), Some(libc::EPERM | libc::EACCES)) => {}
                    Err(error) => local.fail(error.cannot(doing, root)),
                    Ok(_) => {}
                }
            }
        }
        if let Command::Start(start) = command {
            let threads = ThreadPool::new("ioctl", CALLS_IN_FLIGHT, usize::MAX);
            let work = Operations {
                ctl: self,
                local,
                start,
                reach,
                threads,
                printed: RefCell::new(Ok(())),
            };
            visit::files(&work, roots, &BTreeSet::new(), self.sync && start.wait).await;
            return work.printed.into_inner();
        }
        let files = walk::regular_files(local, roots, reach);
        let mut files = tree::reporting(files, |error| local.fail(error)).fuse();
        let first: Vec<_> = files.by_ref().take(2).collect().await;
        let is_one_file = self.paths.len() == 1 && !self.recursive && first.len() == 1;
        let threads = ThreadPool::new("ioctl", CALLS_IN_FLIGHT, usize::MAX);
        let replies = stream::iter(first).chain(files).map(async |path: Vec<u8>| {
            let owned = path.clone();
            let reply = threads.run(move || ioctl::send(&owned, command)).await;
            (path, reply.unwrap_or_else(|error| Err(error.to_string().into())))
        });
        let mut replies = replies.buffered(CALLS_IN_FLIGHT);
        while let Some((path, reply)) = replies.next().await {
            match reply.map(|reply| self.describe(command, &path, &reply, is_one_file)) {
                Ok(Some(text)) => writeln!(io::stdout(), "{text}")?,
                Ok(None) => {}
                Err(error) => local.fail(error.cannot(doing, &path)),
            }
        }
        Ok(())
    }

    /// The output for one file.
    fn describe(
        &self,
        command: Command,
        path: &[u8],
        reply: &Reply,
        is_one_file: bool,
    ) -> Option<String> {
        if let Command::Start(start) = command {
            let state = match start.wait {
                false => "started".to_owned(),
                true if self.pin || self.unpin => "done".to_owned(),
                true if self.human => format!("done, {}", output::bytes(reply.bytes_done)),
                true => format!("done, {} bytes", reply.bytes_done),
            };
            return self.verbose.then(|| progress_line(start.residency(), path, state));
        }
        let Some(state) = &reply.state else {
            let is_named = !self.short && (self.verbose || !is_one_file);
            return Some(forms::fid(reply.fid?.into(), is_named.then_some(path)));
        };
        let bytes = state.bytes.unwrap_or_default();
        if self.short {
            let sizes = forms::sizes(&bytes, self.human).join("\t");
            return Some(format!("{sizes}\t{}", output::path(path)));
        }
        let mut text = forms::frag_stat(path, state, self.human);
        if self.verbose {
            let [size, deletable] =
                [state.size, bytes.deletable].map(|n| forms::size(n, self.human));
            let [pinned, conflict] =
                [state.pinned, state.conflict].map(|is| if is { "yes" } else { "no" });
            text += &format!(
                "\nDeletable: {deletable}\nSize: {size}\nPinned: {pinned}\nConflict: {conflict}"
            );
        }
        Some(text)
    }
}
