//! A directed test of a cluster in which one host loses its locks or has node-local ones. See
//! invariant 10 (fencing).

use std::rc::Rc;
use std::time::Duration;

use bb_server::bfs::Bfs;

use super::file_systems::{connect, contents, text, verify, write};
use crate::world::World;

/// Time for a server to renew its lock.
const RENEWAL_TIME: Duration = Duration::from_secs(3);
/// Time for a running server to detect node-local locks, and for its next start to be refused.
const REFUSAL_TIME: Duration = Duration::from_secs(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// Evicts a server, and then remounts its host with node-local locks. The server must survive the
/// eviction, and must stay out of the cluster until the mount is corrected.
///
/// # Errors
/// A description of the violated guarantee.
pub async fn lose_locks(world: &Rc<World>) -> Result<(), String> {
    let process = connect(world).await?;
    write(&process.client, "/locks", &contents(0)).await?.close().await.map_err(text)?;
    let host = usize::try_from(world.draw(world.joined_machines().count() as u64)).unwrap_or(0);
    let machine = &world.machines[host];
    let server = machine.node().ok_or("a server is not running")?.context().shared.process();

    world.bfs.evict(host);
    world.rt.sleep(RENEWAL_TIME).await;
    let observer = world.bfs.process_on(world.machines.len());
    if !observer.inspect_lock(server).await.map_err(text)?.is_held {
        return Err("an evicted server has not taken its lock again".to_owned());
    }

    world.bfs.remount(host, true);
    world.rt.sleep(REFUSAL_TIME).await;
    let refusal = machine.start_failure().map(|failure| failure.why).unwrap_or_default();
    if machine.is_serving() || !refusal.contains("localflock") {
        return Err(format!("a server with node-local locks is not refused: '{refusal}'"));
    }
    let stopped = world.joined_machines().filter(|machine| !machine.is_serving()).count();
    if stopped > 1 {
        return Err("a server with shared locks has stopped as well".to_owned());
    }
    verify(world, &process.client, "/locks", &contents(0)).await?;

    world.bfs.remount(host, false);
    if !world.wait_until_healthy(RECOVERY_TIMEOUT).await {
        return Err(format!("after the mount was corrected: {}", world.health_problems()));
    }
    world.kill_client(&process);
    Ok(())
}
