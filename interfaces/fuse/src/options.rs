//! The options of a mount.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use bb_client::config::Overrides;
use fuser::MountOption;

/// How long the mount waits for the cluster unless `init_timeout` is set. The library's default of
/// an hour would hold up a node's boot.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most workers. A file handle has the worker's number in one byte.
pub const CLIENTS_MAX: usize = 256;

/// Options that concern only mount(8) and systemd, or ask for what the mount does anyway.
const WITHOUT_EFFECT: &[&str] = &[
    "",
    "defaults",
    "auto",
    "noauto",
    "nofail",
    "_netdev",
    "user",
    "users",
    "nouser",
    "owner",
    "group",
    "noatime",
    "nodiratime",
    "relatime",
    "default_permissions",
    "big_writes",
    "seclabel",
];

/// The options that give a mount its SELinux labels.
const LABELS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

/// The options of a mount.
#[expect(clippy::struct_excessive_bools, reason = "these are independent options")]
pub struct Options {
    /// Where to mount, unless the client's configuration says so.
    pub mount_point: Option<PathBuf>,
    /// Client settings that replace those of the environment and the configuration file.
    pub settings: Overrides,
    /// Flags for the kernel.
    pub kernel: Vec<MountOption>,
    /// SELinux labels, by the names of their options.
    pub labels: BTreeMap<String, String>,
    /// Whether a mount by a user other than root serves all users.
    pub allow_other: bool,
    /// Whether all files appear to belong to this user. In a user namespace, the kernel refuses to
    /// change a file whose owner or group it cannot represent.
    pub shows_own_ids: bool,
    /// Whether only the kernel flags of an existing mount are changed.
    pub remount: bool,
    /// Whether the program stays in the foreground.
    pub foreground: bool,
    /// How long programs may keep using the mount after a signal, if that is limited.
    pub stop_timeout_seconds: Option<u32>,
    /// Number of workers, each with its own client.
    pub clients: usize,
    /// Number of threads that read requests from the kernel.
    pub threads: usize,
    /// Number of inodes above which the mount evicts files from the kernel's cache.
    pub inodes: usize,
    /// Files of at least this size are read without the page cache. The default is that of
    /// [`crate::mount::Mount::is_too_large_to_cache`].
    pub direct_read_bytes: Option<u64>,
    /// Messages about the parts of `ime-fuse.conf` that have no effect.
    pub warnings: Vec<String>,
}

impl Options {
    /// The defaults for this machine.
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let mut defaults = Self {
            mount_point: None,
            settings: Overrides::new(),
            kernel: Vec::new(),
            labels: BTreeMap::new(),
            allow_other: false,
            shows_own_ids: false,
            remount: false,
            foreground: false,
            stop_timeout_seconds: None,
            clients: (cores / 4).clamp(2, 8),
            threads: (cores / 2).clamp(2, 16),
            inodes: 65_536,
            direct_read_bytes: None,
            warnings: Vec::new(),
        };
        crate::address_space::shrink(&mut defaults);
        defaults
    }

    /// Applies one item of `-o`. With `sloppy`, an unknown one is ignored.
    pub fn apply(&mut self, item: &str, sloppy: bool) -> Result<(), String> {
        use MountOption as M;
        let opposites = [
            (["ro", "rw"], [M::RO, M::RW]),
            (["exec", "noexec"], [M::Exec, M::NoExec]),
            (["suid", "nosuid"], [M::Suid, M::NoSuid]),
            (["dev", "nodev"], [M::Dev, M::NoDev]),
            (["sync", "async"], [M::Sync, M::Async]),
        ];
        for (names, flags) in opposites {
            if let Some(at) = names.iter().position(|name| *name == item) {
                self.kernel.retain(|flag| !flags.contains(flag));
                self.kernel.push(flags[at].clone());
                return Ok(());
            }
        }
        let number = |value: &str, most: usize| {
            let number = value.parse().ok().filter(|number| (1..=most).contains(number));
            number.ok_or_else(|| format!("{item:?}: the value must be from 1 to {most}"))
        };
        match item.split_once('=') {
            _ if WITHOUT_EFFECT.contains(&item) || item.to_lowercase().starts_with("x-") => {}
            None if item == "allow_other" => self.allow_other = true,
            None if item == "remount" => self.remount = true,
            // At a remount, mount(8) passes on what the mount table shows.
            Some(("comment" | "user" | "user_id" | "group_id", _)) => {}
            Some((name, label)) if LABELS.contains(&name) => {
                if label.is_empty() || label.contains(['"', '\\']) {
                    return Err(format!("{item:?}: the value must be an SELinux label"));
                }
                self.labels.insert(name.to_owned(), label.to_owned());
            }
            Some(("clients", value)) => self.clients = number(value, CLIENTS_MAX)?,
            Some(("threads", value)) => self.threads = number(value, 256)?,
            Some(("inodes", value)) => self.inodes = number(value, 1_000_000_000)?,
            Some(("direct_read_mib", value)) => {
                self.direct_read_bytes = Some((number(value, 1_000_000_000)? as u64) << 20);
            }
            Some((name, _)) if sloppy && Overrides::new().set(name, None).is_err() => {}
            Some((name, value)) => self.settings.set(name, Some(value))?,
            None if sloppy => {}
            None if Overrides::new().set(item, None).is_ok() => {
                return Err(format!("the mount option {item:?} needs a value, as in {item}=VALUE"));
            }
            None => return Err(format!("unknown mount option {item:?}; see bbfs --help")),
        }
        Ok(())
    }

    /// The options for the labels, as the kernel takes them. A label may contain commas.
    pub fn label_options(&self) -> Vec<String> {
        self.labels.iter().map(|(name, label)| format!("{name}=\"{label}\"")).collect()
    }

    /// Applies a flag that stands for a client setting.
    pub fn apply_flag(&mut self, flag: &str, value: &str) -> Result<(), String> {
        let name = match flag {
            "--server" => "servers",
            "--network_device" => "net_if",
            _ => flag.trim_start_matches('-'),
        };
        self.settings.set(name, Some(value)).map_err(|message| message.replacen(name, flag, 1))
    }
}

/// Splits the argument of `-o` at its commas. As in fstab, double quotes protect a comma.
pub fn split(list: &str) -> Vec<String> {
    let (mut items, mut is_quoted) = (vec![String::new()], false);
    for character in list.chars() {
        match (character, items.last_mut()) {
            ('"', _) => is_quoted = !is_quoted,
            (',', _) if !is_quoted => items.push(String::new()),
            (_, item) => item.into_iter().for_each(|item| item.push(character)),
        }
    }
    items.iter().map(|item| item.trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(list: &str, sloppy: bool) -> Result<Options, String> {
        let mut options = Options::new();
        split(list).iter().try_for_each(|item| options.apply(item, sloppy)).map(|()| options)
    }

    #[test]
    fn selinux_labels_go_to_the_kernel() {
        let list = r#"context="system_u:object_r:nfs_t:s0:c1,c2",seclabel,rootcontext=u:r:t"#;
        let expected = [r#"context="system_u:object_r:nfs_t:s0:c1,c2""#, r#"rootcontext="u:r:t""#];
        assert_eq!(parsed(list, false).unwrap().label_options(), expected);
        assert!(parsed("context=", false).is_err());
    }

    #[test]
    fn fstab_options_are_accepted_and_the_last_flag_wins() {
        let list = "defaults,_netdev,x-systemd.automount,ro,rw,clients=3,net_if=\"a-tcp,b-tcp\"";
        let options = parsed(list, false).unwrap();
        assert_eq!((options.kernel, options.clients), (vec![MountOption::RW], 3));
        let shown = bb_client::config::Config::load(&options.settings).show();
        assert!(shown.contains("net_if = a-tcp,b-tcp"), "{shown}");
    }

    #[test]
    fn mistakes_name_the_option() {
        for (list, named) in [
            ("rox", "rox"),
            ("clients=0", "clients=0"),
            ("pgeom=x", "pgeom"),
            ("pgoem=2+1", "pgeom"),
        ] {
            let message = parsed(list, false).err().unwrap();
            assert!(message.contains(named), "{message}");
        }
        assert!(parsed("rox,pgoem=2+1", true).is_ok());
        assert!(parsed("pgeom=x", true).is_err());
    }

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    bb_fuzz::parser!(
        fuzz_mount_options,
        ["allow_other,entry_timeout=1.5,noatime"],
        |text: text| parsed(text, false).is_ok()
    );
}
