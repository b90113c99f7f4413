//! Asks a group's home for its current members. A rebuild changes them, and a reader's descriptor
//! may come from an old stub or fragment map. See invariant 5 (member identity).

use bb_proto::meta::{self, PgStatus, PgStatusReply};
use bb_proto::{Code, Kind, Member, PgDescriptor, PgId, Reader};
use bb_transport::{CallError, Outgoing};

use crate::io::{PgIo, Primary, while_current};

/// Home's answer to a reader that has too few blocks.
pub(crate) enum HomeAnswer {
    /// The group has these members, which differ from the reader's.
    Moved(Vec<Member>),
    /// Home knows no other members, or can never tell.
    Unchanged,
    /// Home did not answer. It may do so later.
    Unavailable,
}

impl PgIo {
    pub(crate) async fn ask_home(&self, pg: PgId, known: &[Member]) -> HomeAnswer {
        let primary = Primary::of(&self.view.map(), pg.home);
        let (address, fence) = match &primary {
            Primary::At { address, config, .. } => (address, *config),
            Primary::Down => return HomeAnswer::Unavailable,
            Primary::Lost => return HomeAnswer::Unchanged,
        };
        let body = meta::encode(&PgStatus { pgs: vec![pg.into()], resolve: false, epoch: 0 });
        let request =
            Outgoing::new(Kind::PgStatus, self.limits.class, self.limits.get_timeout, body);
        let call = self.caller.call(address, request.to(pg.home.0, fence));
        let is_current = || primary.is_still(&self.view.map(), pg.home);
        let reply = match while_current(&self.rt, &*self.view, call, is_current).await {
            Ok(reply) => reply,
            Err(CallError::Refused(failure, _))
                if !matches!(failure.kind(), Code::Busy | Code::Fenced) =>
            {
                return HomeAnswer::Unchanged;
            }
            Err(_) => return HomeAnswer::Unavailable,
        };
        let entry =
            meta::decode::<PgStatusReply>(&reply.body).ok().and_then(|mut r| r.entries.pop());
        let descriptor =
            entry.and_then(|entry| PgDescriptor::decode(&mut Reader::new(&entry.descriptor)).ok());
        match descriptor.as_ref().map(PgDescriptor::members) {
            Some(members) if members.len() == known.len() && members != known => {
                HomeAnswer::Moved(members.to_vec())
            }
            _ => HomeAnswer::Unchanged,
        }
    }
}
