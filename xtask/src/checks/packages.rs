//! Builds the packages, unpacks them into a temporary root directory, and checks the result.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{programs_wheel, report};
use crate::cargo::{command, output, root, target_directory};
use crate::install::{Binaries, Parts};
use crate::vm::at;
use crate::{Outcome, dist};

/// Files that users and the Ansible roles rely on, for each package in the order of the build.
const REQUIRED: [&str; 6] = [
    "usr/bin/bbctl usr/bin/bbadm usr/bin/bbfs usr/sbin/mount.bbfs usr/lib/libbb_client.so.1 \
     usr/lib/libbb_preload.so usr/lib/systemd/system/bbfs@.service usr/share/man/man5/bb.conf.5.gz \
     usr/share/bash-completion/completions/bbctl usr/share/doc/burstbay/LICENSE-rust-crates \
     usr/share/burstbay/examples/client.conf etc/security/limits.d/burstbay.conf \
     usr/bin/iot usr/bin/ipsctl usr/bin/llfie usr/lib/libbb_trace.so usr/lib/libbb_paths.so \
     usr/bin/imssfs usr/lib/libimss_posix.so usr/lib/libimss_shared.so.1 usr/lib/libbb_admire.so.1",
    "usr/bin/bbd usr/lib/systemd/system/bbd.service usr/share/man/man8/bbd.8.gz \
     usr/share/burstbay/examples/server.conf usr/share/burstbay/monitoring/burstbay-alerts.yml \
     usr/share/burstbay/monitoring/burstbay-dashboard.json usr/lib/burstbay/device-benchmark",
    "usr/include/ime_native.h usr/lib/libbb_client.so usr/share/pkgconfig/burstbay.pc \
     usr/lib/cmake/Burstbay/BurstbayConfig.cmake usr/include/imss.h usr/lib/libimss_static.a",
    "usr/bin/ime-ctl usr/share/man/man1/ime-ctl.1.gz opt/ddn/ime/bin/ime-ctl opt/ddn/ime/bin/ime-fuse \
     opt/ddn/ime/include/ime_native.h opt/ddn/ime/lib/libim_client.so etc/ddn/ime \
     opt/ddn/ime/bin/ime-stage-in.sh opt/ddn/ime/bin/ime-stage-out.sh \
     opt/ddn/ime/sbin/ime-traffic-monitor.sh usr/share/man/man1/ime-stage-out.sh.1.gz",
    "usr/share/burstbay/slurm/burst_buffer.lua usr/share/burstbay/slurm/as-owner.sh \
     usr/share/burstbay/slurm/prolog.sh usr/lib/systemd/system/burstbay-slurm-licence.timer",
    "usr/include/scord/scord.h usr/include/scord/scord-user.h usr/lib/libscord.so \
     usr/lib/libscord-user.so usr/share/pkgconfig/scord.pc",
];
/// A package that owned one of these would replace, hide or remove a site's settings.
const FORBIDDEN: [&str; 3] =
    ["etc/burstbay/bb.conf", "etc/burstbay/cluster.key", "etc/ddn/ime/ime.conf"];
/// Each unit, an instance of it, and the most exposure that `systemd-analyze security` may find, in
/// percent.
const UNITS: [(&str, &str, u8); 3] = [
    ("bbd.service", "bbd.service", 50),
    ("bbfs@.service", "bbfs@mnt-bb.service", 55),
    ("burstbay-slurm-licence.service", "burstbay-slurm-licence.service", 45),
];

/// Packages the debug build, which must exist.
pub fn debug() -> Outcome {
    let debug = target_directory()?.join("debug");
    check(&Binaries::built(Parts::All, &debug, &debug), &[], |_| Ok(()))
}

/// Packages the release build as `./x dist` does.
pub fn release() -> Outcome {
    let (binaries, licences) = dist::release_build()?;
    check(&binaries, &licences, dist::lint)
}

fn check(
    binaries: &Binaries,
    licences: &[(&str, PathBuf)],
    lint: impl Fn(&[PathBuf]) -> Outcome,
) -> Outcome {
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    let files = dist::build(binaries, licences, 7, scratch.path())?;
    lint(&files)?;
    let (tree, mut problems) = (scratch.path().join("root"), Vec::new());
    for ([deb, rpm], required) in files.as_chunks().0.iter().zip(REQUIRED) {
        let in_deb = output(command("dpkg-deb").arg("--vextract").arg(deb).arg(&tree))?;
        let mut query = command("rpm");
        query.args(["--query", "--list", "--dbpath"]).arg(scratch.path().join("rpmdb"));
        let in_rpm = output(query.arg("--package").arg(rpm))?;
        problems.extend(wrong_contents(deb, &in_deb, required));
        problems.extend(wrong_contents(rpm, &in_rpm, required));
    }
    report(&problems)?;
    resolve_links(&tree)?;
    use_files(&tree)?;
    let wheel = files.iter().find(|file| file.extension().is_some_and(|kind| kind == "whl"));
    programs_wheel::check(wheel.ok_or("no wheel was built")?)?;
    check_cmake_versions(&tree)?;
    UNITS.iter().try_for_each(|&(unit, instance, limit)| check_unit(&tree, unit, instance, limit))
}

fn wrong_contents(package: &Path, listing: &str, required: &str) -> Vec<String> {
    let name = package.file_name().unwrap_or_default().display();
    let paths: BTreeSet<&str> = listing.lines().map(|path| path.trim_matches(['.', '/'])).collect();
    let missing = required.split_whitespace().filter(|path| !paths.contains(path));
    let forbidden = FORBIDDEN.into_iter().filter(|path| paths.contains(path));
    let missing = missing.map(|path| format!("{name} lacks /{path}"));
    missing.chain(forbidden.map(|path| format!("{name} must not contain /{path}"))).collect()
}

/// Points absolute links into `tree`, and fails if any link then has no target.
fn resolve_links(tree: &Path) -> Outcome {
    let absolute = output(command("find").arg(tree).args(["-lname", "/*"]))?;
    for link in absolute.lines().map(Path::new) {
        let target = fs::read_link(link).map_err(at(link))?;
        crate::install::link(&format!("{}{}", tree.display(), target.display()), link)?;
    }
    let dangling = output(command("find").arg(tree).args(["-xtype", "l"]))?;
    report(&dangling.lines().map(|link| format!("{link} has no target")).collect::<Vec<_>>())
}

/// Builds a program as IME's makefiles do, reads the samples, and formats bb.conf(5).
fn use_files(tree: &Path) -> Outcome {
    let (ime, examples) = (tree.join("opt/ddn/ime"), tree.join("usr/share/burstbay/examples"));
    let mut cc = command("cc");
    cc.args(["-std=gnu11", "-D_GNU_SOURCE"]).arg(root().join("client-lib/c-api/tests/write.c"));
    cc.arg("-I").arg(ime.join("include")).arg("-L").arg(ime.join("lib"));
    output(cc.args(["-pthread", "-lim_client", "-o"]).arg(tree.join("write")))?;
    for name in ["bin/ime-ctl", "bin/ime-stage-out.sh", "sbin/ime-traffic-monitor.sh"] {
        output(Command::new(ime.join(name)).arg("--version"))?;
    }
    for sample in ["client.conf", "server.conf", "ime.conf"] {
        // With -f, the helper only checks its settings.
        let mut helper = Command::new(tree.join("usr/sbin/mount.bbfs"));
        helper.env("IM_CLIENT_CFG_FILE", examples.join(sample));
        output(helper.args(["-f", "none"]).arg(tree))?;
    }
    // The sample is valid if the command gets as far as its commit log, which does not exist.
    let mut inspect = Command::new(tree.join("usr/bin/bbd"));
    inspect.arg("log-inspect").arg("--config").arg(examples.join("server.conf"));
    let refusal = output(&mut inspect).err().unwrap_or_default();
    if !refusal.contains("/dev/disk/by-id/nvme-LOG") {
        return Err(format!("the server's sample is invalid: {refusal}"));
    }
    let page = tree.join("usr/share/man/man5/bb.conf.5");
    output(command("gzip").arg("-d").arg(page.with_added_extension("gz")))?;
    without_messages(command("groff").args(["-man", "-Tutf8", "-ww", "-z"]).arg(page))
}

/// A project that asks CMake for an earlier release must find this one.
fn check_cmake_versions(tree: &Path) -> Outcome {
    let script = tree.join("find.cmake");
    let text = "include(usr/lib/cmake/Burstbay/BurstbayConfigVersion.cmake)\n\
                message(STATUS ${PACKAGE_VERSION_COMPATIBLE})\n";
    fs::write(&script, text).map_err(at(&script))?;
    for (wanted, expected) in [("0.1", "TRUE"), ("99.0", "FALSE")] {
        let mut cmake = command("cmake");
        cmake.current_dir(tree).arg(format!("-DPACKAGE_FIND_VERSION={wanted}"));
        if !output(cmake.arg("-P").arg(&script))?.contains(expected) {
            return Err(format!("CMake does not answer {expected} for version {wanted}"));
        }
    }
    Ok(())
}

fn check_unit(tree: &Path, unit: &str, instance: &str, exposure_max: u8) -> Outcome {
    let packaged = tree.join("usr/lib/systemd/system").join(unit);
    let text = fs::read_to_string(&packaged).map_err(at(&packaged))?;
    // systemd-analyze checks that the programs exist.
    let text = ["/usr/bin/bb", "/usr/share/burstbay/"]
        .iter()
        .fold(text, |text, start| text.replace(start, &format!("{}{start}", tree.display())));
    let copy = tree.join(instance);
    fs::write(&copy, text).map_err(at(&copy))?;
    let mut verify = command("systemd-analyze");
    without_messages(verify.args(["verify", "--man=no", "--recursive-errors=no"]).arg(&copy))?;
    let mut security = command("systemd-analyze");
    security.args(["security", "--offline=true", &format!("--threshold={exposure_max}")]);
    let exposed = |_| format!("the exposure of {unit} is above {exposure_max} %");
    output(security.arg(&copy)).map(drop).map_err(exposed)
}

/// Runs a checker that exits with status 0 after a warning.
fn without_messages(checker: &mut Command) -> Outcome {
    let name = checker.get_program().to_string_lossy().into_owned();
    let result = checker.output().map_err(at(name.as_ref()))?;
    if result.status.success() && result.stderr.is_empty() {
        return Ok(());
    }
    Err(format!("{name} ({}): {}", result.status, String::from_utf8_lossy(&result.stderr)))
}
