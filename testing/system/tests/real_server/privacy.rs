//! No listing, reply or error message shows a user the paths that the user cannot list.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use bb_testkit::ServerSpec;

use crate::support::cluster::{server, spec};
use crate::support::munged::Munged;
use crate::support::{TestCluster, not_run};

pub const ROOT: u32 = 0;
const ADMIN: u32 = 4241;
pub const ANN: u32 = 4242;
pub const BEN: u32 = 4243;

pub struct Site {
    pub cluster: TestCluster,
    pub munged: Munged,
}

impl Site {
    pub fn start(name: &str) -> Option<Self> {
        let munged = Munged::start(name).map_err(|missing| not_run(&missing)).ok()?;
        let tables = format!("{}admin_group = {ADMIN}\n", munged.section("cluster.key"));
        let cluster = TestCluster::started(spec(vec![ServerSpec { tables, ..server(4, 64) }]));
        fs::set_permissions(cluster.bfs(), Permissions::from_mode(0o755)).expect("sets");
        // The users run copies of the programs, from a directory that they can access.
        let programs = ["bbadm", "bbctl"].map(|name| cluster.programs().join(name));
        let copied = Command::new("cp").args(programs).arg(munged.path("")).status();
        assert!(copied.expect("cp starts").success());
        Some(Self { cluster, munged })
    }

    pub fn mkdir(&self, path: &str, owner: u32, mode: u32) {
        let path = self.cluster.bfs().join(path);
        fs::create_dir(&path).expect("creates");
        chown(&path, Some(owner), Some(owner)).expect("sets");
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("sets");
    }

    /// Runs a command line that must exit with `status`. Returns its output and its errors.
    #[track_caller]
    pub fn run(&self, user: u32, status: i32, line: &str) -> String {
        let (program, arguments) = line.split_once(' ').expect("has arguments");
        let mut command = Command::new(self.munged.path(program));
        command.args(["--server", self.cluster.address()]).args(arguments.split(' '));
        command.env("BB_MUNGE_SOCKET", self.munged.socket()).current_dir(self.munged.path(""));
        let output = command.stdin(Stdio::null()).uid(user).gid(user).output().expect("starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(status), "{line}: {text}");
        text
    }
}

#[test]
fn real_listings_show_private_paths_only_to_their_owners_and_administrators() {
    let Some(site) = Site::start("privacy") else { return };
    site.mkdir("ben", BEN, 0o755);
    site.mkdir("ben/ann", ANN, 0o711);
    site.mkdir("ben/ann/secret", ANN, 0o755);
    site.mkdir("public", ANN, 0o755);
    site.run(ANN, 0, "bbctl tree write-back /ben/ann/secret");
    site.run(ANN, 0, "bbctl tree cached /public");
    for path in ["/ben/ann/secret", "/public"] {
        site.run(ROOT, 0, &format!("bbadm qos set --path {path} --bandwidth 1GiB"));
    }

    for line in ["bbctl tree list", "bbctl qos", "bbadm events"] {
        let shown = site.run(BEN, 0, line);
        assert!(!shown.contains("secret"), "{line}: {shown}");
    }
    for line in ["bbctl tree list", "bbadm qos list", "bbadm events"] {
        for user in [ROOT, ADMIN] {
            assert!(site.run(user, 0, line).contains("/ben/ann/secret"), "{line}");
        }
    }
    for line in ["bbctl tree list", "bbctl qos"] {
        assert!(site.run(ANN, 0, line).contains("/ben/ann/secret"), "{line}");
        assert!(site.run(BEN, 0, line).contains("/public"), "{line}");
    }
    assert!(site.run(BEN, 0, "bbadm events").contains("start the write-back tree (path hidden)"));
    assert!(site.run(BEN, 0, "bbadm --json cluster trees").contains(r#""trees":2"#));
    for line in ["bbctl tree cached /ben", "bbctl mv /ben/ann /ben/moved"] {
        assert!(site.run(BEN, 1, line).contains("a tree of user 4242"), "{line}");
    }
    // The owner of a higher directory may still end a tree whose path is known.
    site.run(BEN, 0, "bbctl tree off /ben/ann/secret");
}

#[test]
fn real_users_work_in_trees_below_a_directory_that_they_cannot_list() {
    let Some(site) = Site::start("privacy-work") else { return };
    site.mkdir("scratch", ROOT, 0o711);
    site.mkdir("scratch/project", ANN, 0o770);
    chown(site.cluster.bfs().join("scratch/project"), None, Some(BEN)).expect("sets");
    site.mkdir("scratch/project/output", ANN, 0o777);
    site.mkdir("scratch/hidden", ANN, 0o777);
    site.run(ANN, 0, "bbctl tree write-back /scratch/project/output /scratch/hidden");
    site.run(ANN, 0, "bbctl cp /etc/passwd bb:/scratch/hidden/file");
    let listed = site.run(BEN, 0, "bbctl tree list");
    assert!(listed.contains("/scratch/project/output") && !listed.contains("hidden"), "{listed}");

    assert!(site.run(BEN, 0, "bbctl ls /scratch/hidden").contains("file"));
    site.run(BEN, 0, "bbctl mkdir /scratch/project/output/new");
    site.run(BEN, 0, "bbctl sync -r /scratch/project");
    assert!(site.cluster.bfs().join("scratch/project/output/new").is_dir());

    // Ben knows this directory, but neither owns it nor can find it.
    site.mkdir("scratch/known", ANN, 0o755);
    site.mkdir("scratch/known/output", ANN, 0o777);
    site.run(ANN, 0, "bbctl tree write-back /scratch/known/output");
    site.run(BEN, 0, "bbctl mkdir /scratch/known/output/new");
    assert!(!site.run(BEN, 0, "bbctl tree list").contains("known"));
    site.run(BEN, 0, "bbctl sync -r /scratch/known");
    assert!(site.cluster.bfs().join("scratch/known/output/new").is_dir());
}

#[test]
fn real_operations_do_not_follow_a_file_into_a_private_directory() {
    let Some(site) = Site::start("privacy-operations") else { return };
    site.mkdir("public", ANN, 0o755);
    site.mkdir("secret", ANN, 0o700);
    site.run(ANN, 0, "bbctl cp /etc/passwd bb:/public/file");
    site.run(BEN, 0, "bbctl sync /public/file");
    site.run(ANN, 0, "bbctl mv /public/file /public/renamed");
    assert!(site.run(BEN, 0, "bbctl ops list --all").contains("/public/renamed"));
    site.run(ANN, 0, "bbctl mv /public/renamed /secret/file");
    let listed = site.run(BEN, 0, "bbctl ops list --all");
    assert!(listed.contains("/public/file") && !listed.contains("secret"), "{listed}");
    assert!(site.run(ROOT, 0, "bbctl ops list --all").contains("/secret/file"));
}

#[test]
fn real_failed_publication_names_a_file_only_to_its_owner() {
    let Some(site) = Site::start("privacy-publication") else { return };
    site.mkdir("shared", BEN, 0o777);
    site.run(BEN, 0, "bbctl tree write-back /shared");
    site.run(ANN, 0, "bbctl cp /etc/passwd bb:/shared/secret");
    fs::write(site.cluster.bfs().join("shared/secret"), "a conflict").expect("writes");
    let reported = site.run(BEN, 1, "bbctl sync -r /shared");
    assert!(reported.contains("a name of user 4242 was not published"), "{reported}");
}
