//! Builds what runs in the guest: the debug programs, and the test targets named `guest`.

use std::path::PathBuf;
use std::process::Stdio;

use cargo_metadata::Message;

use super::Provider;
use crate::cargo::{cargo, output, run as start, target_directory};

/// A test target named `guest`.
pub struct TestTarget {
    /// The test binary.
    pub executable: PathBuf,
    /// Its package's directory.
    pub directory: PathBuf,
}

/// Builds the server, the command-line tools and the C library, and returns their directory.
pub fn programs(provider: Provider) -> Result<PathBuf, String> {
    let mut build = cargo();
    build.args(["build", "--locked", "--lib", "--bins"]);
    build.args(["--package=bb-server", "--package=bb-cli", "--package=bb-capi"]);
    start(build.args(features(provider)))?;
    programs_directory()
}

/// The directory of the debug programs.
pub fn programs_directory() -> Result<PathBuf, String> {
    Ok(target_directory()?.join("debug"))
}

/// Builds all programs and the guest's tests. Selecting the whole workspace gives the features
/// that the `build` step of `./x test` used, so nothing is compiled again after that step.
pub fn programs_and_tests(provider: Provider) -> Result<Vec<TestTarget>, String> {
    let mut build = cargo();
    build.args(["build", "--locked", "--workspace", "--lib", "--bins", "--test=guest"]);
    build.arg("--message-format=json-render-diagnostics").args(features(provider));
    let messages = output(build.stderr(Stdio::inherit()))?;
    let messages = Message::parse_stream(messages.as_bytes()).map_while(Result::ok);
    let mut targets: Vec<TestTarget> = messages.filter_map(test_target).collect();
    targets.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok(targets)
}

fn test_target(message: Message) -> Option<TestTarget> {
    let Message::CompilerArtifact(artifact) = message else { return None };
    (artifact.target.name == "guest").then_some(())?;
    Some(TestTarget {
        executable: artifact.executable?.into(),
        directory: artifact.manifest_path.parent()?.into(),
    })
}

fn features(provider: Provider) -> Option<&'static str> {
    (provider == Provider::Spdk).then_some("--features=bb-server/spdk")
}
