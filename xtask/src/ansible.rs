//! The step `ansible` of `./x test`. `./x` installs the tools that it runs.

use std::process::Command;

use crate::Outcome;
use crate::cargo::{command, root, run, target_directory};

/// Returns a command that runs in the collection's directory.
pub fn tool(program: &str) -> Command {
    let mut tool = command(program);
    tool.current_dir(root().join("ansible"));
    tool
}

/// Runs the linters and the tests that need no containers. The tests run the built `bbd`.
pub fn check() -> Outcome {
    let target = target_directory()?;
    let cache = target.join("python-cache");
    let python = [".", "../testing/system/tests/real_server/tracer"];
    run(tool("ruff").args(["format", "--check", "--no-cache"]).args(python))?;
    run(tool("ruff").args(["check", "--no-cache"]).args(python))?;
    run(tool("mypy").env("MYPY_CACHE_DIR", cache.join("mypy")))?;
    let mut pytest = tool("pytest");
    pytest.args(["--quiet", "-p", "no:cacheprovider"]);
    run(pytest.env("BB_TEST_BBD", target.join("debug/bbd")))?;
    let mut lint = tool("ansible-lint");
    lint.env("ANSIBLE_COLLECTIONS_PATH", root().join("ansible/playbooks/collections"));
    run(lint.args(["--offline", "--strict"]))
}
