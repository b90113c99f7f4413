//! Links ISA-L if the feature `isal` is enabled, and names the package to install if it is missing.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_ISAL").is_none() {
        return;
    }
    // pkg-config is needed only for a library outside the linker's default search path. Without
    // pkg-config, a plain -lisal still finds the distribution's copy.
    match Command::new("pkg-config").args(["--libs-only-L", "libisal"]).output() {
        Ok(found) if found.status.success() => {
            for flag in String::from_utf8_lossy(&found.stdout).split_whitespace() {
                if let Some(folder) = flag.strip_prefix("-L") {
                    println!("cargo:rustc-link-search=native={folder}");
                }
            }
        }
        Ok(_) => println!(
            "cargo:warning=pkg-config cannot find libisal: install libisal-dev, or build without \
             the feature `isal`"
        ),
        Err(_) => {}
    }
    println!("cargo:rustc-link-lib=isal");
}
