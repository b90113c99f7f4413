//! Chooses the racing calls. Each process has one task that changes the tree and one that reads it,
//! so that reads continue while a change waits for a recall.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;

use super::calls::Caller;
use super::{ANCESTOR, Race, TREE};
use crate::check::linearizable::Op;
use crate::workload::ClientHost;

/// Renames and links also cross the boundary of a cached tree.
const FILES: [&str; 5] =
    ["/top/tree/a", "/top/tree/b", "/top/tree/d/a", "/top/tree/e/a", "/top/o/a"];
const DIRECTORIES: [&str; 5] =
    ["/top/tree/d", "/top/tree/e", "/top/tree/d", "/top/tree/e", "/top/o"];
/// In a write-back tree, directories also split and move into each other.
const MORE_FILES: [&str; 8] = [
    "/top/tree/a",
    "/top/tree/b",
    "/top/tree/d/a",
    "/top/tree/e/a",
    "/top/tree/d/b",
    "/top/tree/d/c",
    "/top/tree/e/b",
    "/top/tree/d/e/a",
];
const MORE_DIRECTORIES: [&str; 6] =
    ["/top/tree/d", "/top/tree/d", "/top/tree/e", "/top/tree/e", "/top/tree/d/e", "/top/tree/e/d"];
const USERS: [u32; 3] = [0, 1000, 1001];
const MODES: [u32; 7] = [0o777, 0o777, 0o777, 0o755, 0o711, 0o744, 0o700];

/// Runs client processes, one after the other, until the operations are used up.
pub async fn run_host(race: Rc<Race>, host: Rc<ClientHost>) {
    let ctx = &race.ctx;
    while ctx.remaining.get() > 0 {
        let caller = match Caller::connect(&race).await {
            Ok(caller) => Rc::new(caller),
            Err(why) => return ctx.violation(format!("a client cannot connect: {why}")),
        };
        let process = caller.process.clone();
        *host.process.borrow_mut() = Some(process.clone());
        join_all([true, false].map(|changes| process.rt.spawn(run_task(caller.clone(), changes))))
            .await;
        *host.process.borrow_mut() = None;
        ctx.world.kill_client(&process);
        // Kill the tasks that destructors have spawned.
        ctx.world.kill_client(&process);
    }
}

async fn run_task(caller: Rc<Caller>, changes: bool) {
    let (race, ctx) = (&caller.race, &caller.race.ctx);
    while ctx.remaining.get() > 0 {
        ctx.remaining.set(ctx.remaining.get() - 1);
        // Tasks often start when another's change begins or ends. Long pauses let the caches fill.
        let pause = Duration::from_millis(ctx.world.draw(if changes { 1_200 } else { 600 }));
        if ctx.world.one_in(2) {
            ctx.rt().sleep(pause).await;
        } else {
            let _ = ctx.rt().timeout(pause, race.changing.notified()).await;
            ctx.world.sleep_up_to(Duration::from_millis(pick(race, &[0, 4, 20]))).await;
        }
        if changes {
            change(&caller).await;
        }
        let uid = pick(race, &USERS);
        for _ in 0..=ctx.world.draw(3) {
            read(&caller, uid).await;
        }
        ctx.completed.set(ctx.completed.get() + 1);
    }
}

fn pick<T: Copy>(race: &Race, all: &[T]) -> T {
    race.ctx.world.choose(all.to_vec(), 1)[0]
}

fn files(race: &Race) -> &'static [&'static str] {
    if race.names.is_some() { &MORE_FILES } else { &FILES }
}

fn pick_path(race: &Race, all: &[&'static str]) -> &'static str {
    let hot = race.hot.get();
    if all.contains(&hot) && race.ctx.world.one_in(2) { hot } else { pick(race, all) }
}

async fn read(caller: &Caller, uid: u32) {
    let race = &caller.race;
    let (file, directory) =
        (pick_path(race, files(race)), pick_path(race, &[TREE, DIRECTORIES[0], DIRECTORIES[1]]));
    let (op, path) = match race.ctx.world.draw(10) {
        0..=2 => (Op::Stat, file),
        3 => (Op::Stat, directory),
        4..=5 => (Op::List, directory),
        6 => (Op::Access(pick(race, &[1, 2, 4])), pick(race, &[file, directory])),
        _ => (Op::OpenToRead, file),
    };
    caller.call(uid, op, path).await;
}

async fn change(caller: &Caller) {
    let (race, world) = (&caller.race, &caller.race.ctx.world);
    let directories: &[&str] = if race.names.is_some() { &MORE_DIRECTORIES } else { &DIRECTORIES };
    let (file, directory) = (pick_path(race, files(race)), pick_path(race, directories));
    let can_exchange = race.names.is_some() || !world.bfs.personality().lacks_rename_flags;
    let rename =
        |all| Op::Rename { to: pick(race, all), exchange: world.one_in(4) && can_exchange };
    let (op, path) = match world.draw(30) {
        0..=5 => (Op::Create { exclusive: world.one_in(2) }, file),
        6..=8 => (Op::OpenToWrite, file),
        9..=11 => (Op::Unlink, file),
        12..=14 => (rename(files(race)), file),
        15..=16 => (Op::Link(pick(race, files(race))), file),
        17..=19 if race.names.is_none() || world.one_in(2) => (Op::Chmod(pick(race, &MODES)), file),
        17..=19 if race.names.is_some() => {
            return Box::pin(use_own_directory(caller, directory)).await;
        }
        20..=22 => (Op::Mkdir, directory),
        23..=24 => (Op::Rmdir, directory),
        25..=26 => (rename(directories), directory),
        27..=28 => (Op::Chmod(pick(race, &MODES)), directory),
        _ => {
            // These two lock the users out of everything, so they are restored soon. The servers
            // trust the permissions of a write-back tree's ancestors for a second.
            let path = if race.names.is_some() { TREE } else { pick(race, &[ANCESTOR, TREE]) };
            caller.call(0, Op::Chmod(0o700), path).await;
            race.changing.notify_all();
            world.sleep_up_to(Duration::from_millis(200)).await;
            return caller.call(0, Op::Chmod(0o777), path).await;
        }
    };
    race.hot.set(path);
    race.changing.notify_all();
    caller.call(pick(race, &USERS), op, path).await;
    race.changing.notify_all();
}

/// Replaces a directory, and works in it until another client ends its exclusive lease.
async fn use_own_directory(caller: &Caller, directory: &'static str) {
    let (race, uid) = (&caller.race, pick(&caller.race, &USERS));
    let is_inside =
        |path: &&str| path.rsplit_once('/').is_some_and(|(parent, _)| parent == directory);
    let own: Vec<&str> = MORE_FILES.into_iter().filter(is_inside).collect();
    // A rename also clears away the names that have sunk beyond the reach of all paths.
    let to = format!("{TREE}/old{}", race.ctx.new_file()).leak();
    caller.call(0, Op::Rename { to, exchange: false }, directory).await;
    caller.call(uid, Op::Mkdir, directory).await;
    for _ in 0..own.len() * 4 {
        let op = match race.ctx.world.draw(8) {
            0..=2 => Op::Create { exclusive: false },
            3 => Op::Rename { to: pick(race, &own), exchange: false },
            4 => Op::Unlink,
            5 => Op::OpenToRead,
            _ => Op::Stat,
        };
        caller.call(uid, op, pick(race, &own)).await;
    }
}
