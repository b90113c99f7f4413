//! The calls of other crates that one part of the service serves by itself.

use std::rc::Rc;

use bb_partition::{Partition, PartitionHost};
use bb_proto::{Failure, Fid};
use bb_transport::{Incoming, Response};

use super::FileService;

impl FileService {
    /// Whether the file is known to be open for writing.
    pub fn has_writer(&self, fid: Fid) -> bool {
        self.opens.has_writer(fid)
    }

    /// Takes the overwritten files that have new data, and were closed at least a second ago.
    pub fn take_overwritten(&self) -> Vec<(Rc<Partition>, Fid)> {
        self.overwritten.take_overwritten()
    }

    /// Handles `Kind::Rotation`.
    pub fn serve_rotation(
        &self,
        host: &Rc<PartitionHost>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        self.successors.serve_rotation(host, request)
    }
}
