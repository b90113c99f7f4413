//! The servers of the layer `proxy`. Each is an instance with one server, which its own host starts
//! and stops, because only that host need have the directory.

use std::io::Write;
use std::process::Stdio;

use bb_client::config::instance;
use bb_health::table::{Table, left};
use bb_icf::Proxy;
use bb_instances::directory::Instance;
use bb_instances::process::{self, Progress};
use bb_instances::state::{Phase, State};
use bb_instances::{hosts, launch};
use bb_staging::error::invalid;
use bb_staging::text::shown;
use serde_json::json;

use super::Result;
use super::arguments::ProxyCommand;
use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::{output, report};

/// How long a client waits for a proxy that another client starts or stops.
const WAIT_SECONDS: u64 = 120;

/// Runs `bbctl adhoc` on a host.
fn on_host(host: &str, words: &[String], options: &ConnectionArgs) -> Result<()> {
    let home = format!("BB_INSTANCE_HOME={}", instance::home().map_err(invalid)?);
    let own = std::env::current_exe()?.to_string_lossy().into_owned();
    let mut line = [&["env".to_owned(), home, own, "adhoc".to_owned()], words].concat();
    line.extend(options.timeout.map(|seconds| format!("--timeout={seconds}")));
    let mut command = if hosts::is_own(host) {
        let mut command = process::in_new_session(&line[0]);
        command.args(&line[1..]);
        command
    } else {
        launch::through_ssh(host, &line)?
    };
    // The server must not be a step of this job, because other jobs may share it.
    let output = command.env_remove("SLURM_JOB_ID").stderr(Stdio::piped()).output();
    let output = output.map_err(|error| CommandError::from(error).context("cannot run ssh"))?;
    let said = String::from_utf8_lossy(&output.stderr).replace("bbctl adhoc stop", "ipsctl stop");
    let said: Vec<_> =
        said.lines().map(|line| output::line(line.trim_start_matches("bbctl: "))).collect();
    if output.status.success() { Ok(()) } else { Err(said.join("\n").into()) }
}

fn is_alive(instance: &Instance, state: &State) -> bool {
    state.slots.keys().all(|slot| instance.is_alive(*slot))
}

/// Two servers must not buffer one file.
fn check_nesting(proxy: &Proxy) -> Result<()> {
    let own = std::path::Path::new(&proxy.directory);
    for (instance, host, state) in all()?.into_iter().filter(|it| it.0.name() != proxy.instance()) {
        let other = state.spec.backing.unwrap_or_default();
        if host == proxy.host && (own.starts_with(&other) || other.starts_with(own)) {
            let (own, other, name) = (shown(own), shown(&other), instance.name());
            let text = format!(
                "{own} overlaps {other} of the proxy {name}; stop that, or set proxy.directory to the outer one"
            );
            return Err(CommandError::new(libc::EBUSY, text));
        }
    }
    Ok(())
}

/// Starts a proxy, unless it runs.
pub fn ensure(proxy: &Proxy, options: &ConnectionArgs, is_quiet: bool) -> Result<()> {
    let (name, Proxy { host, directory, .. }) = (proxy.instance(), proxy);
    let (instance, mut progress) = (Instance::named(&name)?, Progress::new());
    let mut words = vec![
        "start".into(),
        format!("--name={name}"),
        format!("--hosts={host}"),
        format!("--backing={directory}"),
    ];
    words.extend(proxy.memory_bytes.map(|bytes| format!("--memory={bytes}")));
    words.extend(proxy.interface.as_ref().map(|it| format!("--net-if={it}-tcp")));
    check_nesting(proxy)?;
    let mut failure = None;
    while progress.seconds() < options.timeout.unwrap_or(WAIT_SECONDS) {
        match (instance.state(), failure.take()) {
            (Ok(state), _) if state.phase == Phase::Running && is_alive(&instance, &state) => {
                return Ok(());
            }
            (Ok(_), _) if instance.is_controlled() => {
                progress.pause(&format!("waiting for the proxy {name}"));
            }
            (Ok(state), _) if state.phase != Phase::Running || !is_alive(&instance, &state) => {
                return Err(format!("the proxy {name} has failed; see `bbctl adhoc status {name}`, and stop it with ipsctl").into());
            }
            (_, Some(why)) => {
                return Err(CommandError::context(
                    why,
                    format_args!("cannot start a proxy on {host}"),
                ));
            }
            _ => match on_host(host, &words, options) {
                Ok(()) if is_quiet || options.json => return Ok(()),
                Ok(()) => {
                    report::to_stderr(format_args!(
                        "started a proxy for {host}:{directory}; to stop it: ipsctl stop {name}\n"
                    ));
                    return instance.state().map(drop);
                }
                // Another client may have been faster.
                Err(why) => failure = Some(why),
            },
        }
    }
    Err(CommandError::new(
        libc::ETIMEDOUT,
        format!("the proxy {name} is still starting or stopping"),
    ))
}

/// A proxy, its host and its state.
fn all() -> Result<Vec<(Instance, String, State)>> {
    let proxies = Instance::all()?.into_iter().filter(|it| it.name().starts_with(Proxy::PREFIX));
    let described = |instance: Instance| {
        let state = instance.state().ok()?;
        // The name has the host as the user has written it.
        let host = instance.name().strip_prefix(Proxy::PREFIX)?.rsplit_once('-')?.0.to_owned();
        let given = state.hosts.first().filter(|it| it.replace(':', "_") == host).cloned();
        Some((instance, given.unwrap_or(host), state))
    };
    Ok(proxies.filter_map(described).collect())
}

fn list(options: &ConnectionArgs) -> Result<()> {
    let row = |(instance, host, state): (Instance, String, State)| {
        let word = match state.phase {
            Phase::Running if is_alive(&instance, &state) => "running",
            _ if instance.is_controlled() => "busy",
            _ => "failed",
        };
        [instance.name(), host, word.to_owned(), shown(&state.spec.backing.unwrap_or_default())]
    };
    let (rows, mut out) = (all()?.into_iter().map(row).collect::<Vec<_>>(), std::io::stdout());
    if options.json {
        let object = |it: &[String; 4]| json!({ "name": it[0], "host": it[1], "state": it[2], "directory": it[3] });
        return Ok(writeln!(
            out,
            "{}",
            json!({ "proxies": rows.iter().map(object).collect::<Vec<_>>() })
        )?);
    }
    let column = |at: usize, name| left(name, 5).fit(rows.iter().map(|it| &it[at]));
    let table =
        Table([column(0, "NAME"), column(1, "HOST"), column(2, "STATE"), left("DIRECTORY", 0)]);
    writeln!(
        out,
        "{}",
        if rows.is_empty() { "no proxy is running".to_owned() } else { table.heading() }
    )?;
    Ok(rows.iter().try_for_each(|[a, b, c, d]| writeln!(out, "{}", table.row([a, b, c, d])))?)
}

fn stop(names: &[String], is_forced: bool, options: &ConnectionArgs) -> Result<()> {
    let (mut proxies, mut result) = (all()?, Ok(()));
    let is_named = |name: &String, (instance, host, _): &(Instance, String, State)| {
        *name == instance.name() || name == host
    };
    if let Some(name) = names.iter().find(|name| !proxies.iter().any(|it| is_named(name, it))) {
        return Err(CommandError::new(
            libc::ENOENT,
            format!("no proxy has the name or the host {}", output::line(name)),
        ));
    }
    proxies.retain(|it| names.is_empty() || names.iter().any(|name| is_named(name, it)));
    let mut stopped = Vec::new();
    for (instance, host, _) in proxies {
        let name = instance.name();
        let words: Vec<String> = ["stop", &name]
            .into_iter()
            .chain(is_forced.then_some("--force"))
            .map(Into::into)
            .collect();
        // A host that is down cannot remove its instance.
        let stop_here =
            |why| if is_forced { on_host("localhost", &words, options) } else { Err(why) };
        match on_host(&host, &words, options).or_else(stop_here) {
            Ok(()) => stopped.push(name),
            Err(why) => {
                std::mem::replace(
                    &mut result,
                    Err(why.context(format_args!("cannot stop {name}"))),
                )
                .unwrap_or_else(report::error);
            }
        }
    }
    let lines = stopped.iter().map(|name| format!("stopped {name}\n")).collect();
    write!(
        std::io::stdout(),
        "{}",
        if options.json { format!("{}\n", json!({ "stopped": stopped })) } else { lines }
    )?;
    result
}

pub fn run(command: Option<&ProxyCommand>, options: &ConnectionArgs) -> Result<()> {
    match command {
        None | Some(ProxyCommand::List) => list(options),
        Some(ProxyCommand::Stop { names, force, .. }) => stop(names, *force, options),
    }
}
