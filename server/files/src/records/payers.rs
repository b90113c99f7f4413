//! Finds the user and the directory of a file, for the QoS rules.

use bb_partition::Partition;
use bb_proto::qos::{FilePayer, Payer};
use bb_proto::{Code, Failure, Fid, SessionId};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::Records;

impl Records {
    /// The path of a file that has a record, if it is known.
    #[inline(never)]
    pub fn current_path<'a>(
        &'a self,
        partition: &'a Partition,
        fid: Fid,
    ) -> LocalBoxFuture<'a, Option<Vec<u8>>> {
        boxed(|| async move {
            let record = self.record(partition, fid)?;
            let found = self.ctx.bfs.path_of(&self.bfs_handle(&record.key)).await;
            found.ok().flatten().or_else(|| record.path.as_deref().map(Vec::from))
        })
    }

    pub(crate) async fn payer(
        &self,
        partition: &Partition,
        query: FilePayer,
    ) -> Result<Payer, Failure> {
        let (fid, rules) = (Fid::from(query.fid), self.ctx.shared.rules());
        if rules.stamp().0 < query.stamp {
            return Err(Failure::new(Code::Busy, "this node has older QoS rules"));
        }
        let mut payer = Payer::default();
        if let Some(opener) = self.opens.opener(fid, SessionId(query.session)) {
            (payer.uid, payer.path) = (opener.uid, opener.path_rule);
        } else if let Some(record) = self.record(partition, fid) {
            // An open that was reclaimed after a failover counts for the file's owner.
            let found = self.ctx.bfs.stat(&self.bfs_handle(&record.key)).await;
            payer.uid = found.map_or(0, |attributes| attributes.uid);
        }
        if rules.stamp().has_paths()
            && let Some(path) = self.current_path(partition, fid).await
        {
            payer.path = rules.locate(&path);
        }
        Ok(payer)
    }
}
