//! Runs a playbook of the collection, and judges its result.

use std::fs::{self, File};

use bb_testkit::{Process, clock, tie_to_parent};
use rustix::process::{Pid, Signal, kill_process_group};

use super::ensure;
use super::site::{Site, tail};
use crate::Outcome;
use crate::ansible::tool;
use crate::cargo::quoted;
use crate::vm::at;

const TIMEOUT_SECONDS: u64 = 1200;

/// The result of a playbook.
pub struct Run {
    command: String,
    succeeded: bool,
    /// Its standard output and standard error.
    pub output: String,
}

impl Site {
    /// Runs `command`, which is a playbook's name and its arguments, separated by spaces.
    pub fn play(&self, command: &str) -> Result<Run, String> {
        let inventory = self.hosts.directory.join("inventory.json");
        fs::write(&inventory, self.inventory.to_string()).map_err(at(&inventory))?;
        let (name, arguments) = command.split_once(' ').unwrap_or((command, ""));
        let number = fs::read_dir(&self.logs).map_err(at(&self.logs))?.count();
        let path = self.logs.join(format!("{number:02}-{name}"));
        let log = File::create(&path).map_err(at(&path))?;
        let mut ansible = tool("ansible-playbook");
        ansible.arg("--inventory").arg(&inventory).arg(format!("playbooks/{name}.yml"));
        ansible.args(arguments.split_whitespace());
        ansible.env("ANSIBLE_SSH_ARGS", format!("-F {}", quoted(&self.hosts.ssh_config())));
        ansible.env("ANSIBLE_HOME", self.hosts.directory.join("ansible"));
        ansible.env("ANSIBLE_PIPELINING", "true").env("ANSIBLE_NOCOLOR", "true");
        ansible.stdout(log.try_clone().map_err(at(&path))?).stderr(log);
        let start = clock::now();
        let mut process = Process::spawn(tie_to_parent(&mut ansible), command)?;
        let status = process.wait(TIMEOUT_SECONDS).inspect_err(|_| {
            // Ansible's workers would otherwise outlive it.
            let group = i32::try_from(process.pid()).ok().and_then(Pid::from_raw);
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
        })?;
        let output = fs::read_to_string(&path).map_err(at(&path))?;
        let run = Run { command: command.to_owned(), succeeded: status.success(), output };
        let result =
            if run.succeeded { format!("{} changed", run.changes()) } else { "failed".into() };
        println!("        {command}: {result}, {:.0} s", start.elapsed().as_secs_f64());
        Ok(run)
    }
}

impl Run {
    /// The sum of the recap's `changed` counts.
    fn changes(&self) -> u32 {
        let recap = self.output.rsplit("PLAY RECAP").next().unwrap_or_default();
        let counts = recap.split_whitespace().filter_map(|word| word.strip_prefix("changed="));
        counts.filter_map(|count| count.parse::<u32>().ok()).sum()
    }

    fn require(&self, condition: bool, problem: &str) -> Outcome {
        ensure(condition, format!("`{}` {problem}:\n{}", self.command, tail(&self.output, 30)))
    }

    /// Requires success with at least one change.
    pub fn changed(&self) -> Outcome {
        self.require(self.succeeded, "failed")?;
        self.require(self.changes() > 0, "reported no change")
    }

    /// Requires success without a change.
    pub fn unchanged(&self) -> Outcome {
        self.require(self.succeeded, "failed")?;
        self.require(self.changes() == 0, "reported a change")
    }

    /// Requires a failure with this message.
    pub fn failed_with(&self, message: &str) -> Outcome {
        self.require(!self.succeeded, "did not fail")?;
        self.require(self.output.contains(message), &format!("failed without '{message}'"))
    }
}
