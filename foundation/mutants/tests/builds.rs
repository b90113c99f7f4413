//! Compiles the crate with its switch enabled, which the workspace's default build does not.

use std::path::Path;
use std::process::{Command, Output};

fn rustc(directory: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new("rustc");
    command.current_dir(env!("CARGO_MANIFEST_DIR")).arg("--edition=2024");
    command.arg("--out-dir").arg(directory).arg("-L").arg(directory);
    command.args(arguments).output().expect("rustc starts")
}

const LIBRARY: [&str; 4] =
    ["src/lib.rs", "--crate-type=lib", "--crate-name=bb_mutants", r#"--cfg=feature="enabled""#];

#[test]
fn a_release_build_cannot_enable_mutants() {
    let directory = tempfile::tempdir().unwrap();
    let output = rustc(directory.path(), &[&LIBRARY[..], &["-O"]].concat());
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot be enabled in a release"));
}

#[test]
fn an_injection_is_limited_to_its_mutant_thread_and_scope() {
    let directory = tempfile::tempdir().unwrap();
    assert!(rustc(directory.path(), &LIBRARY).status.success());
    let source = directory.path().join("scope.rs");
    let program = "use bb_mutants::Mutant::{FillHalf, TrustCrc};
        fn main() {
            let injection = FillHalf.inject();
            let elsewhere = std::thread::spawn(|| FillHalf.is_active()).join().unwrap();
            print!(\"{} {} {elsewhere} \", FillHalf.is_active(), TrustCrc.is_active());
            drop(injection);
            print!(\"{}\", FillHalf.is_active());
        }";
    std::fs::write(&source, program).unwrap();
    let output = rustc(directory.path(), &[source.to_str().unwrap(), "--extern=bb_mutants"]);
    assert!(output.status.success(), "{output:?}");
    let output = Command::new(directory.path().join("scope")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "true false false false");
}
