//! Runs the tests in interfaces/python/tests on five servers with munge and encryption.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{ServerSpec, tie_to_parent};

use crate::support::cluster::{server, spec};
use crate::support::munged::Munged;
use crate::support::programs::python_module;
use crate::support::{TestCluster, not_run};

/// Without an `interpreter` that has the wheel, it tests the source tree and the debug build.
fn pytest(interpreter: Option<&Path>, files: &str) {
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools");
    let python = interpreter.map_or_else(|| tools.join("python-tests/bin/python"), PathBuf::from);
    if !python.exists() {
        return not_run("the Python packages are missing: run `./x test --only python`");
    }
    let Ok(munged) = Munged::start("python").map_err(|missing| not_run(&missing)) else { return };
    let tables = format!("{}encryption = 'required'\n", munged.section("cluster.key"));
    let one = |_| ServerSpec { tables: tables.clone(), ..server(1, 1024) };
    let (mut spec, socket) = (spec((0..5).map(one).collect()), munged.socket());
    spec.client_environment.push(("BB_MUNGE_SOCKET", socket.display().to_string().leak()));
    let cluster = TestCluster::started(spec);
    cluster.wait_until_balanced(60).expect("the cluster forms");

    let (source, mut command) = (
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../interfaces/python"),
        Command::new(python),
    );
    if interpreter.is_none() {
        let package = cluster.path("site/burstbay");
        fs::create_dir_all(&package).expect("a directory");
        symlink(python_module(), package.join("_native.abi3.so")).expect("a link");
        for entry in fs::read_dir(source.join("burstbay")).expect("the package").flatten() {
            symlink(entry.path(), package.join(entry.file_name())).expect("a link");
        }
        command.env("PYTHONPATH", cluster.path("site"));
    }
    let pids: Vec<String> =
        cluster.servers.iter().filter_map(|it| Some(it.pid()?.to_string())).collect();
    let path = std::env::var("PATH").unwrap_or_default();
    command.args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"]);
    command.args(files.split(' ').map(|name| source.join(format!("tests/{name}.py"))));
    command.current_dir(cluster.directory()).env("PYTHONDONTWRITEBYTECODE", "1");
    command.env("PATH", format!("{}:{path}", cluster.programs().display()));
    command.env("BB_SERVERS", cluster.addresses().join(",")).env("BB_MUNGE_SOCKET", socket);
    command.env("BB_TEST_BACKING", cluster.bfs()).env("BB_TEST_SERVERS", pids.join(" "));
    command.env("XDG_STATE_HOME", cluster.path("state")).env("GLOO_SOCKET_IFNAME", "lo");
    command.env("BB_TEST_LIBRARY", crate::support::programs::library());
    command.env("MASTER_ADDR", "127.0.0.1");
    assert!(tie_to_parent(&mut command).status().expect("Python starts").success());
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_python_package_passes_the_suite_of_fsspec() {
    pytest(None, "test_abstract");
}

#[test]
fn real_python_package_passes_its_own_tests() {
    pytest(
        None,
        "test_files test_residency test_processes test_libraries test_names test_differential",
    );
}

#[test]
#[ignore = "needs PyTorch and the wheel: ./x test --only wheel"]
fn real_wheel_passes_the_tests_with_pytorch() {
    let interpreter = std::env::var_os("BB_TEST_PYTHON").expect("BB_TEST_PYTHON is set");
    pytest(Some(interpreter.as_ref()), "test_files test_residency test_processes with_torch");
}

#[test]
fn real_table_of_paths_holds_for_every_command_and_library() {
    pytest(None, "test_paths");
}
