//! An update on behalf of a client, whose writes fail once its credential is revoked.

use std::time::Duration;

use coracle_api::Status;
use coracle_store::{Refused, Transaction};

use super::{Attempt, Decision, Policy, Update};

/// A client's credential, with the means to check it.
pub trait Guard {
    /// Calls [`crate::credentials::Trust::guard`] on the member's newest trust.
    fn guard(&self, transaction: &mut Transaction) -> Result<(), Status>;
}

/// Guards every transaction of an update. A revocation makes the transaction conflict, and the next
/// attempt fails with 401 if the revoked credential is the client's.
#[derive(Debug)]
pub struct Guarded<G, U> {
    /// `None` for a caller with nothing to revoke.
    pub client: Option<G>,
    pub update: U,
}

impl<M, G: Guard, U: Update<M>> Update<M> for Guarded<G, U> {
    type Output = U::Output;
    type Call = U::Call;
    type CallResult = U::CallResult;

    const POLICY: Policy = U::POLICY;

    fn decide(
        &mut self,
        attempt: Attempt<'_, M>,
    ) -> Result<Decision<Self::Output, Self::Call>, Status> {
        let mut decision = self.update.decide(attempt)?;
        if let Some(client) = &self.client
            && let Decision::Commit { transaction, .. } | Decision::Prepare(transaction) =
                &mut decision
        {
            client.guard(transaction)?;
        }
        Ok(decision)
    }

    fn contended() -> Status {
        U::contended()
    }

    fn throttle(&mut self, transaction: &Transaction) -> Duration {
        self.update.throttle(transaction)
    }

    fn prepared(&mut self) {
        self.update.prepared();
    }

    fn refused(&mut self, cause: Refused) -> Option<Self::Output> {
        self.update.refused(cause)
    }

    fn call_finished(&mut self, result: Self::CallResult) {
        self.update.call_finished(result);
    }
}
