//! Accounting by job. See docs/admin/accounting.md.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_client::BatchJob;
use bb_cluster::{AnnexChange, Command};
use bb_proto::accounting::{Account, AccountingQuery, AccountingReply, MERGED_STEPS};
use bb_proto::activity::{ActivityRequest, Counter, Counters, NodeActivity};
use bb_proto::meta::{decode, encode};
use bb_proto::{Kind, ServiceClass};
use bb_sim::world::{ClientProcess, Operator, World};
use bb_transport::Outgoing;

use super::stranded::{settle, write};
use super::{FAILOVER_TIME, client, in_cluster, kill_and_keep_down};

const UID: u32 = 4242;

/// The bytes that the user has written, by account, on all servers.
async fn written(world: &World, process: &ClientProcess, by_host: bool) -> BTreeMap<Account, u64> {
    let mut all = BTreeMap::new();
    for node in world.nodes() {
        let query = encode(&AccountingQuery { by_host, ..AccountingQuery::default() });
        let request =
            Outgoing::new(Kind::Accounting, ServiceClass::Control, Duration::from_secs(5), query);
        let reply = process.caller.call(&node.context().shared.address, request).await;
        let reply: AccountingReply = decode(&reply.expect("a reply").body).expect("valid");
        for row in reply.rows.into_iter().filter(|row| row.account.uid == UID) {
            *all.entry(row.account).or_default() += row.usage.written_bytes;
        }
    }
    all
}

#[test]
fn steps_beyond_the_limit_of_a_client_count_only_for_the_user() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let in_step = |step| {
            let job = BatchJob { id: "1".to_owned(), step: Some(step) };
            process.client.clone().charged_to(process.client.meter(UID, Some(&job)))
        };
        let active: Vec<_> = (0..260).map(in_step).collect();
        for client in active {
            write(&client, "/file", 0, &[1; 10]).await;
        }
        process.client.report_usage().await;
        // The steps have ended, so there is room again.
        write(&in_step(999), "/file", 0, &[1; 10]).await;
        process.client.report_usage().await;

        let by_step = written(&world, &process, false).await;
        // The partition's table is small, and has merged the first steps.
        let steps: Vec<_> = by_step.keys().filter_map(|account| account.step).collect();
        assert!(steps.ends_with(&[254, 255, 999, MERGED_STEPS]), "{steps:?}");
        assert_eq!(by_step.values().sum::<u64>(), 2_570);
        assert_eq!(written(&world, &process, true).await.values().sum::<u64>(), 2_610);
    });
}

/// The sums over all servers of the recent jobs, and of the history.
async fn activity(world: &World, process: &ClientProcess) -> (Counters, Counters) {
    let (mut jobs, mut history) = (Counters::default(), Counters::default());
    for node in world.nodes() {
        let body = encode(&ActivityRequest { accounts: 10, by_host: false, history: true });
        let request =
            Outgoing::new(Kind::Activity, ServiceClass::Control, Duration::from_secs(5), body);
        let reply = process.caller.call(&node.context().shared.address, request).await;
        let reply: NodeActivity = decode(&reply.expect("a reply").body).expect("valid");
        reply.accounts.iter().for_each(|row| jobs.add(&row.counters));
        reply.history.iter().for_each(|period| history.add(&period.counters));
    }
    (jobs, history)
}

#[test]
fn servers_learn_the_latency_and_the_cache_hits_of_a_job_and_keep_their_history() {
    in_cluster(3, |world| async move {
        write(&client(&world).await.client, "/file", 0, &vec![1; 40_000]).await;
        let process = client(&world).await;
        let job = BatchJob { id: "1".to_owned(), step: None };
        let reader = process.client.clone().charged_to(process.client.meter(UID, Some(&job)));
        let file = reader.open(b"/file", libc::O_RDONLY, 0).await.expect("opened");
        let began = world.rt.now();
        for _ in 0..100 {
            file.pread(&mut [0; 100], 0).await.expect("read");
        }
        let took_us = (world.rt.now().as_nanos() - began.as_nanos()).div_ceil(1_000);
        assert_eq!(file.pread(&mut [0; 100], 40_000).await.expect("read"), 0);
        // The mount closes a file in these two steps.
        let file = reader.open(b"/file", libc::O_WRONLY, 0).await.expect("opened");
        file.pwrite(b"x", 0).await.expect("written");
        file.write_back().await.expect("sent");
        file.close().await.expect("closed");
        process.client.report_usage().await;

        let (jobs, _) = activity(&world, &process).await;
        assert_eq!([jobs.get(Counter::TimedReads), jobs.get(Counter::CacheHits)], [100, 99]);
        assert!(jobs.get(Counter::TimedFlushes) == 1 && jobs.get(Counter::FlushUs) > 0, "{jobs:?}");
        // The clocks of the client and of the test may drift.
        assert!(jobs.get(Counter::ReadUs).abs_diff(took_us) <= took_us / 20, "{jobs:?} {took_us}");
        world.rt.sleep(Duration::from_secs(30)).await;
        let (later, history) = activity(&world, &process).await;
        assert_eq!(later, Counters::default());
        assert_eq!(history.get(Counter::ReadUs), jobs.get(Counter::ReadUs));
    });
}

#[test]
fn totals_of_jobs_survive_failovers_and_a_power_cut_until_they_expire() {
    in_cluster(4, |world| async move {
        let (observer, mut ranks) = (client(&world).await, Vec::new());
        let total = async || written(&world, &observer, false).await.values().sum::<u64>();
        for rank in 0..12 {
            let (client, job) = (&client(&world).await.client, (rank % 2).to_string());
            let meter = client.meter(UID, Some(&BatchJob { id: job, step: None }));
            ranks.push(client.clone().charged_to(meter));
        }
        for (round, machine) in (1..).zip(&world.machines) {
            for client in &ranks {
                write(client, "/file", 0, &[1; 10]).await;
            }
            // The reports are stored, but their replies are lost.
            (2..14)
                .for_each(|n| world.net.block(&machine.address, &(*format!("client{n}")).into()));
            world.rt.sleep(Duration::from_secs(2)).await;
            kill_and_keep_down(machine);
            world.net.heal_all();
            world.rt.sleep(FAILOVER_TIME * 2).await;
            settle(&world, "all partitions serve", async || total().await >= round * 120).await;
            assert_eq!(total().await, round * 120);
            machine.auto_restart.set(true);
            assert!(world.wait_until_healthy(FAILOVER_TIME * 5).await);
        }
        for client in ranks {
            client.disconnect().await.unwrap();
        }
        world.machines.iter().for_each(|machine| machine.cut_power());
        world.rt.sleep(FAILOVER_TIME * 3).await;
        assert_eq!(total().await, 480);
        let shorten = Command::annex(AnnexChange::JobRetention(10));
        Operator::new(&world).unwrap().execute(&shorten).await.unwrap();
        world.rt.sleep(Duration::from_secs(2)).await;
        assert_eq!(total().await, 0);
    });
}
