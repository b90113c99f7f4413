//! The `IMSS_*` variables of `libimss_posix.so`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use bb_client::config::{Overrides, excerpt};

use super::settings::{FILE_VARIABLE, Settings, variable};
use super::{Deployment, METADATA_PORT, ROOT, Scope, await_start, is_running, parse_capacity};
use crate::preloading::{self, HERCULES_LIBRARY};

/// Passes the instance to children. The variables may have relative paths, and a child may have
/// another working directory.
const RESOLVED: &str = "BB_IMSS_RESOLVED";
const MOUNT_POINT: &str = "/mnt/imss";
/// The deployment in which the servers were started separately.
const DETACHED: u8 = 2;

fn number<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("'{}' is not a number in range", excerpt(text)))
}

fn host_file(text: &str) -> Result<PathBuf, String> {
    std::fs::metadata(text).map_err(|why| format!("host file '{}': {why}", excerpt(text)))?;
    Ok(text.into())
}

/// The instance that the variables select.
///
/// # Errors
/// A message that names the variable or the file.
pub fn instance() -> Result<String, String> {
    let settings = Settings::load()?;
    let file = settings.parsed("IMSS_META_HOSTFILE", host_file)?;
    let port = settings.parsed("IMSS_META_PORT", number)?;
    Scope::of_file(file.as_deref(), port.unwrap_or(METADATA_PORT))?.instance(ROOT)
}

/// The client's settings, if the preload library was loaded under its name from Hercules. Starts an
/// attached instance.
///
/// # Errors
/// A message if a variable is invalid, or if the instance does not start.
///
/// # Safety
/// No other thread may use the environment.
pub unsafe fn overrides() -> Result<Overrides, String> {
    let mut overrides = Overrides::new();
    let list = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    let is_loaded =
        preloading::entries(list.as_bytes()).any(|it| Path::new(it).ends_with(HERCULES_LIBRARY));
    // `imss-server` must not wait for the instance that it is about to start.
    if !is_loaded || std::env::current_exe().is_ok_and(|own| own.ends_with("bbctl")) {
        return Ok(overrides);
    }
    let settings = Settings::load()?;
    let selection = ["IMSS_META_HOSTFILE", "IMSS_META_PORT"]
        .map(|name| settings.text(name).unwrap_or_default() + ":")
        .concat();
    let inherited =
        variable(RESOLVED).and_then(|text| Some(text.strip_prefix(&selection)?.to_owned()));
    let name = inherited.clone().map_or_else(instance, Ok)?;
    match settings.parsed("IMSS_DEPLOYMENT", number)?.unwrap_or(DETACHED) {
        DETACHED => drop(await_start(&name)),
        0 | 1 if inherited.is_some() && is_running(&name) => {}
        0 | 1 => drop(attached(&name, &settings)?.ensure()?),
        other => return Err(format!("IMSS_DEPLOYMENT: {other} is none of 0, 1 and 2")),
    }
    // SAFETY: the caller's guarantee.
    unsafe { std::env::set_var(RESOLVED, selection + &name) };
    if let Some(file) = &settings.file {
        // SAFETY: as above.
        unsafe { std::env::set_var(FILE_VARIABLE, file) };
    }
    overrides.set("instance", Some(&name))?;
    overrides.set(
        "fuse_mount_point",
        Some(settings.text("IMSS_MOUNT_POINT").as_deref().unwrap_or(MOUNT_POINT)),
    )?;
    Ok(overrides)
}

fn attached(name: &str, settings: &Settings) -> Result<Deployment, String> {
    let capacity = |name| settings.parsed(name, parse_capacity).map(Option::unwrap_or_default);
    Ok(Deployment {
        name: name.to_owned(),
        host_file: settings.parsed("IMSS_HOSTFILE", host_file)?,
        servers: settings.parsed("IMSS_N_SERVERS", number)?,
        capacity_bytes: [capacity("IMSS_BUFFSIZE")?, capacity("IMSS_STORAGE_SIZE")?],
        owner: Some(std::process::id()),
        is_collective: true,
        ..Deployment::default()
    })
}
