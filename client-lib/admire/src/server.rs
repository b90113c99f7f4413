//! `ADM_server_t`, and the `bbctl` commands that run for it.

use bb_client::config::{instance, parse_addresses};
use bb_hosted::bbctl;
use bb_hosted::json::error::{ErrorLine, ErrorReport};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::boundary::{Code, Error, Result, Text, call, create, destructors, given, invalid};

/// `ADM_ping` must not wait for the ten minutes that other commands allow.
const PING_SECONDS: &str = "15";
/// How much of the error output of a failed command its message keeps.
const STDERR_BYTES_MAX: usize = 4 << 10;

/// The default is the cluster that the environment selects.
#[derive(Clone, Default)]
pub struct Server {
    addresses: Option<String>,
    instance: Option<String>,
    pub launcher: Option<String>,
}

/// A command line. Values are joined to their options and operands follow `--`, so that no text of
/// the program can become an option.
#[derive(Clone)]
pub struct Command<'a> {
    server: &'a Server,
    words: Vec<Vec<u8>>,
    operands: Vec<Vec<u8>>,
}

impl Server {
    pub fn command(&self, subcommand: &'static str) -> Command<'_> {
        let words = subcommand.split(' ').chain(["--json"]).map(Vec::from).collect();
        Command { server: self, words, operands: Vec::new() }
    }

    /// A command that may start movers.
    pub fn launching(&self, subcommand: &'static str) -> Command<'_> {
        self.command(subcommand).optional("launcher", self.launcher.as_ref())
    }

    pub fn on_instance(&self, name: &str) -> Self {
        Self { instance: Some(name.to_owned()), ..self.clone() }
    }
}

impl Command<'_> {
    pub fn option(mut self, name: &'static str, value: impl AsRef<[u8]>) -> Self {
        self.words.push([b"--", name.as_bytes(), b"=", value.as_ref()].concat());
        self
    }

    pub fn optional(self, name: &'static str, value: Option<impl AsRef<[u8]>>) -> Self {
        value.into_iter().fold(self, |command, value| command.option(name, value))
    }

    pub fn flag(mut self, name: &'static str, is_set: bool) -> Self {
        self.words.extend(is_set.then(|| [b"--", name.as_bytes()].concat()));
        self
    }

    pub fn operands(mut self, operands: impl IntoIterator<Item: AsRef<[u8]>>) -> Self {
        self.operands.extend(operands.into_iter().map(|it| it.as_ref().to_vec()));
        self
    }

    /// Runs a command whose result the caller does not need.
    pub fn run(self) -> Result<()> {
        self.last_line().map(drop)
    }

    /// Runs the command, and returns its result.
    pub fn read<T: DeserializeOwned>(self) -> Result<T> {
        decode(&self.last_line()?)
    }

    /// The line with the command's result, which follows any progress, or else its first error.
    pub fn last_line(self) -> Result<Value> {
        let Server { addresses, instance, .. } = self.server;
        let variables = [("BB_SERVERS", addresses), ("BB_INSTANCE", instance)];
        let variables = variables.map(|(name, value)| (name, value.as_deref()));
        let variables: Vec<_> = variables.into_iter().filter(|it| it.1.is_some()).collect();
        let words = [self.words, vec![b"--".to_vec()], self.operands].concat();
        let output =
            bbctl::output(words, &variables).map_err(|error| match error.raw_os_error() {
                Some(libc::E2BIG) => Error {
                    is_too_large: true,
                    ..invalid("the names and arguments are too long for one call")
                },
                _ => Code::Subprocess.because(format!("cannot run bbctl: {error}")),
            })?;
        let lines = output.stdout.split(|byte| *byte == b'\n');
        let mut objects: Vec<Value> =
            lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
        if let Some(line) = objects.iter().find_map(|line| ErrorLine::deserialize(line).ok()) {
            return Err(reported(line.error, &output.stderr));
        }
        objects.pop().ok_or_else(|| {
            let end = &output.stderr[output.stderr.len().saturating_sub(STDERR_BYTES_MAX)..];
            let said = String::from_utf8_lossy(end);
            Code::Subprocess.because(format!("bbctl ended without a result: {}", said.trim()))
        })
    }
}

pub fn decode<T: DeserializeOwned>(line: &Value) -> Result<T> {
    T::deserialize(line)
        .map_err(|why| Code::Subprocess.because(format!("cannot read the result of bbctl: {why}")))
}

fn reported(error: ErrorReport, stderr: &[u8]) -> Error {
    let errno = error.errno.as_deref().unwrap_or_default();
    let code = match errno {
        "EINVAL" | "ENAMETOOLONG" | "ENOTDIR" | "E2BIG" => Code::BadArguments,
        "ENOMEM" => Code::NoMemory,
        "EEXIST" => Code::Exists,
        "ENOENT" => Code::NotFound,
        "EBUSY" => Code::Busy,
        "ENOSPC" | "EDQUOT" => Code::NoResources,
        "ETIMEDOUT" => Code::Timeout,
        _ if error.is_usage(stderr) => Code::BadArguments,
        _ => Code::Other,
    };
    Error { code, is_too_large: errno == "E2BIG", message: error.message, path: error.path }
}

pub fn instance_name(text: &str) -> Result<String> {
    instance::parse_name(text).map_err(|why| invalid(format!("'{}' {why}", text.escape_debug())))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_server_create(protocol: Text<'_>, address: Text<'_>) -> Option<Box<Server>> {
    create(|| {
        let server = Server::default();
        if protocol.optional() == Some(b"adhoc") {
            return Ok(server.on_instance(&instance_name(address.utf8("the instance's name")?)?));
        } else if address.optional().is_none_or(<[u8]>::is_empty) {
            return Ok(server);
        }
        let address = address.utf8("the address")?;
        let list = address.split_once("://").map_or(address, |(_, list)| list);
        let list = parse_addresses(list).map_err(|why| invalid(format!("the address: {why}")))?;
        Ok(Server { addresses: Some(list.join(",")), ..server })
    })
}

destructors!(ADM_server_destroy: Server);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_server_set_launcher(server: Option<&mut Server>, name: Text<'_>) -> Code {
    call(|| {
        let name = name.utf8("the launcher")?;
        if !["srun", "ssh", "none"].contains(&name) {
            return Err(invalid("the launcher must be srun, ssh or none"));
        }
        given(server, "the server")?.launcher = Some(name.to_owned());
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_ping(server: Option<&Server>) -> Code {
    call(|| {
        let command = given(server, "the server")?.command("ops policy");
        command.option("timeout", PING_SECONDS).run()
    })
}
