//! Invariant 32 (directory leases). Each host resolves paths one name at a time, as a mount does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{AttributeChanges, Client, Entry, Handle, Place, TreeCache};
use bb_cluster::{AnnexChange, Command};
#[cfg(feature = "mutants")]
use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::lease::directories::LEASE;
use bb_proto::meta::Credentials;
use bb_sim::bfs::BfsFaults;
use bb_sim::world::{ClientProcess, Operator, World};
use futures_util::future::{LocalBoxFuture, join, join_all, join3};

use super::{FAILOVER_TIME, FLAGS, client, in_cluster, in_seeded_cluster};

const MILLISECOND: Duration = Duration::from_millis(1);

struct Host {
    process: Rc<ClientProcess>,
    cache: TreeCache,
    /// The directory that was last seen under each name.
    known: RefCell<BTreeMap<(Option<Fid>, String), Fid>>,
    hits: Cell<u64>,
}

impl Host {
    async fn new(world: &World) -> Self {
        let process = client(world).await;
        let cache = TreeCache::for_kernel(64 << 20);
        process.client.set_tree_cache(cache.clone());
        Self { process, cache, known: RefCell::default(), hits: Cell::new(0) }
    }

    fn client(&self) -> &Client {
        &self.process.client
    }

    async fn lookup(&self, uid: u32, parent: Option<&Handle>, name: &str) -> Result<Entry, i32> {
        let caller = Credentials { uid, gid: uid, ..Credentials::default() };
        let path = format!("/{name}");
        let place = match parent {
            Some(parent) => Place::Name(parent, name.as_bytes()),
            None => Place::NoFollow(path.as_bytes()),
        };
        let key = (parent.map(Handle::fid), name.to_owned());
        let known = self.known.borrow().get(&key).copied();
        let now = self.process.rt.now();
        if let Some(answer) = self.cache.lookup_for_kernel(&caller, place, known, now) {
            self.hits.set(self.hits.get() + 1);
            return answer.entry;
        }
        let client = self.client().acting_as(caller);
        let found = match known {
            Some(known) => client.lookup_with_lease(place, known).await,
            None => client.lookup(place).await,
        };
        let entry = found.map_err(|error| error.errno())?;
        if entry.attributes.mode & libc::S_IFMT == libc::S_IFDIR {
            self.known.borrow_mut().insert(key, entry.handle.fid());
        }
        Ok(entry)
    }

    async fn resolve(&self, path: &str) -> Result<Entry, i32> {
        let mut entry: Option<Entry> = None;
        for name in path.split('/').skip(1) {
            entry = Some(self.lookup(0, entry.as_ref().map(|entry| &entry.handle), name).await?);
        }
        Ok(entry.expect("a name"))
    }

    /// Resolves a path until the last lookup has come from a new lease.
    async fn lease(&self, path: &str) -> Entry {
        self.process.rt.sleep(LEASE * 4).await;
        for _ in 0..100 {
            let requests = self.client().namespace_requests();
            let entry = self.resolve(path).await.expect(path);
            if self.client().namespace_requests() == requests {
                return entry;
            }
        }
        panic!("{path} gets no lease");
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Faults {
    None,
    /// Servers stop and crash in turn.
    Failovers,
    /// Calls on the backing file system outlast their holds.
    Hangs,
    /// The setting is switched off and on.
    Switches,
}

async fn inject(world: &World, faults: Faults) {
    match faults {
        Faults::None => world.rt.sleep(Duration::from_secs(20)).await,
        Faults::Failovers => {
            for (number, machine) in world.machines.iter().enumerate() {
                world.rt.sleep(Duration::from_secs(3)).await;
                world.sleep_up_to(Duration::from_secs(2)).await;
                if number == 0 {
                    machine.kill();
                } else {
                    machine.stop(FAILOVER_TIME).await;
                }
                assert!(machine.start_until_serving(FAILOVER_TIME * 8).await);
                assert!(world.wait_until_healthy(FAILOVER_TIME * 8).await);
            }
        }
        Faults::Hangs => {
            let hang_max = Duration::from_secs(3);
            world.bfs.set_faults(BfsFaults { hang_ppm: 15_000, hang_max, ..BfsFaults::default() });
            world.rt.sleep(Duration::from_secs(120)).await;
        }
        Faults::Switches => {
            for is_on in [false, true, false, true] {
                switch(world, is_on).await;
                world.sleep_up_to(Duration::from_secs(15)).await;
            }
            world.rt.sleep(FAILOVER_TIME).await;
        }
    }
}

async fn switch(world: &World, is_on: bool) {
    let command = Command::annex(AnnexChange::DirectoryLeases(is_on));
    Operator::new(world).expect("an operator").execute(&command).await.expect("accepted");
}

/// One host after the other renames `/run/checkpoint` away and creates it again, while all hosts
/// resolve it. Returns the number of answers from leases.
fn rotate(seed: u64, faults: Faults) -> Result<u64, String> {
    in_seeded_cluster(seed, 4, 0, 1, |world| async move {
        let hosts = join_all([(); 3].map(|()| Host::new(&world))).await;
        let run =
            hosts[0].client().mkdir_at(Place::Path(b"/run"), 0o755).await.expect("mkdir").handle;
        let current = Place::Name(&run, b"checkpoint");
        let first = hosts[0].client().mkdir_at(current, 0o755).await.expect("mkdir");
        // The directories in the order of their creation, and how many of them must not be found.
        let generations = RefCell::new(vec![first.handle.fid()]);
        let retired = Cell::new(0);
        let is_done = Cell::new(false);
        let violation = RefCell::new(None);
        let rotations = async {
            for number in 0.. {
                world.sleep_up_to(LEASE * 9).await;
                if is_done.get() {
                    break;
                }
                let old = format!("old-{number}");
                let client = hosts[number % hosts.len()].client();
                let renamed = match world.one_in(2) {
                    true => client.rename_at(current, Place::Name(&run, old.as_bytes()), 0).await,
                    false => {
                        client.rename(b"/run/checkpoint", format!("/run/{old}").as_bytes(), 0).await
                    }
                };
                renamed.expect("renamed");
                retired.set(retired.get().max(number + 1));
                let new = client.mkdir_at(current, 0o755).await.expect("created");
                generations.borrow_mut().push(new.handle.fid());
            }
        };
        let walk = async |host: &Host| {
            while !is_done.get() {
                world.sleep_up_to(MILLISECOND * 20).await;
                let retired_before = retired.get();
                let existing = generations.borrow().len();
                let found = host.resolve("/run/checkpoint").await.map(|entry| entry.handle.fid());
                if let Ok(fid) = found
                    && generations.borrow()[..retired_before].contains(&fid)
                {
                    violation.replace(Some(format!("a retired directory at {:?}", world.rt.now())));
                    is_done.set(true);
                }
                // Without faults, no host sees the old state after another has seen the new one.
                if faults == Faults::None && found == Err(libc::ENOENT) {
                    retired.set(retired.get().max(existing));
                }
            }
        };
        let walks = join_all(hosts.iter().chain(&hosts).map(walk));
        let faults = async {
            inject(&world, faults).await;
            is_done.set(true);
        };
        join3(rotations, walks, faults).await;
        assert!(violation.borrow().is_some() || generations.borrow().len() > 10);
        violation.take().map_or_else(|| Ok(hosts.iter().map(|host| host.hits.get()).sum()), Err)
    })
}

fn check_rotations(seeds: Range<u64>, faults: Faults) {
    for seed in seeds {
        let hits = rotate(seed, faults).unwrap_or_else(|why| panic!("{seed} {faults:?}: {why}"));
        assert!(hits > 100, "{seed} {faults:?}: only {hits} answers came from leases");
    }
}

#[test]
fn invariant_32_no_host_finds_a_checkpoint_directory_after_its_rotation() {
    for faults in [Faults::None, Faults::Failovers, Faults::Hangs, Faults::Switches] {
        check_rotations(0..1, faults);
    }
}

/// A process does not get all of a cluster's memory back, so each kind of fault has its own test.
const MANY_SEEDS: Range<u64> = 1..40;

#[test]
fn invariant_32_rotations_with_many_seeds_and_no_faults() {
    check_rotations(MANY_SEEDS, Faults::None);
}

#[test]
fn invariant_32_rotations_with_many_seeds_and_failovers() {
    check_rotations(MANY_SEEDS, Faults::Failovers);
}

#[test]
fn invariant_32_rotations_with_many_seeds_and_hangs() {
    check_rotations(MANY_SEEDS, Faults::Hangs);
}

#[test]
fn invariant_32_rotations_with_many_seeds_and_switches() {
    check_rotations(MANY_SEEDS, Faults::Switches);
}

#[test]
#[cfg(feature = "mutants")]
fn invariant_32_rotations_detect_their_mutants() {
    for (mutant, faults) in [
        (Mutant::SkipDirectoryWait, Faults::None),
        (Mutant::SkipParentLease, Faults::None),
        (Mutant::TrustLapsedHold, Faults::Hangs),
        (Mutant::ForgetDirectoryLeases, Faults::Failovers),
    ] {
        let _injection = mutant.inject();
        let seed = (0..60).find(|seed| rotate(*seed, faults).is_err());
        println!("{mutant:?}: {seed:?}");
        assert!(seed.is_some(), "{mutant:?}");
    }
}

#[test]
fn invariant_32_every_kind_of_change_shows_on_both_hosts_when_it_returns() {
    in_cluster(4, |world| async move {
        let (own, other) = join(Host::new(&world), Host::new(&world)).await;
        let client = own.client();
        client.mkdir(b"/a", 0o755).await.unwrap();
        let b = client.mkdir_at(Place::Path(b"/a/b"), 0o755).await.unwrap().handle;
        let mode = AttributeChanges { mode: Some(0o751), ..AttributeChanges::default() };
        for change in [
            done(client.set_attributes(Place::Handle(&b), mode)),
            done(client.chmod(b"/a/b", 0o755)),
            done(client.chown(b"/a/b", Some(7), None)),
            done(client.utimens(b"/a/b", Some(1), Some(1))),
            done(client.set_xattr(Place::Handle(&b), b"user.a", b"1", 0)),
            done(client.mkdir_at(Place::Name(&b, b"c"), 0o755)),
            done(client.rename(b"/a/b/c", b"/a/c", 0)),
            done(client.mkdir(b"/a/b/d", 0o755)),
            done(client.rmdir(b"/a/b/d")),
        ] {
            let (before, _) = Box::pin(join(own.lease("/a/b"), other.lease("/a/b"))).await;
            change.await;
            let truth = client.lookup(Place::Path(b"/a/b")).await.unwrap().attributes;
            assert_ne!(truth, before.attributes);
            for host in [&own, &other] {
                assert_eq!(host.resolve("/a/b").await.unwrap().attributes, truth);
            }
        }

        // A user's working directory is closed to that user.
        let a = other.resolve("/a").await.unwrap().handle;
        world.rt.sleep(LEASE * 4).await;
        let hits = other.hits.get();
        for _ in 0..10 {
            other.lookup(1_000, Some(&a), "b").await.unwrap();
        }
        assert!(other.hits.get() > hits);
        client.chmod(b"/a", 0o700).await.unwrap();
        assert_eq!(other.lookup(1_000, Some(&a), "b").await.err(), Some(libc::EACCES));
    });
}

fn done<'a, T>(change: impl Future<Output = bb_client::Result<T>> + 'a) -> LocalBoxFuture<'a, ()> {
    Box::pin(async { drop(change.await.expect("changed")) })
}

#[test]
fn own_creates_keep_the_lease_and_show_in_the_times_of_their_directory() {
    in_cluster(4, |world| async move {
        let host = Host::new(&world).await;
        let client = host.client();
        client.mkdir(b"/a", 0o755).await.unwrap();
        let a = host.lease("/a").await.handle;
        let place = Place::Name(&a, b"f");
        for creates in [true, false] {
            host.lease("/a").await;
            match creates {
                true => drop(client.open_at(place, FLAGS, 0o644).await.unwrap()),
                false => client.unlink_at(place).await.unwrap(),
            }
            let hits = host.hits.get();
            let shown = host.resolve("/a").await.unwrap().attributes;
            assert_eq!(host.hits.get(), hits + 1);
            assert_eq!(shown, client.lookup(Place::Handle(&a)).await.unwrap().attributes);
        }
    });
}

#[test]
fn only_the_lease_of_another_host_delays_a_rename_and_a_dead_host_no_longer() {
    in_cluster(4, |world| async move {
        let (own, other) = join(Host::new(&world), Host::new(&world)).await;
        let client = own.client();
        let a = client.mkdir_at(Place::Path(b"/a"), 0o755).await.unwrap().handle;
        client.mkdir(b"/a/1", 0o755).await.unwrap();
        let time_of = async |from: &[u8], to: &[u8]| {
            let start = world.rt.now();
            client.rename_at(Place::Name(&a, from), Place::Name(&a, to), 0).await.unwrap();
            world.rt.now().since(start)
        };
        own.lease("/a/1").await;
        let alone = time_of(b"1", b"2").await;
        other.lease("/a/2").await;
        world.kill_client(&other.process);
        let delayed = time_of(b"2", b"3").await;
        assert!(alone < LEASE / 2, "{alone:?}");
        assert!((LEASE / 2..LEASE * 3 / 2).contains(&delayed), "{delayed:?}");
    });
}

#[test]
fn removal_of_a_tree_that_another_host_polls_does_not_wait_at_each_directory() {
    const DEPTH: usize = 30;
    in_cluster(4, |world| async move {
        let (remover, poller) = join(client(&world), Host::new(&world)).await;
        let paths = || (1..=DEPTH).map(|depth| "/d".repeat(depth));
        for path in paths() {
            remover.client.mkdir(path.as_bytes(), 0o755).await.unwrap();
        }
        let deepest = "/d".repeat(DEPTH);
        poller.lease(&deepest).await;
        let waits = Cell::new(0);
        let is_done = Cell::new(false);
        let removal = async {
            for path in paths().rev() {
                let start = world.rt.now();
                remover.client.rmdir(path.as_bytes()).await.unwrap();
                waits.set(waits.get() + usize::from(world.rt.now().since(start) > LEASE / 3));
            }
            is_done.set(true);
        };
        let polls = async {
            while !is_done.get() {
                let _ = poller.resolve(&deepest).await;
                world.rt.sleep(MILLISECOND).await;
            }
        };
        join(removal, polls).await;
        assert!((1..DEPTH / 5).contains(&waits.get()), "{waits:?}");
    });
}

#[test]
fn invariant_32_rename_of_a_file_that_has_become_a_directory_waits_for_its_leases() {
    let keeps_old_name = || {
        in_cluster(4, |world| async move {
            let (mover, host) = join(client(&world), Host::new(&world)).await;
            for path in [&b"/a"[..], b"/a/spare"] {
                mover.client.mkdir(path, 0o755).await.unwrap();
            }
            world.bfs.external_write(b"/a/x", b"").unwrap();
            let disks = || world.machines.iter().flat_map(|machine| machine.all_disks());
            disks().for_each(bb_nvme::SimDisk::stall);
            let replace = async {
                world.rt.sleep(LEASE).await;
                world.bfs.external_remove(b"/a/x").unwrap();
                world.bfs.external_rename(b"/a/spare", b"/a/x").unwrap();
                host.lease("/a/x").await;
                disks().for_each(bb_nvme::SimDisk::release);
            };
            join(mover.client.rename(b"/a/x", b"/a/y", 0), replace).await.0.unwrap();
            host.resolve("/a/x").await.is_ok()
        })
    };
    assert!(!keeps_old_name());
    #[cfg(feature = "mutants")]
    {
        let _injection = Mutant::TrustRenameSource.inject();
        assert!(keeps_old_name());
    }
}

#[test]
fn direct_change_shows_within_one_lease_and_at_once_without_the_setting() {
    in_cluster(4, |world| async move {
        let host = Host::new(&world).await;
        host.client().mkdir(b"/a", 0o755).await.unwrap();
        host.lease("/a").await;
        world.bfs.external_rename(b"/a", b"/b").unwrap();
        world.rt.sleep(LEASE).await;
        assert_eq!(host.resolve("/a").await.err(), Some(libc::ENOENT));
        switch(&world, false).await;
        world.rt.sleep(FAILOVER_TIME).await;
        let hits = host.hits.get();
        for _ in 0..100 {
            host.resolve("/b").await.unwrap();
        }
        assert_eq!(host.hits.get(), hits);
        switch(&world, true).await;
        world.rt.sleep(FAILOVER_TIME).await;
        host.lease("/b").await;
    });
}

/// Creates files as a mount does. Returns the number of requests.
async fn write_files(host: &Host, directory: &str) -> u64 {
    let before = host.client().namespace_requests();
    for number in 0..200 {
        let parent = host.resolve(directory).await.expect("found").handle;
        let name = number.to_string();
        assert_eq!(host.lookup(0, Some(&parent), &name).await.err(), Some(libc::ENOENT));
        let place = Place::Name(&parent, name.as_bytes());
        let (file, _) = host.client().open_at(place, FLAGS, 0o644).await.expect("created");
        file.close().await.expect("closed");
    }
    host.client().namespace_requests() - before
}

#[test]
fn writer_in_a_cached_tree_takes_as_few_requests_as_outside_and_caches_again_afterwards() {
    in_cluster(4, |world| async move {
        let host = Host::new(&world).await;
        for path in ["/out", "/out/d", "/tree", "/tree/d"] {
            host.client().mkdir(path.as_bytes(), 0o755).await.unwrap();
        }
        host.client().cache_tree(b"/tree").await.unwrap();
        world.rt.sleep(FAILOVER_TIME).await;
        let outside = write_files(&host, "/out/d").await;
        let inside = write_files(&host, "/tree/d").await;
        assert!(inside * 10 <= outside * 11, "{inside} and {outside}");
        world.rt.sleep(LEASE * 10).await;
        host.resolve("/tree/d/5").await.unwrap();
        let before = host.client().namespace_requests();
        host.resolve("/tree/d/5").await.unwrap();
        assert_eq!(host.client().namespace_requests(), before);
    });
}
