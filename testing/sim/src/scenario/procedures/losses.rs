//! Loses servers for good, at random steps of a procedure.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::workload::RunContext;
use crate::world::Machine;

/// One step in this many is followed by a loss.
const STEPS_PER_LOSS: u64 = 5;

/// The losses of one run.
pub(super) struct Losses {
    ctx: Rc<RunContext>,
    /// The most servers that may count as lost.
    tolerated: usize,
    /// A loss follows within this time, so that it can also fall into the step.
    delay_max: Duration,
    /// The machines that count towards K: the dead ones, and those that have lost a device.
    counted: RefCell<BTreeSet<usize>>,
    /// The machines that never start again.
    dead: RefCell<BTreeSet<usize>>,
    has_ended: Cell<bool>,
}

impl Losses {
    pub(super) fn new(ctx: &Rc<RunContext>, tolerated: usize, delay_max: Duration) -> Rc<Self> {
        Rc::new(Self {
            ctx: ctx.clone(),
            tolerated,
            delay_max,
            counted: RefCell::default(),
            dead: RefCell::default(),
            has_ended: Cell::new(false),
        })
    }

    /// Announces a step of the procedure.
    pub(super) fn step(self: &Rc<Self>, what: impl FnOnce() -> String) {
        self.ctx.log_event(what);
        if self.ctx.world.one_in(STEPS_PER_LOSS) {
            let this = self.clone();
            self.ctx.rt().spawn(async move {
                this.ctx.world.sleep_up_to(this.delay_max).await;
                this.lose_a_server();
            });
        }
    }

    /// Loses as many more servers as are tolerated, and none afterwards.
    pub(super) fn end(&self) {
        for _ in 0..self.tolerated {
            self.lose_a_server();
        }
        self.has_ended.set(true);
    }

    /// Half of the losses hit a primary with the fewest backups, which is the worst case.
    pub(super) fn lose_a_server(&self) {
        let world = &self.ctx.world;
        let map = world.map().unwrap_or_default();
        let weakest = map.partitions.iter().min_by_key(|entry| entry.backups.len());
        let address = weakest.and_then(|entry| map.node(bb_proto::NodeId(entry.primary)));
        let address = address.map(|node| node.address.as_str()).filter(|_| world.one_in(2));
        let mut candidates: Vec<&Rc<Machine>> = world.joined_machines().collect();
        candidates.retain(|machine| address.is_none_or(|address| *address == *machine.address.0));
        if let Some(machine) = world.choose(candidates, 1).pop()
            && self.count(machine)
        {
            self.ctx.log_event(|| format!("{:?} is lost", machine.address));
            machine.cut_power();
            self.bury(machine);
        }
    }

    /// Counts a machine towards K. Returns false if no further loss is tolerated.
    pub(super) fn count(&self, machine: &Machine) -> bool {
        let mut counted = self.counted.borrow_mut();
        let is_tolerated = counted.len() < self.tolerated && !self.has_ended.get();
        if is_tolerated {
            counted.insert(machine.number());
        }
        is_tolerated
    }

    /// Keeps a machine down until it is replaced.
    pub(super) fn bury(&self, machine: &Machine) {
        machine.take_out();
        self.dead.borrow_mut().insert(machine.number());
    }

    pub(super) fn is_dead(&self, machine: &Machine) -> bool {
        self.dead.borrow().contains(&machine.number())
    }

    /// The numbers of the machines that count towards K.
    pub(super) fn counted(&self) -> BTreeSet<usize> {
        self.counted.borrow().clone()
    }

    pub(super) const fn tolerated(&self) -> usize {
        self.tolerated
    }

    pub(super) fn has_struck(&self) -> bool {
        !self.dead.borrow().is_empty()
    }

    /// Whether a server is dead, and the operator is still busy with the procedure.
    pub(super) fn is_unnoticed(&self) -> bool {
        self.has_struck() && !self.has_ended.get()
    }
}
