//! Data that a mistake has taken from its file stays recoverable, and only by its owner.

use std::time::Duration;

use bb_client::{Client, Place};
use bb_proto::meta::{Credentials, Residency};
use bb_proto::stranded::{Cause, RecoverableFile};
use bb_sim::bfs::BfsFaults;
use futures_util::future::join_all;

use super::engine::{CAPACITY, contents, in_small_cluster, on_bfs};
use super::stranded::{AFTER_GRACE, metadata, recover, run, settle, stranded_count, total, write};
use super::{
    FAILOVER_TIME, client, expect_bytes, home_of, in_cluster, kill_and_keep_down, primary,
};

/// Longer than the wait for a removed name to be created again.
const REPLACEMENT_TIME: Duration = Duration::from_secs(5);
/// The `force` of a sync that keeps the buffer's data.
const FORCE_BUFFER: u32 = 1;

async fn retained(client: &Client) -> Vec<RecoverableFile> {
    client.stranded_files().await.expect("listed").retained
}

fn describe(files: &[RecoverableFile]) -> Vec<(&str, Cause)> {
    files.iter().map(|file| (str::from_utf8(&file.path).expect("text"), file.cause())).collect()
}

/// Does what rsync does with the empty backing file of an unsynced file.
async fn replace_with(client: &Client, path: &str, data: &[u8]) {
    write(client, "/draft", 0, data).await;
    client.rename(b"/draft", path.as_bytes(), 0).await.expect("renamed");
}

#[test]
fn invariant_11_replaced_data_is_retained_through_a_failover_for_ten_minutes() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let owner = &process.client;
        let data = contents(2_500_000, 1);
        let renamed_over = write(owner, "/renamed-over", 0, &data).await;
        for path in ["/recreated", "/removed", "/updated", "/rewritten"] {
            write(owner, path, 0, &data[..9_000]).await;
        }
        replace_with(owner, "/renamed-over", b"").await;
        replace_with(owner, "/updated", b"new").await;
        for (path, successor) in [("/recreated", &b""[..]), ("/rewritten", b"new")] {
            owner.unlink(path.as_bytes()).await.expect("removed");
            write(owner, path, 0, successor).await;
        }
        owner.unlink(b"/removed").await.expect("removed");
        let began = world.rt.now();
        // Until then, every file counts as open.
        world.rt.sleep(AFTER_GRACE).await;
        kill_and_keep_down(&primary(&world, home_of(renamed_over, 0)));
        world.rt.sleep(FAILOVER_TIME + AFTER_GRACE).await;

        let files = retained(owner).await;
        assert_eq!(
            describe(&files),
            [("/recreated", Cause::Replaced), ("/renamed-over", Cause::Replaced)]
        );
        assert!(recover(owner, &files[0]).await == data[..9_000]);
        assert!(recover(owner, &files[1]).await == data);
        assert_eq!(stranded_count(owner).await, 0);
        assert_eq!(total(owner, |status| status.bytes.dirty).await, 6, "only the new files");

        world.rt.sleep((began + Duration::from_secs(580)).since(world.rt.now())).await;
        assert_eq!(retained(owner).await.len(), 2);
        let is_dropped = async || total(owner, |status| status.bytes.clean).await == 0;
        settle(&world, "the retention ends", is_dropped).await;
        assert_eq!(retained(owner).await, []);
    });
}

#[test]
fn retained_data_yields_its_space() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let owner = &process.client;
        world.rt.sleep(AFTER_GRACE).await;
        let data = contents(CAPACITY / 4, 1);
        // More data is replaced than the buffer holds.
        for number in 0..8 {
            let path = format!("/{number}");
            write(owner, &path, 0, &data).await;
            replace_with(owner, &path, b"").await;
            if number == 0 {
                assert_eq!(describe(&retained(owner).await), [("/0", Cause::Replaced)]);
            }
        }
        assert!(retained(owner).await.iter().all(|file| file.path != b"/0"));
    });
}

#[test]
fn clean_data_survives_a_direct_mistake() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let owner = &process.client;
        world.rt.sleep(AFTER_GRACE).await;
        let data = contents(1_500_000, 2);
        for path in ["/deleted", "/emptied", "/emptied-and-removed", "/forced", "/reused"] {
            write(owner, path, 0, &data).await;
            run(owner, path, Residency::Sync).await;
        }
        write(owner, "/forced", 0, &data[..10]).await;
        world.bfs.external_remove(b"/deleted").expect("removed");
        for path in ["/emptied", "/emptied-and-removed", "/forced", "/reused"] {
            world.bfs.external_write(path.as_bytes(), b"").expect("emptied");
        }
        expect_bytes(&world, b"/emptied", b"").await;
        expect_bytes(&world, b"/emptied-and-removed", b"").await;
        owner.unlink(b"/emptied-and-removed").await.expect("removed");
        write(owner, "/reused", 5, b"x").await;
        expect_bytes(&world, b"/reused", b"\0\0\0\0\0x").await;
        world.rt.sleep(AFTER_GRACE).await;

        let files = retained(owner).await;
        assert_eq!(
            describe(&files),
            [
                ("/deleted", Cause::Deleted),
                ("/emptied", Cause::Emptied),
                ("/emptied-and-removed", Cause::Emptied)
            ]
        );
        for file in &files {
            assert!(recover(owner, file).await == data, "{}", file.path.escape_ascii());
        }

        let forced = owner.open(b"/forced", libc::O_RDWR, 0).await.expect("opened");
        let sync = forced.start(Residency::Sync, 0, 0, FORCE_BUFFER).await.expect("started");
        sync.wait(|_| ()).await.expect("completed");
        assert!(on_bfs(&world, "/forced") == data, "the clean data is written too");

        world.bfs.external_write(b"/emptied", b"newer").expect("written");
        expect_bytes(&world, b"/emptied", b"newer").await;
        assert!(owner.read_recoverable(&files[1]).next_batch().await.is_err());
    });
}

#[test]
fn users_list_and_discard_only_their_own_files() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        let user = |uid| root.acting_as(Credentials { uid, ..Credentials::default() });
        let (alice, bob) = (user(1000), user(1001));
        world.rt.sleep(AFTER_GRACE).await;
        root.mkdir(b"/shared", 0o777).await.expect("created");
        root.chmod(b"/shared", 0o777).await.expect("changed");
        let paths = ["/shared/given-away", "/shared/own", "/shared/write-only"];
        let mut fids = Vec::new();
        for path in paths {
            fids.push(write(&alice, path, 0, b"secret").await);
        }
        root.chown(paths[0].as_bytes(), Some(1001), None).await.expect("changed");
        alice.chmod(paths[2].as_bytes(), 0o200).await.expect("changed");
        for path in paths {
            world.bfs.external_remove(path.as_bytes()).expect("removed");
        }
        let listed = async |user: &Client| {
            let files = user.stranded_files().await.expect("listed").stranded;
            let rights = |file: &RecoverableFile| (file.fid(), file.owner.expect("known").may_read);
            files.iter().map(rights).collect::<Vec<_>>()
        };
        assert_eq!(listed(&alice).await, [(fids[1], true), (fids[2], false)]);
        assert_eq!(listed(&bob).await, [(fids[0], true)]);
        assert_eq!(bob.stranded_file(fids[1]).await.expect_err("refused").errno(), libc::EPERM);
        assert_eq!(bob.discard_stranded(fids[1]).await.expect_err("refused").errno(), libc::EPERM);
        alice.discard_stranded(fids[1]).await.expect("discarded");
        assert_eq!(stranded_count(root).await, 2);
    });
}

#[test]
fn invariant_8_racing_renames_and_unlinks_strand_no_file() {
    in_cluster(3, |world| async move {
        let mut processes = Vec::new();
        for _ in 0..4 {
            processes.push(client(&world).await);
        }
        let first = &processes[0].client;
        world.rt.sleep(AFTER_GRACE).await;
        let latency_max = Duration::from_millis(3);
        world.bfs.set_faults(BfsFaults { latency_max, ..BfsFaults::default() });
        let names = || (0..processes.len()).map(|rank| format!("/new{rank}"));
        let ranks = || processes.iter().map(|process| &process.client).zip(names());
        for _ in 0..15 {
            for (client, name) in ranks() {
                write(client, &name, 0, b"dirty").await;
            }
            let rename = async |(client, name): (&Client, String)| {
                client.rename(name.as_bytes(), b"/latest", 0).await.expect("renamed");
            };
            join_all(ranks().map(rename)).await;

            write(first, "/linked", 0, b"dirty").await;
            for name in names() {
                let link = first.link(Place::Path(b"/linked"), Place::Path(name.as_bytes()));
                link.await.expect("linked");
            }
            first.unlink(b"/linked").await.expect("removed");
            let unlink = async |(client, name): (&Client, String)| {
                client.unlink(name.as_bytes()).await.expect("removed");
            };
            join_all(ranks().map(unlink)).await;
        }
        first.unlink(b"/latest").await.expect("removed");
        world.rt.sleep(REPLACEMENT_TIME).await;
        let listing = first.stranded_files().await.expect("listed");
        assert_eq!((listing.stranded, listing.retained), (Vec::new(), Vec::new()));
        settle(&world, "all records are dropped", async || metadata(&world).0 == 0).await;
    });
}
