//! The Python package: its wheel, its checks, and the environments of its tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::cargo::{cargo, command, output, root, run, target_directory};
use crate::install::Build;
use crate::portable::{self, Toolkit, cached};
use crate::vm::at;

const MATURIN: &str = "maturin==1.17.3";
const PYTORCH: &str = "pytorch-cpu==2.14.1";
/// These tools call the kernel without the C library, or need shared mappings.
const AI_TOOLS: [&str; 5] = [
    "transformers==5.27.1",
    "accelerate==1.16.0",
    "safetensors==0.8.0",
    "uv==0.14.0",
    "lmdb==3.1.0",
];
const REQUIREMENTS: &str = "interfaces/python/tests/requirements.txt";

/// Creates a virtual environment on `base`, and returns its command `pip install`.
pub fn environment(base: &Path, options: &[&str], directory: &Path) -> Result<Command, String> {
    run(Command::new(base).args(["-m", "venv", "--clear"]).args(options).arg(directory))?;
    let mut pip = Command::new(directory.join("bin/python"));
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]);
    // Outside the checkout, Python cannot import the sources by accident.
    pip.current_dir(directory);
    Ok(pip)
}

/// Installs the packages of the tests, again when their pinned versions change.
pub fn install_test_packages() -> Outcome {
    let (directory, list) =
        (target_directory()?.join("tools/python-tests"), root().join(REQUIREMENTS));
    let (wanted, installed) =
        (fs::read(&list).map_err(at(&list))?, directory.join("requirements.txt"));
    if fs::read(&installed).ok().as_ref() != Some(&wanted) {
        run(environment("python3".as_ref(), &[], &directory)?.arg("--requirement").arg(list))?;
        fs::write(&installed, wanted).map_err(at(&installed))?;
    }
    Ok(())
}

/// Runs the linter and the type checker. `./x` installs them.
pub fn check() -> Outcome {
    let tool = |program| {
        let mut tool = command(program);
        tool.current_dir(root().join("interfaces/python"));
        tool
    };
    let mount_tests = "../../testing/system/tests/real_server/mount";
    let user_test = "../../testing/system/tests/real_server/changed_user.py";
    let rename_test = "../../testing/system/tests/real_server/native_api/renamed_directories.py";
    let sources = [".", "../../bench/python", mount_tests, user_test, rename_test];
    let sources =
        sources.into_iter().chain(["--no-cache", "--config=ruff.toml", "--exclude=mappings.py"]);
    run(tool("ruff").args(["format", "--check"]).args(sources.clone()))?;
    run(tool("ruff").arg("check").args(sources))?;
    run(tool("mypy").env("MYPY_CACHE_DIR", target_directory()?.join("python-cache/package")))?;
    install_test_packages()
}

/// Returns a directory in which the linker finds libgcc_s. At exit, Python ends daemon threads with
/// `pthread_exit`. libgcc unwinds them, and the toolkit's own unwinder would crash on its state.
fn system_unwinder() -> Result<PathBuf, String> {
    let library = output(command("cc").arg("-print-file-name=libgcc_s.so.1"))?;
    let directory = target_directory()?.join("tools/system-unwinder");
    crate::install::link(library.trim(), &directory.join("libgcc_s.so")).map(|()| directory)
}

/// Returns a command for the program of a pinned package, such as `wheel==0.45.1`. Installs it once.
pub fn tool(package: &str) -> Result<Command, String> {
    let install = |into: &Path| run(environment("python3".as_ref(), &[], into)?.arg(package));
    let tools = cached(&target_directory()?.join("tools"), &package.replace("==", "-"), install)?;
    let (name, _) = package.split_once("==").unwrap_or_default();
    Ok(command(&tools.join("bin").join(name).to_string_lossy()))
}

/// Builds the wheel for glibc 2.28 in `directory`, and returns its path.
pub fn wheel(toolkit: &Toolkit, settings: Build, directory: &Path) -> Result<PathBuf, String> {
    let mut maturin = tool(MATURIN)?;
    let mut text = crate::dist::notices::of_linked_crates(toolkit.architecture)?;
    for (name, licence) in &toolkit.licences {
        let licence = fs::read_to_string(licence).map_err(at(licence))?;
        text += &format!("\n{}\n{name}\n\n{licence}\n", "=".repeat(80));
    }
    let notices = root().join("interfaces/python/burstbay/THIRD-PARTY-NOTICES");
    fs::write(&notices, text).map_err(at(&notices))?;
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    maturin.args(["build", "--compatibility=manylinux_2_28", "--auditwheel=check", "--strip"]);
    maturin.args([
        "--profile",
        if settings == Build::Release { "library" } else { settings.profile() },
    ]);
    toolkit.configure(maturin.arg("--out").arg(scratch.path()))?;
    maturin.arg("--").arg(format!("-Lnative={}", system_unwinder()?.display()));
    let built = run(&mut maturin);
    fs::remove_file(&notices).map_err(at(&notices))?;
    built?;
    let mut files = fs::read_dir(scratch.path()).map_err(at(scratch.path()))?.flatten();
    let file = files.next().ok_or("maturin has built no wheel")?;
    let wheel = directory.join(file.file_name());
    crate::install::copy(&file.path(), &wheel, 0o644).map(|()| wheel)
}

/// Returns an interpreter in `directory` that has PyTorch, pytest and a new wheel.
pub fn with_pytorch(directory: &Path) -> Result<PathBuf, String> {
    let fill = |into: &Path| portable::download(PYTORCH, into, "the tests of checkpoints need it");
    let base = cached(&target_directory()?.join("tools"), &PYTORCH.replace("==", "-"), fill)?;
    let mut pip = environment(&base.join("bin/python"), &["--system-site-packages"], directory)?;
    pip.arg(wheel(&Toolkit::get()?, Build::Install, directory)?).args([
        "pytest",
        "numpy",
        "--constraint",
    ]);
    run(pip.arg(root().join(REQUIREMENTS)))?;
    Ok(directory.join("bin/python"))
}

/// Trains a model with Hugging Face's Trainer in an ad hoc instance, and resumes it after a kill.
pub fn check_trainer() -> Outcome {
    let fill = |into: &Path| {
        portable::download(PYTORCH, into, "the test of the Trainer needs it")?;
        let python = || Command::new(into.join("bin/python"));
        output(python().args(["-m", "ensurepip"]))?;
        run(python()
            .args(["-m", "pip", "install", "--quiet", "--root-user-action=ignore"])
            .args(AI_TOOLS))
    };
    let name = AI_TOOLS[0].replace("==", "-");
    let environment = cached(&target_directory()?.join("tools"), &name, fill)?;
    let mut test = cargo();
    test.args(["test", "--locked", "--workspace", "--test=real_server", "--test=it"]);
    test.args(["--", "--ignored", "::real_trainer_"]).env("BB_TEST_BUILT", "1");
    run(test.env("BB_TEST_TRAINER", environment))
}

/// Installs the package from its wheel and from a git URL, and tests it with PyTorch.
pub fn check_wheel() -> Outcome {
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    let (python, from_git) =
        (with_pytorch(&scratch.path().join("wheel"))?, scratch.path().join("git"));
    let mut test = cargo();
    test.args(["test", "--locked", "--workspace", "--test=real_server", "--test=it"]);
    test.args(["--", "--ignored", "::real_wheel_"]).env("BB_TEST_BUILT", "1");
    run(test.env("BB_TEST_PYTHON", &python).env("BB_TEST_PEERS", crate::bench::peers()?))?;

    let mut pip = environment("python3".as_ref(), &[], &from_git)?;
    // Only the packaging is under test, so the quickest build will do.
    pip.env("MATURIN_PEP517_ARGS", "--profile=dev --config=profile.dev.opt-level=0");
    run(pip.arg(format!("git+file://{}", root().display())))?;
    for python in [python, from_git.join("bin/python")] {
        let program = "import fsspec; print(type(fsspec.filesystem('bb')).__module__)";
        let found = output(Command::new(&python).args(["-I", "-c", program]))?;
        if !found.starts_with("burstbay.") {
            return Err(format!("{}: fsspec takes bb:// for {found}", python.display()));
        }
    }
    Ok(())
}
