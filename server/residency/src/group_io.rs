//! The parity group I/O of residency operations, for all nodes or for one slice.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use bb_cluster::ClusterMap;
use bb_context::{Context, Shared};
use bb_pgio::{Limits, PgIo, View};
use bb_proto::ServiceClass;
use bb_transport::LoadReport;

/// The I/O for one set of nodes. Reads are not limited to that set.
pub(super) struct GroupIo {
    /// For sync and compaction. They free space, so they may use the reclaim reserves.
    pub reclaim: PgIo,
    /// For the writes of prestage and packing, at background priority.
    pub background: PgIo,
}

impl GroupIo {
    pub(super) fn new(ctx: &Context, view: &Rc<dyn View>) -> Self {
        let io = |class| {
            let limits = Limits { class, ..Limits::default() };
            PgIo::new(ctx.rt.clone(), ctx.pool.clone(), ctx.caller.clone(), view.clone(), limits)
        };
        Self { reclaim: io(ServiceClass::Reclaim), background: io(ServiceClass::Background) }
    }
}

/// The I/O of each slice that has needed one.
#[derive(Default)]
pub(super) struct SliceIo(RefCell<BTreeMap<String, Rc<GroupIo>>>);

impl SliceIo {
    pub(super) fn get(&self, ctx: &Context, slice: &str) -> Rc<GroupIo> {
        let create = || {
            let view = SliceView { shared: ctx.shared.clone(), slice: slice.into() };
            Rc::new(GroupIo::new(ctx, &(Rc::new(view) as Rc<dyn View>)))
        };
        self.0.borrow_mut().entry(slice.to_owned()).or_insert_with(create).clone()
    }
}

struct SliceView {
    shared: Rc<Shared>,
    slice: Rc<str>,
}

impl View for SliceView {
    fn map(&self) -> Rc<ClusterMap> {
        self.shared.map()
    }

    fn observe_load(&self, report: LoadReport) {
        self.shared.observe_load(report);
    }

    fn refresh(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        View::refresh(&*self.shared)
    }

    fn domains(&self) -> Rc<bb_cluster::Domains> {
        self.shared.domains()
    }

    fn slice(&self) -> Option<Rc<str>> {
        Some(self.slice.clone())
    }
}
