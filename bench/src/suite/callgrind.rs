//! Runs programs under valgrind's callgrind and parses its output files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::process::{output, tie_to_parent};

/// The error message if valgrind is not installed.
const MISSING: &str =
    "valgrind not found; install the Debian package valgrind to count instructions";

/// Returns valgrind's version string, such as "valgrind-3.19.0".
///
/// # Errors
/// Fails if valgrind is not installed.
pub fn version() -> Result<String, String> {
    let mut command = Command::new("valgrind");
    command.arg("--version").stdin(Stdio::null());
    output(command).map(|text| text.trim().to_owned()).map_err(|_| MISSING.to_owned())
}

/// Returns the command prefix that runs a program under callgrind. Counts go to `file` at exit, or
/// to `file.1`, `file.2` and so on at each [`dump`]. `shim` comes from [`compile_shim`].
pub fn command_prefix(file: &Path, shim: &Path) -> Vec<String> {
    let preload = format!("LD_PRELOAD={}", shim.display());
    let out = format!("--callgrind-out-file={}", file.display());
    let fixed = [
        "env",
        &preload,
        // Callgrind counts `rep movsb` and `rep stosb` as one instruction per byte, so keep glibc
        // from using them.
        "GLIBC_TUNABLES=glibc.cpu.x86_rep_movsb_threshold=1073741824:\
         glibc.cpu.x86_rep_stosb_threshold=1073741824",
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--compress-strings=no",
        "--compress-pos=no",
        &out,
    ];
    fixed.map(str::to_owned).to_vec()
}

/// Compiles c/valgrind/syscall.c, which works around system calls that valgrind does not support.
///
/// # Errors
/// Fails if the compiler fails.
pub fn compile_shim(folder: &Path) -> Result<PathBuf, String> {
    let library = folder.join("syscall.so");
    let mut command = Command::new("cc");
    command.args(["-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O2", "-shared", "-fPIC", "-o"]);
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    command.arg(&library).arg(here.join("c/valgrind/syscall.c"));
    output(command).map(|_| library)
}

/// Makes a process under callgrind write its counts and reset them.
///
/// # Errors
/// Fails if vgdb fails.
pub fn dump(pid: u32) -> Result<(), String> {
    let mut command = Command::new("vgdb");
    command.arg(format!("--pid={pid}")).arg("dump").stdin(Stdio::null());
    output(tie_to_parent(command)).map(|_| ())
}

/// Instruction counts by function, excluding callees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstructionCounts(BTreeMap<String, u64>);

impl InstructionCounts {
    /// Reads a callgrind file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path);
        let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
        Self::parse(&text).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Parses a callgrind file without compressed names and positions.
    ///
    /// # Errors
    /// Fails if the text has another format, or if the counts do not add up to its total.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut all = BTreeMap::new();
        let (mut function, mut total, mut of_call) = (String::new(), None, false);
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("fn=") {
                function = name.to_owned();
            } else if line.starts_with("calls=") {
                of_call = true;
            } else if let Some(sum) = line.strip_prefix("totals: ") {
                total = sum.trim().parse::<u64>().ok();
            } else if line.starts_with(|first: char| first.is_ascii_digit()) {
                let cost = line.split(' ').nth(1).unwrap_or("0");
                let cost: u64 =
                    cost.parse().map_err(|_| format!("cannot parse the line '{line}'"))?;
                // The line after a call holds the callee's cost, which is counted under the callee
                // itself.
                if !std::mem::take(&mut of_call) {
                    *all.entry(function.clone()).or_insert(0) += cost;
                }
            }
        }
        let sum: u64 = all.values().sum();
        match total {
            Some(total) if total == sum => Ok(Self(all)),
            Some(total) => {
                Err(format!("function counts add up to {sum}, but the total is {total}"))
            }
            None => Err("not a callgrind file".to_owned()),
        }
    }

    /// Returns the total, excluding functions that only wait.
    pub fn total(&self) -> u64 {
        self.0.iter().filter(|(name, _)| !waits(name)).map(|(_, count)| count).sum()
    }

    /// Whether a function with `text` in its name has run.
    pub fn has_function(&self, text: &str) -> bool {
        self.0.keys().any(|name| name.contains(text))
    }

    /// Adds the counts of another thread.
    pub fn add(&mut self, other: Self) {
        for (name, count) in other.0 {
            *self.0.entry(name).or_insert(0) += count;
        }
    }

    /// Subtracts `times` times the counts of `other`, saturating at zero.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts, rounded")]
    #[must_use]
    pub fn without(mut self, other: &Self, times: f64) -> Self {
        for (name, count) in &mut self.0 {
            let part = other.0.get(name).map_or(0.0, |count| *count as f64 * times);
            *count = count.saturating_sub(part.round() as u64);
        }
        self
    }

    /// Returns each function's count beyond a shorter run, divided by `units`, largest first. Omits
    /// functions that do not differ or that only wait.
    pub fn beyond(&self, shorter: &Self, units: f64) -> Vec<(String, f64)> {
        let names: std::collections::BTreeSet<&String> =
            self.0.keys().chain(shorter.0.keys()).collect();
        let count = |of: &Self, name: &str| of.0.get(name).copied().unwrap_or(0) as f64;
        let mut all: Vec<(String, f64)> = names
            .into_iter()
            .filter(|name| !waits(name))
            .map(|name| (name.clone(), (count(self, name) - count(shorter, name)) / units))
            .filter(|(_, count)| *count != 0.0)
            .collect();
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all
    }
}

/// Returns true for a function that runs while the program is idle. Its count grows when the peer
/// is slow.
fn waits(function: &str) -> bool {
    // The last three are defined in c/valgrind/syscall.c.
    const WAITING: [&str; 5] = ["sched_yield", "poll", "syscall", "direct", "wait_for_ring"];
    WAITING.contains(&function)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "version: 1\npositions: line\nevents: Ir\n\nfl=a.c\nfn=inner\n3 40\n+\n\
                        fn=outer\n7 5\ncfn=inner\ncalls=2 3\n8 40\nfi=b.h\n9 6\n\ntotals: 51\n";

    #[test]
    fn call_cost_is_attributed_to_the_callee() {
        let text = TEXT.replace("+\n", "");
        let profile = InstructionCounts::parse(&text).unwrap();
        let expected = [("inner".to_owned(), 40), ("outer".to_owned(), 11)];
        assert_eq!(profile, InstructionCounts(expected.into()));
        // A line that the parser skips shows up as a wrong total.
        assert!(InstructionCounts::parse(&text.replace("totals: 51", "totals: 52")).is_err());
        assert!(InstructionCounts::parse("").is_err());
    }

    #[test]
    fn subtracting_idle_cost_equalises_fast_and_slow_runs() {
        let of = |named: &[(&str, u64)]| {
            InstructionCounts(
                named.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
            )
        };
        let idle = of(&[("turn", 100), ("tick", 40), ("rare", 8)]);
        let fast = of(&[("copy", 500), ("turn", 350), ("tick", 10)]).without(&idle, 0.5);
        let slow = of(&[("copy", 500), ("turn", 600), ("tick", 120)]).without(&idle, 3.0);
        assert_eq!(fast, of(&[("copy", 500), ("turn", 300), ("tick", 0)]));
        assert_eq!(slow, fast);
    }

    #[test]
    fn startup_cost_cancels_between_runs() {
        let of = |copy, start, wait| {
            let named = [("copy", copy), ("main", start), ("sched_yield", wait)];
            InstructionCounts(named.map(|(name, count)| (name.to_owned(), count)).into())
        };
        assert_eq!(of(3000, 700, 5).total(), 3700);
        let found = of(3000, 700, 5).beyond(&of(1000, 700, 90), 2.0);
        assert_eq!(found, [("copy".to_owned(), 1000.0)]);
    }
}
