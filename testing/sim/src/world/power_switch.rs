//! A fence command that power-cycles a simulated machine.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_server::membership::{FenceCommand, FenceFuture};

use super::World;

/// The default of `delay` under `[fence]`.
const DELAY: Duration = Duration::from_secs(15);
const BOOT_TIME: Duration = Duration::from_secs(20);

impl World {
    /// Gives all future server processes a fence command.
    pub fn enable_fence_command(self: &Rc<Self>) {
        let world = Rc::downgrade(self);
        let start = move |node: &NodeEntry| -> FenceFuture {
            let result = world.upgrade().and_then(|world| world.power_cycle(&node.address));
            Box::pin(std::future::ready(result.ok_or_else(|| "no such host".to_owned())))
        };
        for machine in &self.machines {
            let start = start.clone();
            let create = move || FenceCommand {
                delay: DELAY,
                timeout: DELAY,
                start: Box::new(start.clone()),
            };
            *machine.fence_command.borrow_mut() = Some(Box::new(create));
        }
    }

    /// Whether the servers have a fence command.
    pub fn has_fence_command(&self) -> bool {
        self.first().fence_command.borrow().is_some()
    }

    fn power_cycle(&self, address: &str) -> Option<()> {
        let machine = self.machines.iter().find(|it| *it.address.0 == *address)?.clone();
        self.fenced.borrow_mut().push(machine.number());
        machine.auto_restart.set(false);
        machine.cut_power();
        let boot = self.rt.sleep(BOOT_TIME);
        self.rt.spawn(async move {
            boot.await;
            machine.auto_restart.set(true);
        });
        Some(())
    }
}
