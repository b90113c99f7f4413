//! The steps from fresh hosts to a cluster in use, and the removal of the packages.

use super::ensure;
use super::hosts::NAMES;
use super::security::TOKEN_FILE;
use super::site::{CLIENT, SERVERS, Site, USER_DIRECTORY, device_path};
use crate::Outcome;
use crate::cargo::list;

const MUNGE_KEY: &str = "/etc/munge/munge.key";
/// The path of the key that only the servers have.
pub const CLUSTER_KEY: &str = "/etc/burstbay/cluster.key";

/// Gives a fresh host the account that the site's directory service would provide.
pub fn boot_host(site: &mut Site, name: &'static str) -> Outcome {
    site.hosts.boot(name)?;
    site.hosts.run(name, "useradd --uid 1500 --create-home user").map(drop)
}

/// The client already has the site's munge key, and a unit in place of Grafana, which Debian lacks.
pub fn boot(site: &mut Site) -> Outcome {
    NAMES.into_iter().try_for_each(|name| boot_host(site, name))?;
    let script = format!(
        "apt-get update; apt-get install --yes munge; cp {MUNGE_KEY} /root/site.key
         install -d -o user -g user /scratch/{USER_DIRECTORY}
         mkdir -p /etc/grafana/provisioning
         printf '[Service]\\nExecStart=sleep infinity\\n' >/etc/systemd/system/grafana-server.service"
    );
    site.hosts.run(CLIENT, &script).map(drop)
}

/// Fails if a playbook has configured a host.
pub fn require_untouched(site: &Site) -> Outcome {
    let script = "test ! -e /etc/burstbay -a ! -e /etc/prometheus -a ! -e /scratch/.burstbay";
    NAMES.iter().try_for_each(|name| site.hosts.run(name, script).map(drop))?;
    SERVERS.iter().try_for_each(|name| site.hosts.run(name, "test ! -e /etc/munge").map(drop))
}

/// Check mode must get through all roles, although no package is installed.
pub fn check_fresh_hosts(site: &mut Site) -> Outcome {
    site.play("deploy --check --diff")?.changed()?;
    require_untouched(site)
}

/// A device with data, and a cluster that would be created from some of its servers.
pub fn refusals(site: &mut Site) -> Outcome {
    let device = device_path("b");
    site.hosts.run("bb2", &format!("mkdir \"$(dirname {device})\"; echo results >{device}"))?;
    site.play("deploy")?.failed_with("contains data")?;
    site.hosts.run("bb2", &format!("grep -x results {device}; rm {device}"))?;
    site.play("deploy --limit bb1")?.failed_with("left out: bb2, bb3")?;
    require_untouched(site)
}

/// Deploys with all the output that an administrator can ask for.
pub fn deploy(site: &mut Site) -> Outcome {
    let run = site.play("deploy -vvv --diff")?;
    run.changed()?;
    let status = site.wait_until_healthy()?;
    ensure(list(&status["nodes"]).len() == SERVERS.len(), format!("wrong nodes: {status}"))?;
    let site_key = site.hosts.run(CLIENT, "base64 -w0 /root/site.key")?;
    let cluster_key = site.hosts.run("bb1", &format!("base64 -w0 {CLUSTER_KEY}"))?;
    site.hosts.run(CLIENT, &format!("test ! -e {CLUSTER_KEY}"))?;
    // With `--packages`, the servers can be of release 0.5, which has no token.
    let has_token = site.hosts.run("bb1", "bbd --help")?.contains("monitoring-token");
    let token = has_token.then(|| site.hosts.run(CLIENT, &format!("grep . {TOKEN_FILE}")));
    let token = token.transpose()?;
    for name in NAMES {
        let key = site.hosts.run(name, &format!("base64 -w0 {MUNGE_KEY}"))?;
        ensure(key == site_key, format!("{name} does not have the site's munge key"))?;
        let journal = site.hosts.run(name, "journalctl --all")?;
        for (place, text) in [("Ansible's output", &run.output), ("a journal", &journal)] {
            let leaks = [&site_key, &cluster_key].iter().any(|key| text.contains(&key[..24]));
            ensure(!leaks, format!("{place} contains a key"))?;
            let has_leaked = token.as_ref().is_some_and(|token| text.contains(token));
            ensure(!has_leaked, format!("{place} contains the token"))?;
        }
    }
    Ok(())
}

/// The playbook is idempotent.
pub fn deploy_again(site: &mut Site) -> Outcome {
    site.play("deploy")?.unchanged()?;
    site.play("deploy --check")?.unchanged()
}

/// The script checks its own results. munge must also tell the user from an administrator.
pub fn job(site: &mut Site) -> Outcome {
    site.hosts.run(CLIENT, &format!("{} /scratch/{USER_DIRECTORY}", site.as_user("job.sh")?))?;
    let change = "! runuser -u user -- bbadm cluster set eject-after 1h 2>&1";
    let refusal = site.hosts.run(CLIENT, change)?;
    ensure(refusal.contains("root"), format!("unexpected refusal: {refusal}"))?;
    site.hosts.run(CLIENT, "test -e \"/var/log/it's a mount.log\"").map(drop)
}

/// After the purge, a deployment brings back the same node.
pub fn purge(site: &mut Site) -> Outcome {
    let before = site.wait_until_healthy()?;
    site.hosts.run("bb2", "systemctl stop bbd")?;
    let sums = format!("cksum /etc/burstbay/bb.conf {CLUSTER_KEY} {}*", device_path(""));
    let files = site.hosts.run("bb2", &sums)?;
    site.hosts.run("bb2", "apt-get purge --yes 'burstbay-*'; test ! -e /usr/bin/bbd")?;
    ensure(site.hosts.run("bb2", &sums)? == files, "the purge has changed files")?;
    site.play("deploy --limit bb2")?.changed()?;
    let after = site.wait_until_healthy()?;
    ensure(list(&after["nodes"]).len() == list(&before["nodes"]).len(), "bb2 is a new node")
}
