//! `./x demo --keep`: leaves the servers and a mount running, and explains how to use them.

use std::path::Path;

use bb_testkit::{LocalCluster, Server};

use crate::cargo::{command, output, quoted};
use crate::vm::at;

const USING_THE_MOUNT: &str = r#"The buffer is mounted, so any program can use it:
  ls -l "$BB_FUSE_MOUNT/data"
  cp -a SOME_DIRECTORY "$BB_FUSE_MOUNT""#;

/// Detaches the servers, mounts them if this machine allows it, and returns the instructions.
pub fn leave_running(cluster: &mut LocalCluster) -> String {
    let running = cluster.servers.iter().filter(|server| server.pid().is_some());
    let servers = running.map(Server::address).collect::<Vec<_>>().join(",");
    let mut running = cluster.servers.iter().filter(|server| server.pid().is_some());
    let page = running.find_map(|server| server.status_page().ok()).unwrap_or_default();
    let pids = cluster.detach().iter().map(u32::to_string).collect::<Vec<_>>().join(" ");
    let mount_point = cluster.directory().join("mount");
    let mounted = mount(cluster.programs(), &servers, &mount_point);
    let [programs, directory, mount_point] =
        [cluster.programs(), cluster.directory(), &mount_point].map(quoted);
    let (about_mount, unmount) = match mounted {
        Ok(()) => {
            let is_root = rustix::process::geteuid().is_root();
            let umount = if is_root { "umount -l" } else { "fusermount3 -uz" };
            (USING_THE_MOUNT.to_owned(), format!("{umount} {mount_point}; "))
        }
        Err(why) => {
            let text = format!(
                "The buffer is not mounted. A mount needs /dev/fuse, and either root with the \
                 right to mount or the package fuse3.\n  {}",
                why.trim()
            );
            (text, String::new())
        }
    };
    format!(
        "The servers are still running (processes {pids}). Try:\n  \
         export BB_SERVERS={servers}\n  \
         export BB_KEY_FILE={directory}/cluster.key\n  \
         export BB_FUSE_MOUNT={mount_point}\n  \
         {programs}/bbadm cluster status\n  \
         {programs}/bbadm top\n  \
         {programs}/bbctl cp -r SOME_DIRECTORY bb:/\n  \
         {programs}/bbctl ls -l /\n  \
         {programs}/bbctl run -- du -sh ime://data\n\
         {about_mount}\n\
         The status page is {page}\n\
         The backing file system is {directory}/bfs. To stop and remove everything:\n  \
         {unmount}kill {pids}; rm -rf {directory}"
    )
}

/// Starts `bbfs`, which returns once it has mounted and then outlives this process.
fn mount(programs: &Path, servers: &str, mount_point: &Path) -> Result<(), String> {
    std::fs::create_dir(mount_point).map_err(at(mount_point))?;
    let mut bbfs = command(&programs.join("bbfs").to_string_lossy());
    output(bbfs.args(["--server", servers]).arg(mount_point)).map(drop)
}
