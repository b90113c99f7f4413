//! Runs cargo and other commands, and queries the workspace's metadata.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};
use serde_json::Value;

use crate::Outcome;

/// Returns the workspace root.
pub fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("xtask is inside the workspace").to_path_buf()
}

/// Returns a command that runs in the workspace root.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root()).stdin(Stdio::null());
    // `cargo run` has set these for xtask. The build script of ring watches them, so every change
    // between `./x` and plain cargo would compile most of the workspace again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Returns a command for the cargo that built this program.
pub fn cargo() -> Command {
    command(&std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()))
}

/// Prints and runs the command with inherited output. Fails if it exits with an error.
pub fn run(command: &mut Command) -> Outcome {
    let mut arguments = vec![command.get_program().to_string_lossy().into_owned()];
    arguments.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    let program = Path::new(&arguments[0]).file_name().unwrap_or_default();
    let shown = format!("{} {}", program.to_string_lossy(), arguments[1..].join(" "));
    println!("$ {shown}");
    let status = command.status().map_err(|error| format!("{shown}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("`{shown}` failed ({status})")) }
}

/// Runs the command and returns its standard output.
pub fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    String::from_utf8(output.stdout).map_err(|_| format!("{program} printed invalid UTF-8"))
}

/// Describes the workspace's own packages, without their dependencies.
pub fn metadata() -> Result<Metadata, String> {
    let metadata = MetadataCommand::new().current_dir(root()).no_deps().exec();
    metadata.map_err(|error| error.to_string())
}

/// Returns cargo's target directory.
pub fn target_directory() -> Result<PathBuf, String> {
    Ok(metadata()?.target_directory.into())
}

/// A crate of the workspace.
pub struct Package {
    /// Its directory, relative to the workspace root.
    pub folder: String,
    /// Directories of the workspace crates that it links. Build and dev dependencies are excluded.
    pub links: Vec<String>,
}

/// Lists the crates of the workspace. Optional dependencies count as linked.
pub fn packages() -> Result<Vec<Package>, String> {
    let metadata = metadata()?;
    let relative = |path: &cargo_metadata::camino::Utf8Path| {
        path.strip_prefix(&metadata.workspace_root).unwrap_or(path).to_string()
    };
    let describe = |package: &cargo_metadata::Package| {
        let linked = package.dependencies.iter().filter(|d| d.kind == DependencyKind::Normal);
        Package {
            folder: package.manifest_path.parent().map(relative).unwrap_or_default(),
            links: linked
                .filter_map(|dependency| dependency.path.as_deref())
                .map(relative)
                .collect(),
        }
    };
    Ok(metadata.packages.iter().map(describe).collect())
}

/// Returns the elements of a JSON array, or an empty slice if the value is not an array.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// A path as one word of a shell command.
pub fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_do_not_inherit_the_variables_of_this_package() {
        assert!(std::env::var_os("CARGO_PKG_NAME").is_some());
        let variables = output(&mut command("env")).unwrap();
        assert!(!variables.contains("CARGO_PKG_") && !variables.contains("CARGO_MANIFEST_"));
    }
}
