//! The limits on syncs and prestages.

use bb_client::Client;
use bb_proto::meta::Residency::{self, Prestage, Purge, Sync};
use bb_proto::qos::{Class, RuleChange, Scope, Subject};
use bb_sim::world::World;
use futures_util::future::{join, join_all};

use super::super::engine::{CAPACITY, contents, held, in_small_cluster, on_bfs};
use super::super::stranded::{run, write};
use super::super::{FAILOVER_TIME, FLAGS, client, home_of, kill_and_keep_down, primary};
use super::site::Library::{Current, Unpaced};
use super::site::{ALICE, BOB, Job, MIB, SECOND, assert_near, change, limit, on_servers};

async fn millis_of(world: &World, client: &Client, paths: &[String], kind: Residency) -> u64 {
    let began = world.rt.now();
    join_all(paths.iter().map(|path| run(client, path, kind))).await;
    world.rt.now().since(began).as_millis().try_into().unwrap()
}

async fn transfers_hold(world: &World) {
    for (library, subject, files, len) in [
        (Current, Subject::new(Scope::Job, "1001"), 1, 8 << 20),
        (Current, Subject::new(Scope::Cluster, ""), 8, 1 << 20),
        (Unpaced, Subject::new(Scope::Path, "/a"), 2, 4 << 20),
        (Current, Subject::user(ALICE), 100, 8 << 10),
    ] {
        let (job, data) = (Job::start(world, ALICE, 1, library).await, contents(len, files));
        let client = &job.processes[0].client;
        let paths = Vec::from_iter((0..files).map(|file| format!("/a/deep/{files}.{file}")));
        join_all(paths.iter().map(|path| write(client, path, 0, &data))).await;
        limit(world, &subject, Class::BfsBandwidth, (files * len / 16) as u64).await;
        world.rt.sleep(SECOND * 2).await;
        assert_near(
            &format!("{subject}: sync"),
            millis_of(world, client, &paths, Sync).await,
            16_000,
        );
        assert!(on_bfs(world, &paths[0]) == data);
        assert!(millis_of(world, client, &paths, Purge).await < 2_000);
        let took = millis_of(world, client, &paths, Prestage).await;
        assert_near(&format!("{subject}: prestage"), took, 16_000);
        change(world, RuleChange::removal(subject)).await;
    }
}

#[test]
fn transfers_hold_on_one_server() {
    on_servers(1, transfers_hold);
}

#[test]
fn transfers_hold_on_eight_servers() {
    on_servers(8, transfers_hold);
}

#[test]
fn slow_transfers_keep_their_limit_across_a_failover_and_delay_no_other_user() {
    on_servers(4, async |world| {
        let (alice, bob) =
            join(Job::start(world, ALICE, 1, Current), Job::start(world, BOB, 1, Current)).await;
        let ([alice, bob], data) =
            ([&alice, &bob].map(|it| &it.processes[0].client), contents(2 << 20, 0));
        limit(world, &Subject::new(Scope::Job, "1001"), Class::BfsBandwidth, 16 << 10).await;
        let (fid, slow) = (write(alice, "/a/f", 0, &data).await, ["/a/f".to_owned()]);
        for kind in [Sync, Prestage] {
            let meanwhile = async {
                world.rt.sleep(SECOND * 2).await;
                let home = primary(world, home_of(fid, 0));
                kill_and_keep_down(&home);
                world.rt.sleep(FAILOVER_TIME).await;
                write(bob, "/b/f", 0, &data).await;
                assert!(millis_of(world, bob, &["/b/f".to_owned()], Sync).await < 2_000);
                home.auto_restart.set(true);
                assert!(world.wait_until_healthy(SECOND * 40).await);
            };
            let (took, ()) = join(millis_of(world, alice, &slow, kind), meanwhile).await;
            // Each change of the primary loses the tokens for one round.
            assert!((120_000..200_000).contains(&took), "{kind:?}: {took}");
            assert_eq!(held(alice, "/a/f").await.clean, 2 * MIB);
            run(alice, "/a/f", Purge).await;
        }
    });
}

#[test]
fn slow_sync_delays_no_call_on_its_file() {
    on_servers(1, async |world| {
        limit(world, &Subject::user(0), Class::BfsBandwidth, 4 << 10).await;
        let client = &client(world).await.client;
        for step in 0..4 {
            write(client, "/f", 0, &contents(2 << 20, 0)).await;
            let file = client.open(b"/f", FLAGS, 0).await.unwrap();
            let sync = file.start(Sync, 0, 0, 0).await.unwrap();
            world.rt.sleep(SECOND * 2).await;
            let began = world.rt.now();
            match step {
                0 => drop(write(client, "/f", 0, b"new").await),
                1 => file.truncate(5).await.unwrap(),
                2 => client.rename(b"/f", b"/g", 0).await.unwrap(),
                _ => client.unlink(b"/f").await.unwrap(),
            }
            sync.cancel().await.unwrap();
            let _ = sync.wait(|_| ()).await;
            assert!(world.rt.now().since(began) < SECOND * 2, "{step}");
        }
    });
}

#[test]
fn full_buffer_is_freed_without_the_limits_of_users() {
    in_small_cluster(64 << 20, async |world| {
        limit(&world, &Subject::new(Scope::DefaultUser, ""), Class::BfsBandwidth, 4 << 10).await;
        let (client, began) = (&client(&world).await.client, world.rt.now());
        // Each file has a throttled sync of its user, which an automatic one cannot pass.
        for number in 0..12 {
            let path = format!("/{number}");
            write(client, &path, 0, &contents(CAPACITY / 4, number)).await;
            let file = client.open(path.as_bytes(), FLAGS, 0).await.unwrap();
            file.start(Sync, 0, 0, 0).await.unwrap();
            file.close().await.unwrap();
        }
        assert!(world.rt.now().since(began) < SECOND * 60, "{:?}", world.rt.now().since(began));
    });
}

#[test]
fn publishing_keeps_the_limit_of_its_job() {
    on_servers(1, async |world| {
        let job = Job::start(world, ALICE, 1, Current).await;
        let client = &job.processes[0].client;
        client.mkdir(b"/a/tree", 0o755).await.unwrap();
        client.write_back_tree(b"/a/tree").await.unwrap();
        write(client, "/a/tree/f", 0, &contents(8 << 20, 0)).await;
        limit(world, &Subject::new(Scope::Job, "1001"), Class::BfsBandwidth, MIB / 2).await;
        world.rt.sleep(SECOND * 2).await;
        let began = world.rt.now();
        assert_eq!(client.publish(bb_client::Place::Path(b"/a"), |_| ()).await.unwrap().failed, 0);
        assert_near("publish", world.rt.now().since(began).as_millis().try_into().unwrap(), 16_000);
    });
}
