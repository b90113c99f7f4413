//! Hidden names of open files, and their visibility.

use std::os::unix::fs::MetadataExt;

use super::*;

const NAME: &str = "open.1";
const LOCAL: &str = ".burstbay-hidden.open.1";
const ALICE: u32 = 4001;

/// Makes `linkat` fail in this thread, as on a file system without hard links.
fn disable_hard_links() {
    bb_testkit::CallFilter::forbidding(libc::SYS_linkat, libc::EPERM).install().unwrap();
}

/// Runs `test` on XFS with a project directory `/p`, which has a subdirectory `d`.
fn with_project(test: impl FnOnce(&Fixture) + Send) {
    on_image(&["mkfs.xfs", "-q"], 320, "loop", |fixture| {
        // XFS refuses a link only if the target directory belongs to a project.
        for directory in [".burstbay", ""] {
            run(Command::new("chattr").args(["+P", "-p", "6"]).arg(fixture.path(directory)));
        }
        fixture.inner().mkdir(&user(ALICE), b"/p", 0o755).unwrap();
        run(Command::new("chattr").args(["+P", "-p", "7"]).arg(fixture.path("p")));
        fixture.inner().mkdir(&user(ALICE), b"/p/d", 0o755).unwrap();
        test(fixture);
    });
}

fn hidden_links(bfs: &Inner, name: &str) -> Result<Option<u32>, BfsError> {
    Ok(crate::posix::hidden::hidden_file(&bfs.root(), name)?.map(|file| file.links))
}

impl Fixture {
    /// Creates a file, and unlinks it as if it were open.
    fn create_unlinked(&self, path: &str) -> BfsHandle {
        let file = self.create(ALICE, path);
        for _attempt in 0..2 {
            self.inner().link_hidden(&file, NAME, path.as_bytes()).unwrap();
        }
        self.inner().remove(&user(ALICE), path.as_bytes(), 0, None).unwrap();
        file
    }

    fn rmdir(&self, uid: u32, path: &str) -> Result<(), BfsError> {
        self.inner().remove(&user(uid), path.as_bytes(), libc::AT_REMOVEDIR, None).map(drop)
    }

    /// Checks that the file lives until another node removes its hidden name.
    fn check_last_close(&self, file: &BfsHandle) {
        let other = Self::open(&self.top);
        assert_eq!(self.inner().stat(file).unwrap().links, 1);
        assert_eq!(hidden_links(other.inner(), NAME), Ok(Some(1)));
        for _attempt in 0..2 {
            other.inner().remove_hidden(NAME).unwrap();
        }
        assert_eq!(hidden_links(other.inner(), NAME), Ok(None));
        assert!(!self.inner().stat(file).is_ok_and(|file| file.links > 0));
        assert!(!self.direct_names(".burstbay").iter().any(|name| name.starts_with(NAME)));
    }
}

#[test]
fn link_count_of_the_root_omits_the_private_directory() {
    in_directory(|fixture| {
        let plain = fixture.top.with_file_name("plain");
        fs::create_dir_all(plain.join("d")).unwrap();
        fs::create_dir(fixture.path("d")).unwrap();
        let expected = fs::metadata(plain).unwrap().nlink();
        let found = fixture.inner().lookup(&user(0), b"/", false).unwrap();
        let opened = fixture.inner().open(&user(0), b"/", libc::O_RDONLY, 0).unwrap();
        assert_eq!([found, opened].map(|root| u64::from(root.attributes.links)), [expected; 2]);
    });
}

#[test]
fn real_open_file_in_another_project_gets_an_invisible_local_name() {
    with_project(|fixture| {
        let (bfs, root) = (fixture.inner(), user(0));
        let file = fixture.create_unlinked("/p/d/f");
        assert_eq!(fixture.direct_names("p/d"), [LOCAL]);
        assert_eq!(bfs.readdir(&root, b"/p/d", b"", 9).unwrap().entries, []);
        let local = format!("/p/d/{LOCAL}");
        std::os::unix::fs::symlink(format!("d/{LOCAL}"), fixture.path("p/link")).unwrap();
        assert_eq!(errno(fixture.lookup(0, &local)), libc::ENOENT);
        assert_eq!(errno(fixture.lookup(0, "/p/link")), libc::ENOENT);
        assert_eq!(errno(bfs.remove(&root, local.as_bytes(), 0, None)), libc::EACCES);
        assert_eq!(errno(bfs.rename(&root, b"/p/link", local.as_bytes(), 0, None)), libc::EACCES);
        assert_eq!(errno(bfs.open(&root, b"/.burstbay-hidden.x", O_NEW, 0o644)), libc::EACCES);
        assert_eq!(errno(bfs.mkdir(&root, b"/p/.burstbay-hidden.x", 0o755)), libc::EACCES);
        let other = fixture.create(ALICE, "/p/other");
        assert_eq!(errno(bfs.link_hidden(&other, NAME, b"/p/other")), libc::EEXIST);
        // A path that names another file by now gets no link.
        bfs.link_hidden(&other, "open.2", b"/p/link").unwrap();
        assert_eq!(hidden_links(bfs, "open.2"), Ok(None));
        // Another file under the local name is no evidence that this one has lost its last name.
        fs::write(fixture.path("p/.burstbay-hidden.open.2"), b"").unwrap();
        assert_eq!(errno(bfs.link_hidden(&other, "open.2", b"/p/other")), libc::EEXIST);
        assert_eq!(hidden_links(bfs, "open.2"), Ok(None));
        fs::rename(fixture.path("p/d"), fixture.path("p/renamed")).unwrap();
        fixture.check_last_close(&file);
    });
}

#[test]
fn real_directory_with_only_local_names_can_be_removed() {
    with_project(|fixture| {
        let (bfs, alice) = (fixture.inner(), user(ALICE));
        bfs.mkdir(&alice, b"/p/d/closed", 0o700).unwrap();
        let file = fixture.create_unlinked("/p/d/closed/f");
        assert_eq!(errno(fixture.rmdir(ALICE, "/p/d")), libc::ENOTEMPTY);
        assert_eq!(errno(fixture.rmdir(4002, "/p/d/closed")), libc::EACCES);
        assert_eq!(fixture.direct_names("p/d/closed"), [LOCAL]);
        fixture.rmdir(ALICE, "/p/d/closed").unwrap();
        assert_eq!(bfs.stat(&file).unwrap().mode & 0o777, 0o600, "other users gain no access");
        bfs.mkdir(&alice, b"/p/e", 0o755).unwrap();
        bfs.rename(&alice, b"/p/e", b"/p/d", 0, None).unwrap();
        fixture.rmdir(ALICE, "/p/d").unwrap();
        assert_eq!(errno(fixture.rmdir(ALICE, "/p")), libc::EBUSY, "the project ends here");
        fixture.check_last_close(&file);
        // A name that only looks like a local name stays where it is.
        fs::write(fixture.path("p").join(LOCAL), b"").unwrap();
        assert_eq!(errno(fixture.rmdir(ALICE, "/p")), libc::ENOTEMPTY);
    });
}

#[test]
fn open_file_is_renamed_if_there_are_no_hard_links() {
    in_thread(|| {
        in_directory(|fixture| {
            disable_hard_links();
            let (bfs, alice) = (fixture.inner(), user(ALICE));
            bfs.mkdir(&alice, b"/d", 0o755).unwrap();
            fixture.check_last_close(&fixture.create_unlinked("/d/f"));

            let (old, new) = (fixture.create(ALICE, "/d/f"), fixture.create(ALICE, "/d/g"));
            bfs.link_hidden(&old, NAME, b"/d/f").unwrap();
            assert_eq!(errno(bfs.remove(&user(4002), b"/d/f", 0, None)), libc::EACCES);
            assert_eq!(errno(bfs.rename(&alice, b"/d/none", b"/d/f", 0, None)), libc::ENOENT);
            assert_eq!(fixture.direct_names("d"), ["f", "g"]);
            bfs.rename(&alice, b"/d/g", b"/d/f", 0, None).unwrap();
            assert_eq!(fixture.lookup(ALICE, "/d/f").as_ref(), Ok(&new));
            fixture.check_last_close(&old);

            // After the last close, an unlink removes the file.
            bfs.link_hidden(&new, NAME, b"/d/f").unwrap();
            Fixture::open(&fixture.top).inner().remove_hidden(NAME).unwrap();
            bfs.remove(&alice, b"/d/f", 0, None).unwrap();
            fixture.rmdir(ALICE, "/d").unwrap();
            assert_eq!(fixture.direct_names(""), [".burstbay"]);
        });
    });
}
