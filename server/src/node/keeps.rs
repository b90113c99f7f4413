//! A shard's part in the keeps of directories.

use bb_proto::Failure;
use bb_proto::keep::{KeepSurvey, KeepSurveyReply};
use bb_proto::meta::{decode, encode};
use bb_transport::{Incoming, Response};

use super::Shard;
use crate::keeps::KeepRegistry;

impl Shard {
    /// The registry of keeps. Only the first shard has it.
    pub(super) fn keep_registry(&self) -> KeepRegistry {
        KeepRegistry {
            ctx: (&self.ctx).into(),
            membership: self.membership().clone(),
            trees: self.tree_registry(),
            runners: self.keep_runners.clone(),
            metadata_bytes_max: self.metadata_bytes_max * u64::from(self.id().count),
        }
    }

    /// Handles `Kind::KeepSurvey`.
    pub(super) fn serve_keep_survey(&self, request: &Incoming) -> Result<Response, Failure> {
        let survey: KeepSurvey = decode(&request.body)?;
        if survey.keep != 0 {
            self.residency.note_keep_walk(survey);
        }
        let mut figures = self.files.kept_reads.figures(&self.ctx.shared.annex());
        figures.extend(self.keep_runners.borrow().values().cloned());
        Ok(Response::body(encode(&KeepSurveyReply::sum(vec![KeepSurveyReply { figures }]))))
    }
}
