//! Setuid and setgid bits that are set while another user has the file open for writing. See
//! invariant 17 (client trust).

use std::time::Duration;

use bb_client::{Client, File};
use bb_proto::meta::Credentials;
use bb_sim::world::World;

use super::{FAILOVER_TIME, FLAGS, REGION_BYTES, client, home_of, in_cluster, primary};

const ANN: u32 = 4001;
const BEN: u32 = 4002;

fn user(client: &Client, uid: u32) -> Client {
    client.acting_as(Credentials { uid, gid: uid, ..Credentials::default() })
}

/// Returns Ann's and Ben's clients. Both may create files in `/d`, and in the write-back tree `/t`.
async fn users(world: &World) -> [Client; 2] {
    let anns = client(world).await;
    let root = user(&anns.client, 0);
    root.mkdir(b"/d", 0o777).await.expect("mkdir");
    root.mkdir(b"/t", 0o777).await.expect("mkdir");
    root.write_back_tree(b"/t").await.expect("the tree starts");
    [user(&anns.client, ANN), user(&client(world).await.client, BEN)]
}

/// Has Ann create a file, and returns Ben's open of it.
async fn share(ann: &Client, ben: &Client, path: &[u8], flags: i32) -> File {
    ann.open(path, FLAGS, 0o666).await.expect("created").close().await.expect("closed");
    ben.open(path, libc::O_RDWR | flags, 0).await.expect("opened")
}

async fn write(file: &File, offset: u64) {
    file.pwrite(b"data", offset).await.expect("written");
    file.fsync().await.expect("fsync");
}

async fn mode_of(client: &Client, path: &[u8]) -> u32 {
    client.stat(path).await.expect("stat").mode & 0o7777
}

/// The offset of a region that is not in the partition of the file's record.
fn remote_offset(file: &File) -> u64 {
    let is_remote = |region: &u32| home_of(file.fid(), *region) != home_of(file.fid(), 0);
    u64::from((1..).find(is_remote).expect("a region")) * REGION_BYTES
}

#[test]
fn invariant_17_every_change_through_an_earlier_open_clears_the_bits() {
    in_cluster(4, async |world| {
        let [ann, ben] = users(&world).await;
        for top in ["/d", "/t"] {
            for change in ["write", "remote write", "append", "truncate", "allocate"] {
                let path = format!("{top}/{change}").into_bytes();
                let flags = if change == "append" { libc::O_APPEND } else { 0 };
                let file = share(&ann, &ben, &path, flags).await;
                write(&file, 0).await;
                write(&file, remote_offset(&file) + 100).await;
                for round in 1..3 {
                    ann.chmod(&path, 0o6755).await.expect("chmod");
                    file.fsync().await.expect("fsync");
                    assert_eq!(mode_of(&ann, &path).await, 0o6755, "{top}: before the {change}");
                    match change {
                        "truncate" => file.truncate(round).await.expect("truncated"),
                        "allocate" => file.allocate(0, 0, round << 30).await.expect("allocated"),
                        "remote write" => write(&file, remote_offset(&file)).await,
                        _ => write(&file, 0).await,
                    }
                    assert_eq!(mode_of(&ann, &path).await, 0o755, "{top}: {change}");
                }
            }
        }
    });
}

#[test]
fn invariant_17_write_after_a_restart_clears_the_bits() {
    in_cluster(4, async |world| {
        let [ann, ben] = users(&world).await;
        let file = share(&ann, &ben, b"/d/f", 0).await;
        write(&file, remote_offset(&file)).await;
        for offset in [0, remote_offset(&file)] {
            ann.chmod(b"/d/f", 0o4755).await.expect("chmod");
            world.rt.sleep(FAILOVER_TIME).await;
            let region = u32::try_from(offset / REGION_BYTES).expect("small");
            primary(&world, home_of(file.fid(), region)).kill();
            world.rt.sleep(FAILOVER_TIME * 3).await;
            assert_eq!(mode_of(&ann, b"/d/f").await, 0o4755);
            write(&file, offset).await;
            assert_eq!(mode_of(&ann, b"/d/f").await, 0o755, "at {offset}");
        }
    });
}

#[test]
fn earlier_writes_and_those_of_root_keep_the_bits() {
    in_cluster(4, async |world| {
        let [ann, ben] = users(&world).await;
        ben.set_coherent(true);
        for path in [&b"/d/f"[..], b"/t/f"] {
            let buffered = share(&ann, &ben, path, 0).await;
            buffered.pwrite(b"before", remote_offset(&buffered)).await.expect("written");
            ann.chmod(path, 0o4777).await.expect("chmod");
            world.rt.sleep(Duration::from_secs(5)).await;
            assert_eq!(mode_of(&ann, path).await, 0o4777, "after the write-back");
            buffered.close().await.expect("closed");
            assert_eq!(mode_of(&ann, path).await, 0o4777, "after the close");
            let roots = user(&ben, 0).open(path, libc::O_RDWR, 0).await.expect("opened");
            write(&roots, 0).await;
            roots.truncate(1).await.expect("truncated");
            assert_eq!(mode_of(&ann, path).await, 0o4777);
        }
    });
}

/// As on a mount, all opens share the client's inode.
#[test]
fn invariant_17_roots_open_does_not_cover_another_users_write() {
    in_cluster(4, async |world| {
        let [ann, ben] = users(&world).await;
        let bens = share(&ann, &ben, b"/d/f", 0).await;
        let _roots = user(&ben, 0).open(b"/d/f", libc::O_RDWR, 0).await.expect("opened");
        ann.chmod(b"/d/f", 0o4755).await.expect("chmod");
        write(&bens, 0).await;
        assert_eq!(mode_of(&ann, b"/d/f").await, 0o755);
    });
}

/// The capability of a closed open stays valid, but the file's record is evicted.
#[test]
fn invariant_17_capability_that_outlives_the_record_clears_the_bits() {
    in_cluster(4, async |world| {
        let [ann, ben] = users(&world).await;
        let file = share(&ann, &ben, b"/d/f", 0).await;
        let identity = file.identity();
        file.close().await.expect("closed");
        world.rt.sleep(Duration::from_secs(300)).await;
        ann.chmod(b"/d/f", 0o4755).await.expect("chmod");
        world.rt.sleep(Duration::from_secs(300)).await;
        write(&ben.reopen(&identity, libc::O_RDWR).await.expect("reopened"), 0).await;
        assert_eq!(mode_of(&ann, b"/d/f").await, 0o755);
    });
}
