//! Renames and links across the boundary of a cached tree. See invariant 21 (cached trees).

use std::pin::pin;
use std::time::Duration;

use bb_client::{Client, Place, TreeState};
use bb_mutants::Mutant;
use bb_sim::world::World;
use futures_util::future::{join, select};

use super::tree_cache::{SECOND, contents, detects, in_tree, put, user};

/// The mode of a file, or the errno.
async fn mode(client: &Client, path: &str) -> Result<u32, i32> {
    let found = client.stat(path.as_bytes()).await;
    found.map(|attributes| attributes.mode & 0o777).map_err(|error| error.errno())
}

async fn rename(client: &Client, from: &str, to: &str) {
    client.rename(from.as_bytes(), to.as_bytes(), 0).await.expect(from);
}

/// Checks that a repeated stat soon needs no request.
async fn expect_cached(world: &World, holder: &Client, path: &str) {
    for _ in 0..3 {
        world.rt.sleep(2 * SECOND).await;
        mode(holder, path).await.expect(path);
    }
    let before = holder.namespace_requests();
    mode(holder, path).await.expect(path);
    assert_eq!(holder.namespace_requests(), before, "{path}");
}

#[test]
fn files_cross_the_boundary_by_rename_and_link() {
    in_tree(async |world, plain, holder| {
        plain.mkdir(b"/u", 0o755).await.unwrap();
        plain.cache_tree(b"/u").await.unwrap();
        let places = ["/a/t/d/f", "/a/f", "/u/f", "/a/t/f"];
        for (index, pair) in (0o600..).zip(places.windows(2)) {
            let file = holder.open(pair[0].as_bytes(), libc::O_RDONLY, 0).await.unwrap();
            assert_eq!(mode(holder, pair[1]).await, Err(libc::ENOENT));
            rename(plain, pair[0], pair[1]).await;
            plain.chmod(pair[1].as_bytes(), index).await.unwrap();
            assert_eq!(mode(holder, pair[0]).await, Err(libc::ENOENT));
            assert_eq!(mode(holder, pair[1]).await, Ok(index));
            assert_eq!(contents(&file).await, b"old");
            world.rt.sleep(2 * SECOND).await;
        }
        put(plain, b"/a/package", b"one").await;
        plain.link(Place::Path(b"/a/package"), Place::Path(b"/a/t/d/linked")).await.unwrap();
        expect_cached(world, holder, "/a/t/d/linked").await;
        plain.chmod(b"/a/package", 0o640).await.unwrap();
        assert_eq!(mode(holder, "/a/t/d/linked").await, Ok(0o640));
        plain.unlink(b"/a/package").await.unwrap();
        assert_eq!(holder.stat(b"/a/t/d/linked").await.unwrap().links, 1);
    });
}

#[test]
fn invariant_21_directory_that_leaves_its_tree_is_no_longer_cached() {
    detects(&[Mutant::KeepMovedDirectory], || {
        in_tree(async |world, plain, holder| {
            plain.mkdir(b"/a/t/d/e", 0o755).await.unwrap();
            put(plain, b"/a/t/d/e/f", b"old").await;
            expect_cached(world, holder, "/a/t/d/e/f").await;
            let below = holder.lookup(Place::Path(b"/a/t/d/e")).await.unwrap().handle;
            rename(plain, "/a/t/d", "/a/d").await;
            let mut is_right = true;
            for wanted in [0o600, 0o640] {
                world.rt.sleep(2 * SECOND).await;
                plain.chmod(b"/a/d/e/f", wanted).await.unwrap();
                world.rt.sleep(2 * SECOND).await;
                let found = holder.lookup(Place::Name(&below, b"f")).await.unwrap();
                is_right &= found.attributes.mode & 0o777 == wanted;
            }
            rename(plain, "/a/d", "/a/t/back").await;
            expect_cached(world, holder, "/a/t/back/e/f").await;
            is_right
        })
    });
}

/// Moves a file into the tree during its chmod, which is delayed at each of its calls in turn.
fn slow_change_is_seen(delay: Duration) -> bool {
    in_tree(async |world, plain, holder| {
        let mut is_right = true;
        for call in 0..12 {
            let outside = format!("/a/o{call}");
            let inside = format!("/a/t/i{call}");
            for path in [&outside, &inside] {
                plain.mkdir(path.as_bytes(), 0o755).await.expect("made");
            }
            let file = format!("{outside}/f");
            let moved = format!("{inside}/f");
            put(plain, file.as_bytes(), b"1").await;
            world.rt.sleep(2 * SECOND).await;
            assert_eq!(mode(holder, &moved).await, Err(libc::ENOENT));
            world.bfs.delay_call(call / 2, delay);
            let enter = async {
                world.rt.sleep(SECOND / 20).await;
                match call % 2 {
                    0 => rename(holder, &file, &moved).await,
                    _ => rename(holder, &outside, &inside).await,
                }
            };
            let change = pin!(join(plain.chmod(file.as_bytes(), 0o600), enter));
            let examine = pin!(async {
                loop {
                    let _ = mode(holder, &moved).await;
                    world.rt.sleep(SECOND / 20).await;
                }
            });
            let ((changed, ()), _) = select(change, examine).await.factor_first();
            is_right &= changed.is_err() || mode(holder, &moved).await == Ok(0o600);
        }
        is_right
    })
}

#[test]
fn invariant_21_file_that_enters_a_tree_waits_for_the_changes_in_flight() {
    detects(&[Mutant::SkipLinger], || slow_change_is_seen(SECOND * 7 / 10));
}

#[test]
fn invariant_21_slow_change_finds_its_tree_again() {
    detects(&[Mutant::TrustOldLocation], || slow_change_is_seen(3 * SECOND));
}

#[test]
fn tree_follows_its_root_and_ends_with_it() {
    in_tree(async |world, plain, holder| {
        let paths = async || {
            world.rt.sleep(SECOND).await;
            let trees = plain.trees().await.unwrap();
            assert!(trees.iter().all(|tree| tree.state() == TreeState::Active));
            trees.iter().map(|tree| tree.path.escape_ascii().to_string()).collect::<Vec<_>>()
        };
        let id = plain.trees().await.unwrap()[0].id;
        let refused = user(plain, 7).rename(b"/a/t", b"/a/u", 0).await;
        assert_eq!(refused.unwrap_err().errno(), libc::EACCES);
        assert_eq!(plain.trees().await.unwrap()[0].id, id);

        let mut file = "/a/t/d/f".to_owned();
        for (wanted, (from, to, root)) in
            (0o600..).zip([("/a/t", "/a/u", "/a/u"), ("/a", "/b", "/b/u")])
        {
            expect_cached(world, holder, &file).await;
            rename(plain, from, to).await;
            assert_eq!(mode(holder, &file).await, Err(libc::ENOENT));
            file = format!("{root}/d/f");
            mode(holder, &file).await.unwrap();
            plain.chmod(file.as_bytes(), wanted).await.unwrap();
            assert_eq!(mode(holder, &file).await, Ok(wanted));
            assert_eq!(paths().await, [root]);
        }
        rename(plain, "/b/u", "/b/v").await;
        rename(plain, "/b/v", "/w").await;
        assert_eq!(paths().await, ["/w"]);

        for root in [b"/x", b"/y"] {
            plain.mkdir(root, 0o755).await.unwrap();
            plain.cache_tree(root).await.unwrap();
        }
        rename(plain, "/w", "/x/w").await;
        assert_eq!(paths().await, ["/x", "/y"]);
        expect_cached(world, holder, "/x/w/d/f").await;
        plain.rmdir(b"/y").await.unwrap();
        assert_eq!(paths().await, ["/x"]);
    });
}
