//! Asks the leader who writes to a standalone container's data on other nodes.

use futures::future::BoxFuture;
use interfaces::runtime::{DataHolder, RemoteHolders};
use types::writable_data::{Conflict, StartingWriter};
use types::{ErrorCode, Fault, FaultCause};
use wire::v1;

use crate::{MembershipStatus, StatusWatch, leader_calls};

impl RemoteHolders for StatusWatch {
    fn find_holder<'a>(
        &'a self,
        writers: &'a [StartingWriter],
    ) -> BoxFuture<'a, Result<Option<DataHolder>, Fault>> {
        Box::pin(async move {
            let Some((tls, managers)) = self.contact().await else {
                return match self.get_now() {
                    MembershipStatus::None => Ok(None),
                    other => Err(other.not_a_manager()),
                };
            };

            let request = v1::StartingWriters { writers: writers.iter().map(Into::into).collect() };
            let found = match leader_calls::find_data_holder(&tls, &managers, &request).await {
                // A leader of release 0.5 doesn't have the call.
                Err(fault) if fault.code == ErrorCode::Unimplemented => return Ok(None),
                Err(fault) if fault.cause == FaultCause::NodeRemoved => return Ok(None),
                other => other?,
            };
            let starting = writers.get(found.writer as usize).filter(|_| !found.name.is_empty());
            Ok(starting.map(|starting| DataHolder {
                data: starting.writer.data.clone(),
                name: found.name,
                conflict: if found.is_leaving { Conflict::Leaving } else { Conflict::Undeclared },
            }))
        })
    }
}
