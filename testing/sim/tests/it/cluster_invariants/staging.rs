//! Invariant 25: a blocking sync that succeeds has saved what its caller named. These tests run the
//! real driver and the real mover. They also cover the syncs that need no request.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Observer};
use bb_cluster::{AnnexChange, Change, Command, Policy};
use bb_proto::meta::Residency;
use bb_proto::transfer::{Mover, State};
use bb_runtime::Executor;
use bb_sim::bfs::{BfsFaults, Personality};
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Operator, Setup, World};
use bb_staging::connection::{ConnectOptions, ConnectionSettings};
use bb_staging::error::Result;
use bb_staging::residency::Task;
use bb_staging::session::Session;
use bb_transfer::clusters::{Clusters, Network};
use bb_transfer::mover::Worker;
use bb_transfer::options::Transfer;
use bb_transfer::plan::ClusterName;
use bb_transfer::queue::Queue;
use bb_transfer::signature::Key;
use clap::{Args, FromArgMatches};
use futures_util::future::{LocalBoxFuture, join};

use super::{FAILOVER_TIME, FLAGS, client, home_of, primary};

const FILES: u8 = 12;
const AGE: Duration = Duration::from_secs(10);

fn simulate(seed: u64, test: impl AsyncFnOnce(&Rc<World>, &Client)) {
    println!("seed {seed}");
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        set_threshold(&world, -1).await;
        let process = client(&world).await;
        process.client.mkdir(b"/job", 0o755).await.expect("mkdir");
        Box::pin(test(&world, &process.client)).await;
    });
}

fn seeds() -> std::ops::Range<u64> {
    let chosen = std::env::var("BB_SEEDS").ok().and_then(|text| text.parse().ok());
    0..chosen.unwrap_or(bb_fuzz::cases(24).into())
}

async fn execute(world: &Rc<World>, command: &Command) {
    Operator::new(world).expect("an operator").execute(command).await.expect("is applied");
    world.rt.sleep(Duration::from_secs(2)).await;
}

async fn set_threshold(world: &Rc<World>, percent: i32) {
    let policy = Policy { sync_percent: Some(percent), ..Policy::default() };
    execute(world, &Change::Policy(policy).into()).await;
}

fn contents(number: u8) -> Vec<u8> {
    vec![number; 1 + usize::from(number) * 3_000]
}

async fn write(client: &Client, path: &str, number: u8) {
    let file = client.open(path.as_bytes(), FLAGS | libc::O_TRUNC, 0o644).await.expect("opens");
    file.pwrite(&contents(number), 0).await.expect("writes");
    file.close().await.expect("closes");
}

fn is_saved(world: &World, path: &str, number: u8) -> bool {
    world.bfs.files().get(path.as_bytes()) == Some(&contents(number))
}

/// Returns the paths of the failures.
async fn run(client: &Client, residency: Residency, root: &str) -> Vec<String> {
    let session = Session::new(client.clone());
    Box::pin(Task::new(residency).run(&session, &[root.into()])).await;
    let failures = session.first_failures();
    println!("{residency:?} {root}: {failures:?}");
    failures
        .iter()
        .map(|why| String::from_utf8_lossy(why.path().unwrap_or_default()).into())
        .collect()
}

/// Every second seed has a write-back tree.
async fn populate(client: &Client, seed: u64) {
    if seed % 2 == 1 {
        client.write_back_tree(b"/job").await.expect("a tree");
    }
    for directory in ["/job/a", "/job/z", "/job/z/deep", "/job/z/gone"] {
        client.mkdir(directory.as_bytes(), 0o755).await.expect("mkdir");
    }
    for number in 0..FILES {
        write(client, &format!("/job/z/deep/{number}"), number).await;
        write(client, &format!("/job/z/gone/{number}"), FILES).await;
    }
}

#[test]
fn invariant_25_sync_saves_the_files_that_a_job_renames_meanwhile() {
    sync_beside_renames(seeds());
}

#[cfg(feature = "mutants")]
#[test]
#[should_panic(expected = "the sync has missed file")]
fn invariant_25_detects_the_mutant_that_walks_once() {
    let _injection = bb_mutants::Mutant::WalkOnce.inject();
    // Only some seeds lose the race, and the first of them ends the test.
    sync_beside_renames(0..96);
}

fn sync_beside_renames(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        simulate(seed, async |world, owner| {
            populate(owner, seed).await;
            let syncer = client(world).await;
            let has_begun = Cell::new(false);
            let job = async {
                for number in 0..FILES {
                    let old = format!("/job/z/deep/{number}");
                    owner
                        .rename(old.as_bytes(), format!("/job/a/{number}").as_bytes(), 0)
                        .await
                        .expect("renames");
                    has_begun.set(true);
                    if world.one_in(3) {
                        write(owner, &old, FILES).await;
                    }
                    if world.one_in(2) {
                        owner
                            .unlink(format!("/job/z/gone/{number}").as_bytes())
                            .await
                            .expect("unlinks");
                    }
                }
            };
            let sync = async {
                while !has_begun.get() {
                    world.sleep_up_to(Duration::from_millis(5)).await;
                }
                assert_eq!(run(&syncer.client, Residency::Sync, "/job").await, [""; 0]);
                for number in 0..FILES {
                    let places = [format!("/job/a/{number}"), format!("/job/z/deep/{number}")];
                    assert!(
                        places.iter().any(|path| is_saved(world, path, number)),
                        "the sync has missed file {number}"
                    );
                }
            };
            join(Box::pin(job), Box::pin(sync)).await;
        });
    }
}

#[test]
fn invariant_25_sync_names_stranded_files_and_moved_trees() {
    simulate(1, async |world, owner| {
        let sync = async |root| run(owner, Residency::Sync, root).await;
        for directory in ["/job/tree", "/other", "/plain"] {
            owner.mkdir(directory.as_bytes(), 0o755).await.expect("mkdir");
        }
        owner.write_back_tree(b"/job/tree").await.expect("a tree");
        write(owner, "/job/tree/f", 1).await;
        write(owner, "/plain/f", 2).await;
        world.bfs.external_remove(b"/plain/f").expect("removes");

        assert_eq!(sync("/plain").await, ["/plain/f"]);

        assert_eq!(sync("/other").await, [""; 0]);
        world.bfs.external_rename(b"/job", b"/other/job").expect("moves");
        owner.mkdir(b"/job", 0o755).await.expect("mkdir");
        assert_eq!(sync("/job").await, ["/job/tree"]);
        assert_eq!(sync("/other").await, [""; 0]);
        assert!(is_saved(world, "/other/job/tree/f", 1));
        assert_eq!(sync("/job").await, [""; 0]);

        // New data in a published file adds no unpublished name.
        let file = owner.open(b"/other/job/tree/f", libc::O_WRONLY, 0).await.expect("opens");
        file.pwrite(&contents(2), 0).await.expect("writes");
        file.close().await.expect("closes");
        world.bfs.external_rename(b"/other/job", b"/plain/job").expect("moves");
        assert_eq!(sync("/other").await, ["/other/job/tree"]);
        // Each earlier path counts, and so does a new file that has taken the place of a moved one.
        assert_eq!(sync("/job").await, ["/job/tree"]);
        owner.mkdir(b"/job/tree", 0o755).await.expect("mkdir");
        for (path, failures) in [("/job/tree/f", 1), ("/job/tree/g", 0)] {
            write(owner, path, 3).await;
            assert_eq!(sync(path).await, vec![path; failures]);
        }
        assert_eq!(sync("/plain/job").await, [""; 0]);
        assert!(is_saved(world, "/plain/job/tree/f", 2));
        assert_eq!(sync("/other").await, [""; 0]);
    });
}

struct Simulated(Rc<World>);

impl Network for Simulated {
    fn connect<'a>(&'a self, _: &'a ConnectionSettings) -> LocalBoxFuture<'a, Result<Session>> {
        Box::pin(async { Ok(Session::new(client(&self.0).await.client.clone())) })
    }

    fn observer(&self, _: &ConnectionSettings) -> Result<Observer> {
        Err("only the policy `idle` needs an observer".into())
    }
}

/// Submits a transfer, and runs a mover while a server fails.
async fn transfer(world: &Rc<World>, source: &str, target: &str) {
    let options =
        ConnectOptions { servers: vec!["127.0.0.1:1".into()], ..ConnectOptions::default() };
    let network = Simulated(world.clone());
    let queue = Queue::connect(Clusters::new(&options, &network), ClusterName::Site)
        .await
        .expect("connects");
    let queue = &Queue { uid: 0, key: Some(Key([7; 16])), ..queue };
    let command = Transfer::augment_args(clap::Command::new("transfer"));
    let words = command.get_matches_from(["transfer", "--operations=50", source, target]);
    let request = Transfer::from_arg_matches(&words).expect("parses");
    let id = Box::pin(bb_transfer::submit::enqueue(queue, &request)).await.expect("is queued").id();
    let mover = Mover {
        id: queue.new_id(),
        host: bb_transfer::resolve::own_host(),
        context: bb_transfer::launch::own_context(),
        adopts: true,
    };
    let worker = Worker {
        queue,
        mover,
        stays: false,
        umask: 0o022,
        is_signalled: &|| false,
        on_part: &|_, _| (),
    };
    let failover = async {
        world.sleep_up_to(Duration::from_millis(500)).await;
        let machine = primary(
            world,
            bb_proto::PartitionId(world.rt.random_u64().to_le_bytes()[0] as u32 % 8),
        );
        machine.take_out();
        world.rt.sleep(FAILOVER_TIME).await;
        machine.bring_back();
        world.rt.sleep(FAILOVER_TIME * 2).await;
    };
    join(Box::pin(worker.serve()), failover).await.0.expect("serves");
    let status = queue.query(id, 0).await.expect("is known").status;
    assert_eq!(status.state(), State::Done, "{}", status.error);
}

#[test]
fn invariant_25_mover_saves_and_loads_trees_through_a_failover() {
    for seed in seeds() {
        simulate(seed, async |world, owner| {
            populate(owner, seed).await;
            let root = if seed % 4 < 2 { "/job" } else { "/copy" };
            Box::pin(transfer(world, "bb:/job", &format!("bfs:{root}"))).await;
            assert_eq!(run(owner, Residency::Purge, root).await, [""; 0]);
            Box::pin(transfer(world, &format!("bfs:{root}"), &format!("bb:{root}"))).await;
            for number in 0..FILES {
                let path = format!("{root}/z/deep/{number}");
                assert!(is_saved(world, &path, number), "{path}");
                let file = owner.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opens");
                let held = file.fragment_statistics().await.expect("counts").bytes.expect("bytes");
                assert_eq!(held.clean, contents(number).len() as u64, "{path}");
            }
        });
    }
}

#[test]
fn sync_age_saves_resting_and_restless_files_but_no_pinned_one() {
    simulate(2, async |world, owner| {
        let rt = &world.rt;
        owner.write_back_tree(b"/job").await.expect("a tree");
        for path in ["/old", "/pinned", "/job/f"] {
            write(owner, path, 1).await;
        }
        run(owner, Residency::Pin, "/pinned").await;
        execute(world, &Command::annex(AnnexChange::SyncAge(10))).await;
        rt.sleep(AGE * 2).await;
        assert!(!is_saved(world, "/old", 1), "the threshold `never` must switch the age off");
        assert!(owner.unsynced_seconds(&owner.node_reports().await).await >= Some(20));
        set_threshold(world, 90).await;
        write(owner, "/new", 2).await;
        let log = owner.open(b"/log", FLAGS, 0o644).await.expect("opens");
        let began = rt.now();
        for offset in 0.. {
            log.pwrite(b"x", offset).await.expect("writes");
            log.fsync().await.expect("syncs");
            rt.sleep(Duration::from_secs(2)).await;
            let has_log = !world.bfs.files()[&b"/log"[..]].is_empty();
            match rt.now().since(began).as_secs() {
                ..8 => assert!(!is_saved(world, "/new", 2)),
                15..55 => assert!(is_saved(world, "/new", 2) && !has_log),
                68.. => {
                    assert!(has_log);
                    break;
                }
                _ => {}
            }
        }
        assert!(is_saved(world, "/old", 1));
        assert!(!is_saved(world, "/pinned", 1) && !is_saved(world, "/job/f", 1));
    });
}

#[test]
fn overwritten_file_is_synced_at_its_close_unless_sync_age_is_off() {
    simulate(3, async |world, owner| {
        set_threshold(world, 90).await;
        owner.write_back_tree(b"/job").await.expect("a tree");
        owner.mkdir(b"/other", 0o755).await.expect("creates");
        for age in [-1, 600] {
            execute(world, &Command::annex(AnnexChange::SyncAge(age))).await;
            let saved = ["/truncated", "/replaced", "/job/f"];
            for path in saved {
                write(owner, path, 1).await;
            }
            assert_eq!(run(owner, Residency::Sync, "/").await, [""; 0]);
            let new = format!("/other/new{age}");
            for path in ["/truncated", "/draft", "/job/f", &new] {
                write(owner, path, 2).await;
            }
            owner.rename(b"/draft", b"/replaced", 0).await.expect("renames");
            world.rt.sleep(AGE).await;
            assert_eq!(saved.map(|path| is_saved(world, path, 2)), [age > 0; 3]);
            assert!(!is_saved(world, &new, 2));
        }
    });
}

#[test]
fn replacement_is_synced_soon_despite_a_handover() {
    simulate(3, async |world, owner| {
        set_threshold(world, 90).await;
        execute(world, &Command::annex(AnnexChange::SyncAge(600))).await;
        write(owner, "/checkpoint", 1).await;
        assert_eq!(run(owner, Residency::Sync, "/").await, [""; 0]);
        write(owner, "/draft", 2).await;
        let fid = owner.open(b"/draft", libc::O_RDONLY, 0).await.expect("opens").fid();
        owner.rename(b"/draft", b"/checkpoint", 0).await.expect("renames");
        primary(world, home_of(fid, 0)).stop(FAILOVER_TIME).await;
        world.rt.sleep(AGE).await;
        assert!(is_saved(world, "/checkpoint", 2));
    });
}

#[test]
fn successors_of_a_removed_checkpoint_are_synced_at_once() {
    simulate(3, async |world, owner| {
        set_threshold(world, 90).await;
        execute(world, &Command::annex(AnnexChange::SyncAge(600))).await;
        for directory in ["/run", "/run/step1", "/run/step2", "/run/logs", "/flat"] {
            owner.mkdir(directory.as_bytes(), 0o755).await.expect("creates");
        }
        let old = ["/run/step1/model", "/flat/c1"];
        for path in old {
            write(owner, path, 1).await;
        }
        assert_eq!(run(owner, Residency::Sync, "/").await, [""; 0]);
        let new = ["/run/step2/model", "/run/step2/optimizer", "/flat/last", "/run/logs/out"];
        for path in new {
            write(owner, path, 2).await;
        }
        for path in old {
            owner.unlink(path.as_bytes()).await.expect("removes");
        }
        world.rt.sleep(AGE).await;
        assert_eq!(new.map(|path| is_saved(world, path, 2)), [true, true, true, false]);

        // This successor is written after the removal.
        write(owner, "/flat/c2", 3).await;
        world.rt.sleep(AGE).await;
        assert!(is_saved(world, "/flat/c2", 3));
    });
}

#[test]
fn chain_of_successors_ends_in_a_cache_and_continues_for_checkpoints() {
    simulate(3, async |world, owner| {
        set_threshold(world, 90).await;
        execute(world, &Command::annex(AnnexChange::SyncAge(600))).await;
        let entry = |number: u8| {
            format!("/cache/{}{}", char::from(b'g' + number / 8), char::from(b'g' + number % 8))
        };
        let step = |number: u8| format!("/run/step{number}");
        for directory in ["/cache", "/run"] {
            owner.mkdir(directory.as_bytes(), 0o755).await.expect("creates");
        }
        for number in 0..12 {
            write(owner, &entry(number), 1).await;
        }
        write(owner, &step(0), 1).await;
        for path in [entry(0), step(0)] {
            assert_eq!(run(owner, Residency::Sync, &path).await, [""; 0]);
        }
        for number in 0..20 {
            owner.unlink(entry(number).as_bytes()).await.expect("removes");
            write(owner, &step(number + 1), 1).await;
            owner.unlink(step(number).as_bytes()).await.expect("removes");
            world.rt.sleep(AGE).await;
            write(owner, &entry(number + 12), 1).await;
            assert!(is_saved(world, &step(number + 1), 1), "step {number}");
        }
        assert!((20..32).all(|number| !is_saved(world, &entry(number), 1)));
    });
}

#[test]
fn direct_change_just_after_an_overwrite_is_a_conflict() {
    simulate(3, async |world, owner| {
        set_threshold(world, 90).await;
        write(owner, "/f", 1).await;
        assert_eq!(run(owner, Residency::Sync, "/f").await, [""; 0]);
        write(owner, "/f", 2).await;
        world.rt.sleep(Duration::from_millis(800)).await;
        world.bfs.external_write(b"/f", &contents(3)).expect("writes");
        world.rt.sleep(AGE).await;
        assert_eq!(run(owner, Residency::Sync, "/f").await, ["/f"]);
        assert!(is_saved(world, "/f", 3));
    });
}

#[test]
fn fresh_small_files_wait_for_their_timestamps_together() {
    simulate(0, async |world, client| {
        world.bfs.set_personality(Personality { whole_seconds: true, ..Personality::default() });
        for number in 0..400 {
            world.bfs.external_write(format!("/job/{number}").as_bytes(), b"data").expect("writes");
        }
        world.bfs.set_faults(BfsFaults::default());
        let began = world.rt.now();
        assert!(run(client, Residency::Prestage, "/job").await.is_empty());
        let took = world.rt.now().since(began);
        assert!((1_000..1_500).contains(&took.as_millis()), "{took:?}");
    });
}
