//! Compiles the programs of client-lib/c-api/tests and runs them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Once;

use bb_testkit::LocalCluster;
use tempfile::TempDir;

use super::{artifact, now};

/// The values of `BB_IO_DRIVER` that name a driver.
pub const DRIVERS: [&str; 2] = ["epoll", "io_uring"];

/// The directory of the C API's crate.
pub fn crate_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../client-lib/c-api")
}

/// The path of the shared library, which is built on first use.
pub fn library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_capi.so", &["--package", "bb-capi"])
}

/// A temporary installation of the library, with a client configuration and compiled programs.
pub struct Programs {
    directory: TempDir,
    configuration: PathBuf,
    driver: Option<&'static str>,
    /// The root of the backing file system.
    pub backing: PathBuf,
}

impl Programs {
    /// Installs the library, and a configuration file for `cluster`.
    pub fn new(cluster: &LocalCluster, timeout_seconds: u32) -> Self {
        let (servers, backing) = (cluster.addresses().join(","), cluster.bfs());
        let temporary = TempDir::with_prefix_in("native-", env!("CARGO_TARGET_TMPDIR"));
        let temporary = temporary.expect("a directory");
        let directory = temporary.path();
        fs::create_dir_all(directory.join("lib")).expect("a directory");
        symlink(library(), directory.join("lib/libbb_client.so.1")).expect("a link");
        for name in ["libbb_client.so", "libim_client.so"] {
            symlink("libbb_client.so.1", directory.join("lib").join(name)).expect("a link");
        }
        let configuration = directory.join("ime.conf");
        let text = format!(
            "# as of old\nime_bfs {{\n    mount_point: {};\n}}\nclient {{\n    servers: {servers};\n    \
             command_timeout: {timeout_seconds};\n    init_timeout: 30;\n    \
             rpc_client_timeout: 2;\n}}\n",
            backing.display()
        );
        fs::write(&configuration, text).expect("ime.conf");
        Self { directory: temporary, configuration, driver: None, backing: backing.to_path_buf() }
    }

    /// Selects the I/O driver of all programs. Without this, they inherit `BB_IO_DRIVER`.
    pub fn with_driver(self, driver: &'static str) -> Self {
        Self { driver: Some(driver), ..self }
    }

    /// A path in the installation.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Compiles a test program as the manual describes, and returns its path.
    pub fn compiled(&self, program: &str, compiler: &str) -> PathBuf {
        let source = crate_directory().join("tests").join(program).with_extension("c");
        self.compile(compiler, &source, &crate_directory().join("include"))
    }

    /// Compiles `source` with the headers in `include`, unless that has been done before.
    pub fn compile(&self, compiler: &str, source: &Path, include: &Path) -> PathBuf {
        let binary = self.directory.path().join(source.file_stem().expect("a file name"));
        if binary.exists() {
            return binary;
        }
        let output = Command::new(compiler)
            .args([
                "-std=gnu11",
                "-D_GNU_SOURCE",
                "-Wall",
                "-Wextra",
                "-Werror",
                "-Wno-format-truncation",
                "-O1",
                "-g",
                "-I",
            ])
            .arg(include)
            .arg("-L")
            .arg(self.path("lib"))
            .arg("-o")
            .arg(&binary)
            .arg(source)
            .args(["-pthread", "-lim_client"])
            .output()
            .expect("the compiler starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        binary
    }

    /// The command that runs a test program.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.compiled(program, "cc"));
        self.prepare(&mut command);
        command
    }

    /// Points a command at the library and the client configuration.
    pub fn prepare(&self, command: &mut Command) {
        command.env("LD_LIBRARY_PATH", self.path("lib")).stdin(Stdio::null());
        command.env("IM_CLIENT_CFG_FILE", &self.configuration);
        command.envs(self.driver.map(|driver| ("BB_IO_DRIVER", driver)));
    }

    /// Creates a directory. Returns its `ime://` path and its path on the backing file system.
    pub fn create_directory(&self, name: &str) -> (String, PathBuf) {
        let local = self.backing.join(name);
        fs::create_dir(&local).expect("a directory");
        (format!("ime://{}", local.display()), local)
    }

    /// Runs a program with a new directory as its first argument. It must succeed. Returns its
    /// output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        let (directory, _) = self.create_directory(program);
        self.run_in(program, &[&[directory.as_str()], arguments].concat())
    }

    /// Like [`Self::run`], but without adding a directory.
    pub fn run_in(&self, program: &str, arguments: &[&str]) -> String {
        let mut command = self.command(program);
        let start = now();
        let output = command.args(arguments).output().expect("it starts");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} ({}): {errors}", output.status);
        println!("{program}: {:.2} s", start.elapsed().as_secs_f64());
        String::from_utf8(output.stdout).expect("UTF-8")
    }
}

/// The path of the preload library, which is built on first use.
pub fn preload_library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_preload.so", &["--package", "bb-preload"])
}

/// The path of the path translator, which is built on first use.
pub fn translator_library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_paths.so", &["--package", "bb-paths"])
}

/// The path of the tracer, which is built on first use.
pub fn tracer_library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_trace.so", &["--package", "bb-trace"])
}

/// The command `bbctl run --preload`, before the program's name. The buffer appears at `mount_point`, with or
/// without a mount as the test has chosen.
pub fn preloaded(cluster: &LocalCluster, mount_point: &Path) -> Command {
    preload_library();
    let mut command = cluster.client_command("bbctl");
    command
        .args(["run", "--preload", "--no-mount", "--timeout", "60", "--mount-point"])
        .arg(mount_point)
        .arg("--");
    command.env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// Compiles a program of interfaces/preload/library/tests into `directory`.
pub fn compile_posix(compiler: &str, program: &str, flags: &[&str], directory: &Path) -> PathBuf {
    let tests =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../interfaces/preload/library/tests");
    let (mut command, binary) = (Command::new(compiler), directory.join(program));
    command.args(["-std=gnu11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-g", "-pthread"]);
    command.arg("-o").arg(&binary).arg(tests.join(program).with_extension("c")).args(flags);
    super::mount::output_of(&mut command);
    binary
}

/// The path of the shared library of Hercules, which is built on first use.
pub fn hercules_library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_hercules.so", &["--package", "bb-hercules"])
}

/// The path of the shared library of ADMIRE, which is built on first use.
pub fn admire_library() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_admire.so", &["--package", "bb-admire"])
}

/// The path of Python's extension module, which is built on first use.
pub fn python_module() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "libbb_python.so", &["--package", "bb-python"])
}
