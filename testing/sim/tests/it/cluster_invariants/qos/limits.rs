//! The limits on the calls of clients.

use bb_proto::qos::{Class, RuleChange, Scope, Subject};
use bb_sim::world::World;

use super::super::engine::contents;
use super::super::stranded::write;
use super::super::{FAILOVER_TIME, client, expect_bytes, home_of, kill_and_keep_down, primary};
use super::site::Library::{Current, Modified, Unpaced};
use super::site::{
    ALICE, BOB, Counter, Job, MIB, SECOND, Work, assert_near, change, credentials, job, limit,
    on_servers, rates, repeat,
};

/// Most rules are set while their job runs, so they must also take effect within two seconds.
async fn each_class_holds(world: &World) {
    let (user, path) = (Subject::user(ALICE), Subject::new(Scope::Path, "/a"));
    let (one_job, any_job) =
        (Subject::new(Scope::Job, "1001"), Subject::new(Scope::DefaultJob, ""));
    let data = contents(8 << 20, 0);
    write(&client(world).await.client, "/a/buffered", 0, &data).await;
    world.bfs.external_write(b"/a/cold", &data).unwrap();
    for (library, subject, class, rate, work, file) in [
        (Current, &user, Class::Bandwidth, MIB, Work::Write, "/a/own#"),
        (Current, &one_job, Class::Bandwidth, MIB, Work::Write, "/a/hot"),
        (Current, &path, Class::Bandwidth, MIB, Work::Read, "/a/buffered"),
        (Current, &any_job, Class::Network, 2 * MIB, Work::Write, "/a/own#"),
        (Current, &user, Class::Network, MIB, Work::Read, "/a/buffered"),
        (Current, &user, Class::Operations, 60, Work::Stat, "/a/hot"),
        (Current, &path, Class::Operations, 60, Work::Stat, "/a/deep/#"),
        (Current, &one_job, Class::BfsBandwidth, MIB, Work::Read, "/a/cold"),
        (Current, &path, Class::BfsBandwidth, 8 * MIB, Work::Read, "/a/cold"),
        (Unpaced, &user, Class::Bandwidth, MIB, Work::Write, "/a/hot"),
        (Unpaced, &path, Class::Operations, 60, Work::Stat, "/a/deep/#"),
    ] {
        // A reader would first fill its cache, and then cause no traffic for a while.
        if matches!(work, Work::Read) {
            limit(world, subject, class, rate).await;
            world.rt.sleep(SECOND).await;
        }
        let job = Job::start(world, ALICE, 4, library).await;
        job.repeat(work, file);
        world.rt.sleep(if matches!(work, Work::Read) { SECOND * 2 } else { SECOND / 5 }).await;
        limit(world, subject, class, rate).await;
        let [done, moved] = rates(world, 10, [&job.done, &job.moved]).await;
        assert!(
            class != Class::BfsBandwidth || done > moved / 10 * 8,
            "{done} of {moved} are used"
        );
        let found =
            if matches!(class, Class::Network | Class::BfsBandwidth) { moved } else { done };
        assert_near(&format!("{subject}, {class:?}, {work:?} {file}"), found, rate);
        change(world, RuleChange::removal(subject.clone())).await;
    }
}

#[test]
fn each_class_holds_on_one_server() {
    on_servers(1, each_class_holds);
}

#[test]
fn each_class_holds_on_eight_servers() {
    on_servers(8, each_class_holds);
}

#[test]
fn limit_holds_across_a_coordinator_failure_and_a_power_cut() {
    on_servers(8, async |world| {
        let fid = write(&client(world).await.client, "/a/f", 0, &contents(1 << 20, 0)).await;
        limit(world, &Subject::user(ALICE), Class::Bandwidth, MIB).await;
        let job = Job::start(world, ALICE, 8, Current).await;
        job.repeat(Work::Read, "/a/f");
        assert_near("before", rates(world, 10, [&job.done]).await[0], MIB);
        let mut machines = world.machines.iter();
        let coordinator = machines.find(|it| !it.node().unwrap().throttled().is_empty()).unwrap();
        let wait = coordinator.node().unwrap().throttled().remove(0);
        assert_eq!((wait.uid, &*wait.job, wait.class()), (ALICE, "1001", Class::Bandwidth));
        assert_near("waited", wait.waited_ms, 12_000);
        let home = primary(world, home_of(fid, 0));
        assert_ne!(home.address, coordinator.address, "the reads must not wait for the failover");
        let fail = async {
            world.rt.sleep(SECOND * 3).await;
            kill_and_keep_down(coordinator);
        };
        let ([found], ()) = futures_util::future::join(rates(world, 10, [&job.done]), fail).await;
        assert_near("across the failure", found, MIB);

        drop(job);
        coordinator.auto_restart.set(true);
        world.machines.iter().for_each(|machine| machine.cut_power());
        world.rt.sleep(FAILOVER_TIME * 2).await;
        let job = Job::start(world, ALICE, 2, Current).await;
        job.repeat(Work::Read, "/a/f");
        assert_near("after the restart", rates(world, 10, [&job.done]).await[0], MIB);
    });
}

#[test]
fn limit_holds_for_more_clients_than_it_allows_calls() {
    on_servers(1, async |world| {
        limit(world, &Subject::new(Scope::DefaultJob, ""), Class::Operations, 100).await;
        let job = Job::start(world, ALICE, 300, Current).await;
        job.repeat(Work::Stat, "/a/hot");
        world.rt.sleep(SECOND * 2).await;
        assert_near("300 clients", rates(world, 6, [&job.done]).await[0], 100);
    });
}

#[test]
fn changed_and_expired_rules_apply_within_two_seconds() {
    on_servers(3, async |world| {
        let job = Job::start(world, ALICE, 1, Current).await;
        let node = Subject::new(Scope::Node, format!("Client{}.site", job.processes[0].actor.0));
        job.repeat(Work::Stat, "/a/f");
        let [free] = rates(world, 2, [&job.done]).await;
        for rate in [20, 1, 30] {
            limit(world, &node, Class::Operations, rate).await;
            assert_near("changed", rates(world, 3, [&job.done]).await[0], rate);
        }
        change(world, RuleChange { subject: node, lifetime_ms: Some(1), ..Default::default() })
            .await;
        world.rt.sleep(SECOND * 2).await;
        assert_near("expired", rates(world, 2, [&job.done]).await[0], free);
    });
}

#[test]
fn throttled_call_outlasts_its_timeout() {
    on_servers(1, async |world| {
        limit(world, &Subject::user(ALICE), Class::Bandwidth, 16 << 10).await;
        let (job, data) = (Job::start(world, ALICE, 1, Current).await, contents(3 << 20, 1));
        let (client, began) = (&job.processes[0].client, world.rt.now());
        write(client, "/a/f", 0, &data).await;
        assert_near("write", world.rt.now().since(began).as_secs(), 192);
        expect_bytes(world, b"/a/f", &data).await;
        let (file, mut read) = (client.open(b"/a/f", 0, 0).await.unwrap(), vec![0; 4 << 20]);
        let len = file.pread(&mut read, 0).await.unwrap();
        assert!(read[..len] == data);
        assert_near("read", world.rt.now().since(began).as_secs(), 384);
    });
}

#[test]
fn limited_user_does_not_slow_another_on_the_same_mount() {
    on_servers(3, async |world| {
        let mount = Job::start(world, 0, 1, Current).await;
        let start = |uid: u32, files| {
            let (process, done) = (&mount.processes[0], Counter::default());
            let meter = process.client.meter(uid, Some(&job(&uid.to_string())));
            let user = process.client.acting_as(credentials(uid)).charged_to(meter);
            for file in 0..files {
                let path = format!("/a/{uid}.{file}");
                repeat(process, user.clone(), Work::Write, path, done.clone());
            }
            done
        };
        let of_bob = start(BOB, 1);
        let [alone] = rates(world, 2, [&of_bob]).await;
        limit(world, &Subject::user(ALICE), Class::Bandwidth, MIB).await;
        let of_alice = start(ALICE, 64);
        // A write counts when it is buffered, and the fsyncs of 64 files repeat every 16 s.
        let [limited, beside] = rates(world, 32, [&of_alice, &of_bob]).await;
        assert_near("limited", limited, MIB);
        assert_near("beside", beside, alone);
    });
}

#[test]
fn servers_limit_a_client_that_only_claims_to_draw_tokens() {
    on_servers(3, async |world| {
        limit(world, &Subject::new(Scope::DefaultUser, ""), Class::Operations, 30).await;
        let modified = Job::start(world, ALICE, 4, Modified).await;
        let honest = Job::start(world, BOB, 4, Current).await;
        modified.repeat(Work::Stat, "/a/#");
        honest.repeat(Work::Stat, "/b/#");
        world.rt.sleep(SECOND * 30).await;
        for found in rates(world, 60, [&modified.done, &honest.done]).await {
            assert_near("each user", found, 30);
        }
    });
}

#[test]
fn new_rule_does_not_make_an_open_file_wait_for_a_hung_backing_file_system() {
    on_servers(3, async |world| {
        limit(world, &Subject::new(Scope::Path, "/a"), Class::Bandwidth, MIB).await;
        let job = Job::start(world, ALICE, 1, Current).await;
        job.repeat(Work::Write, "/a/own");
        world.rt.sleep(SECOND * 2).await;
        (0..3).for_each(|host| world.bfs.hang_mount(host, true));
        limit(world, &Subject::user(BOB), Class::Bandwidth, MIB).await;
        world.rt.sleep(SECOND * 4).await;
        let [done] = rates(world, 5, [&job.done]).await;
        assert_near("the directory's rule", done, MIB);
    });
}
