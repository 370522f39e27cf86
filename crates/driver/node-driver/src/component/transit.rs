//! Makes a call's request and reply suffer the network faults of a cluster under virtual time. In
//! any other cluster, both arrive at once.

use coracle_network::dialer::connect_for_call;
use coracle_network::faults::CallConnection;
use coracle_runtime_wasm::CallError;

use super::attempts::Attempts;
use super::remote::REPLY_GRACE;

/// An attempt whose request has reached its pod.
pub(super) struct Transit(Option<CallConnection>);

impl Transit {
    /// Waits until the request has reached the current pod. A lost request ends the call, as a
    /// Service's client also gets no other endpoint after a timeout.
    pub(super) async fn request(attempts: &Attempts<'_>) -> Result<Self, CallError> {
        let mut connection = connect_for_call(&attempts.context().plane, attempts.pod());
        if let Some(connection) = &mut connection {
            let sent = connection.request(attempts.time_left()).await;
            sent.map_err(|lost| attempts.unavailable(format!("the request was lost: {lost}")))?;
        }
        Ok(Self(connection))
    }

    /// Waits until the pod's reply has reached the caller.
    pub(super) async fn reply(self, attempts: &Attempts<'_>) -> Result<(), CallError> {
        let Some(mut connection) = self.0 else {
            return Ok(());
        };
        let time_left = attempts.time_left();
        let timeout = time_left.map(|left| left.saturating_add(REPLY_GRACE));
        let received = connection.reply(timeout).await;
        received.map_err(|lost| CallError::unknown(format!("the reply was lost: {lost}")))
    }
}
