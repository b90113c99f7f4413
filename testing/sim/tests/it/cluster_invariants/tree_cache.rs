//! The client's side of invariant 21 (cached trees).

use std::pin::pin;
use std::time::Duration;

use bb_client::{Client, File, Lock, LockOwner, Place, TreeCache};
use bb_mutants::Mutant;
use bb_proto::lease::LEASE;
use bb_proto::meta::Credentials;
use bb_sim::world::World;
use futures_util::future::select;

use super::{FLAGS, bytes_of, client, in_cluster};

const FILE: &[u8] = b"/a/t/d/f";
pub const SECOND: Duration = Duration::from_secs(1);

pub fn user(client: &Client, uid: u32) -> Client {
    client.acting_as(Credentials { uid, gid: uid, ..Credentials::default() })
}

pub async fn connect(world: &World) -> Client {
    user(&client(world).await.client, 0)
}

pub async fn put(client: &Client, path: &[u8], bytes: &[u8]) {
    let file = client.open(path, FLAGS, 0o644).await.expect("created");
    file.pwrite(bytes, 0).await.expect("written");
    file.close().await.expect("closed");
}

pub async fn contents(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 100_000];
    let len = file.pread(&mut bytes, 0).await.expect("read");
    bytes[..len].to_vec()
}

/// Opens [`FILE`] without a request.
async fn local_open(world: &World, client: &Client) -> File {
    world.rt.sleep(3 * SECOND).await;
    client.open(FILE, libc::O_RDONLY, 0).await.expect("opened");
    let before = client.namespace_requests();
    let file = client.open(FILE, libc::O_RDONLY, 0).await.expect("opened");
    assert_eq!(client.namespace_requests(), before);
    file
}

/// Runs a test with the tree /a/t, a client without a cache, and one with a cache.
pub fn in_tree<T>(test: impl AsyncFnOnce(&World, &Client, &Client) -> T) -> T {
    in_cluster(4, async |world| {
        let (plain, holder) = (connect(&world).await, connect(&world).await);
        plain.set_tree_cache(TreeCache::new(0));
        for path in ["/a", "/a/t", "/a/t/d"] {
            plain.mkdir(path.as_bytes(), 0o755).await.expect(path);
        }
        put(&plain, FILE, b"old").await;
        plain.cache_tree(b"/a/t").await.expect("a tree");
        // No file is cacheable while clients may still reclaim their opens.
        world.rt.sleep(bb_server::node::SESSION_LEASE).await;
        test(&world, &plain, &holder).await
    })
}

/// Checks that `is_right` holds, and that it does not with each of the `mutants`.
pub fn detects(mutants: &[Mutant], is_right: impl Fn() -> bool) {
    assert!(is_right());
    #[cfg(feature = "mutants")]
    for mutant in mutants {
        let _injection = mutant.inject();
        assert!(!is_right(), "{mutant:?}");
    }
    #[cfg(not(feature = "mutants"))]
    let _ = mutants;
}

/// The results of the read-only calls on a path.
async fn examine(client: &Client, path: &str) -> String {
    let path = path.as_bytes();
    let errno = |error: bb_client::Error| error.errno();
    let stats = [client.stat(path).await, client.lstat(path).await]
        .map(|stat| stat.map(|it| (it.inode, it.mode, it.size, it.mtime_ns)).map_err(errno));
    let link = client.readlink(Place::NoFollow(path)).await.map_err(errno);
    let access = client.access(path, libc::R_OK.cast_unsigned()).await.map_err(errno);
    let xattr = client.get_xattr(Place::Path(path), b"user.x").await.map_err(errno);
    let data = if stats[0].is_ok_and(|(_, mode, ..)| mode & libc::S_IFMT == libc::S_IFDIR) {
        format!("{:?}", client.readdir(path).await.map_err(errno))
    } else {
        match client.open(path, libc::O_RDONLY, 0).await {
            Ok(file) => {
                format!("{:?}", (contents(&file).await, file.fstat().await.map(|it| it.size)))
            }
            Err(error) => error.errno().to_string(),
        }
    };
    format!("{stats:?} {link:?} {access:?} {xattr:?} {data}")
}

#[test]
fn cached_results_equal_the_servers_and_repeat_without_a_request() {
    in_tree(async |world, plain, holder| {
        put(plain, b"/a/outside", b"outside").await;
        put(plain, b"/a/t/empty", b"").await;
        let links = [("l", "d"), ("d/up", "../l/./f"), ("gone", "x"), ("loop", "loop")];
        for (name, text) in links.into_iter().chain([("out", "../outside"), ("slash", "d/f/")]) {
            let path = format!("/a/t/{name}");
            plain.symlink(text.as_bytes(), Place::Path(path.as_bytes())).await.unwrap();
        }
        let cached = ["", "d", "d/f", "d/x", "x/y", "l", "l//f", "l/up", "gone", "empty"];
        for mode in [0o755, 0o700] {
            plain.chmod(b"/a/t/d", mode).await.unwrap();
            plain.set_xattr(Place::Path(FILE), b"user.x", &mode.to_le_bytes(), 0).await.unwrap();
            world.rt.sleep(3 * SECOND).await;
            for name in
                cached.into_iter().chain(["loop", "out", "slash", "d/f/x", "d/f/", "l/", "d/."])
            {
                for uid in [0, 7] {
                    let (path, holder) = (format!("/a/t/{name}"), user(holder, uid));
                    let expected = examine(&user(plain, uid), &path).await;
                    assert_eq!(examine(&holder, &path).await, expected, "{path} {uid}");
                    let before = holder.namespace_requests();
                    assert_eq!(examine(&holder, &path).await, expected, "{path} {uid}");
                    let is_free = holder.namespace_requests() == before;
                    assert!(is_free || !cached.contains(&name), "{path} {uid}");
                }
            }
        }
    });
}

#[test]
fn local_open_survives_writes_locks_chmod_and_unlink() {
    in_tree(async |world, plain, holder| {
        let file = local_open(world, holder).await;
        let writer = holder.open(FILE, libc::O_WRONLY, 0).await.unwrap();
        writer.pwrite(b"newer", 0).await.unwrap();
        assert_eq!(contents(&file).await, b"newer");
        writer.close().await.and(file.close().await).unwrap();

        let lock = Lock { owner: LockOwner::Flock(1), range: 0..9, exclusive: true, pid: 1 };
        let (first, second) = (local_open(world, holder).await, connect(world).await);
        let second = local_open(world, &second).await;
        first.lock(&lock, None).await.unwrap();
        assert!(second.test_lock(&lock).await.unwrap().is_some());
        first.close().await.unwrap();
        assert!(second.test_lock(&lock).await.unwrap().is_none());
        second.close().await.unwrap();

        let file = local_open(world, &user(holder, 7)).await;
        plain.chmod(FILE, 0).await.and(plain.unlink(FILE).await).unwrap();
        world.rt.sleep(2 * LEASE).await;
        let heir = user(plain, 7).reopen(&file.identity(), libc::O_RDONLY).await.unwrap();
        assert_eq!([contents(&file).await, contents(&heir).await], [b"newer"; 2]);
    });
}

#[test]
fn unreachable_holder_keeps_its_open_file_and_no_name() {
    in_tree(async |world, plain, holder| {
        let file = local_open(world, holder).await;
        for machine in &world.machines {
            world.net.partition(&"client2".into(), &machine.address);
        }
        plain.unlink(FILE).await.unwrap();
        world.net.heal_all();
        assert_eq!(holder.stat(FILE).await.unwrap_err().errno(), libc::ENOENT);
        assert_eq!(contents(&file).await, b"old");
    });
}

#[test]
fn returned_lease_delays_no_change_and_keeps_its_answers() {
    in_tree(async |world, plain, _| {
        let process = client(world).await;
        let file = local_open(world, &process.client).await;
        process.client.return_leases().await;
        let before = process.client.namespace_requests();
        process.client.stat(FILE).await.unwrap();
        assert_eq!(process.client.namespace_requests(), before);
        assert_eq!(contents(&file).await, b"old");
        process.client.clone().disconnect().await.unwrap();
        world.kill_client(&process);
        world.rt.timeout(LEASE / 2, plain.chmod(FILE, 0o600)).await.unwrap().unwrap();
    });
}

#[test]
fn link_ends_although_its_source_is_removed_meanwhile() {
    in_tree(async |world, plain, holder| {
        for round in 0..60 {
            let (source, name) = (format!("/a/source{round}"), format!("/a/t/link{round}"));
            plain.open(source.as_bytes(), FLAGS, 0o644).await.unwrap().close().await.unwrap();
            // The link now waits for a recall, and the removal outside the tree does not.
            holder.stat(name.as_bytes()).await.unwrap_err();
            let link = world.rt.timeout(
                2 * LEASE,
                holder.link(Place::Path(source.as_bytes()), Place::Path(name.as_bytes())),
            );
            let unlink = async {
                world.rt.sleep(Duration::from_micros(20) * round).await;
                plain.unlink(source.as_bytes()).await.unwrap();
            };
            let linked = futures_util::future::join(link, unlink).await.0.expect("the link ends");
            assert_eq!(linked.is_ok(), plain.stat(name.as_bytes()).await.is_ok());
        }
    });
}

#[test]
fn invariant_21_link_recalls_the_file_that_has_replaced_its_source() {
    const SOURCE: &[u8] = b"/a/t/source";
    in_tree(async |world, plain, unreachable| {
        put(plain, SOURCE, b"old").await;
        let reader = connect(world).await;
        let _file = local_open(world, unreachable).await;
        for machine in &world.machines {
            world.net.partition(&"client2".into(), &machine.address);
        }
        let link = pin!(plain.link(Place::Path(SOURCE), Place::Path(b"/a/t/d/link")));
        let replace = pin!(async {
            world.rt.sleep(Duration::from_millis(50)).await;
            world.bfs.external_remove(SOURCE).unwrap();
            world.bfs.external_write(SOURCE, b"new").unwrap();
            loop {
                reader.stat(SOURCE).await.unwrap();
                world.rt.sleep(Duration::from_millis(10)).await;
            }
        });
        select(link, replace).await.factor_first().0.unwrap();
        assert_eq!(reader.stat(SOURCE).await.unwrap().links, 2);
    });
}

#[test]
fn small_cache_reads_more_than_it_holds() {
    in_tree(async |world, plain, holder| {
        holder.set_tree_cache(TreeCache::new(50_000));
        let path = |number| format!("/a/t/{number}").into_bytes();
        for number in 0..12 {
            put(plain, &path(number), &bytes_of(10_000, number)).await;
        }
        world.rt.sleep(3 * SECOND).await;
        let mut files = Vec::new();
        for number in (0..12).cycle().take(24) {
            let file = holder.open(&path(number), libc::O_RDONLY, 0).await.unwrap();
            assert_eq!(contents(&file).await, bytes_of(10_000, number));
            assert!((10_000..=50_000).contains(&holder.tree_cache().used_bytes()));
            files.extend((number % 3 == 0).then_some(file));
        }
    });
}
