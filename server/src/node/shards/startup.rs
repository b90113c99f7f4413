//! The messages with which the shards of a node start together.
//!
//! 1. All shards replay their rings at once, and report their devices to the first.
//! 2. The first shard checks the node as a whole, begins the incarnation and tells the others.
//! 3. All shards recover their devices, and report that they are ready.
//! 4. The first shard joins the cluster.
//!
//! No shard changes its state before step 3, so a start that is refused loses nothing.

use bb_blockstore::Superblock;
use bb_cluster::ClusterMap;
use bb_proto::{Incarnation, NodeId, Tick};
use futures_channel::oneshot;

use crate::node::StartError;

/// The data devices of one or more shards.
#[derive(Default)]
pub(crate) struct FoundDevices {
    pub superblocks: Vec<Superblock>,
    /// The name and error of each device that cannot be used.
    pub unusable: Vec<(String, String)>,
}

/// The result of step 2.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub map: ClusterMap,
    pub tick: Tick,
    pub chunk: bb_pgio::ChunkSize,
}

type Report<T> = Result<T, StartError>;

/// A shard's ends of the channels.
pub(crate) enum Startup {
    First(Vec<OtherShard>),
    Other(FirstShard),
}

/// The first shard's channels to another one.
pub(crate) struct OtherShard {
    found: oneshot::Receiver<Report<FoundDevices>>,
    admitted: Option<oneshot::Sender<Admitted>>,
    ready: oneshot::Receiver<Report<()>>,
}

/// Another shard's channels to the first one.
pub(crate) struct FirstShard {
    found: Option<oneshot::Sender<Report<FoundDevices>>>,
    admitted: oneshot::Receiver<Admitted>,
    ready: oneshot::Sender<Report<()>>,
}

impl Startup {
    /// The ends of each shard, in order.
    pub(super) fn for_node(shards: u32) -> Vec<Self> {
        let pair = |_| {
            let ((found, at_found), (admitted, at_admitted)) =
                (oneshot::channel(), oneshot::channel());
            let (ready, at_ready) = oneshot::channel();
            let other = OtherShard { found: at_found, admitted: Some(admitted), ready: at_ready };
            (other, Self::Other(FirstShard { found: Some(found), admitted: at_admitted, ready }))
        };
        let (others, mut all): (Vec<_>, Vec<_>) = (1..shards).map(pair).unzip();
        all.insert(0, Self::First(others));
        all
    }

    /// Reports an error to the first shard, which returns it for the node. Returns the error that
    /// this shard returns.
    pub(crate) fn fail(self, error: StartError) -> StartError {
        let Self::Other(first) = self else { return error };
        match first.found {
            Some(found) => drop(found.send(Err(error))),
            None => drop(first.ready.send(Err(error))),
        }
        StartError::OtherShard
    }

    /// Ends step 3. On the first shard, it waits for the others.
    pub(crate) async fn finish(self) -> Result<(), StartError> {
        match self {
            Self::First(others) => {
                for other in others {
                    other.ready.await.map_err(|_| StartError::OtherShard)??;
                }
                Ok(())
            }
            Self::Other(first) => first.ready.send(Ok(())).map_err(|_| StartError::OtherShard),
        }
    }
}

impl OtherShard {
    /// Waits for the shard's step 1, and adds its devices to `all`.
    pub(crate) async fn add_devices(&mut self, all: &mut FoundDevices) -> Result<(), StartError> {
        let found = (&mut self.found).await.map_err(|_| StartError::OtherShard)??;
        all.superblocks.extend(found.superblocks);
        all.unusable.extend(found.unusable);
        Ok(())
    }

    pub(crate) fn admit(&mut self, admitted: Admitted) {
        // A shard that is gone fails step 3.
        if let Some(sender) = self.admitted.take() {
            drop(sender.send(admitted));
        }
    }
}

impl FirstShard {
    /// Ends step 1, and waits for step 2.
    pub(crate) async fn report(&mut self, found: FoundDevices) -> Result<Admitted, StartError> {
        drop(self.found.take().map(|sender| sender.send(Ok(found))));
        (&mut self.admitted).await.map_err(|_| StartError::OtherShard)
    }
}
