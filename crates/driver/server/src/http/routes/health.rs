//! The handlers that describe the cluster's health and its addresses.

use axum::body::Body;
use coracle_routes::table::{
    Explain, GetAddress, GetStatus, ListPorts, ListVerdicts, TrustNetwork,
};
use coracle_routes::types::OpenPorts;
use http::Response;

use super::{Incoming, Outcome, reply};
use crate::http::explain;

impl Incoming<'_> {
    pub(super) async fn get_status(&self) -> Outcome {
        let status = explain::status(self.server, &self.request, self.parameters(GetStatus));
        Ok(reply(GetStatus, &Box::pin(status).await?))
    }

    pub(super) async fn explain(&self) -> Outcome {
        let explanation = explain::why(self.server, &self.request, self.parameters(Explain));
        Ok(reply(Explain, &Box::pin(explanation).await?))
    }

    pub(super) async fn list_verdicts(&self) -> Outcome {
        let scope = self.parameters(ListVerdicts);
        let verdicts = explain::verdicts(self.server, &self.request, scope);
        Ok(reply(ListVerdicts, &Box::pin(verdicts).await?))
    }

    pub(super) fn get_address(&self) -> Response<Body> {
        reply(GetAddress, &self.server.api.cluster_address())
    }

    pub(super) fn trust_network(&self) -> Outcome {
        Ok(reply(TrustNetwork, &self.server.api.trust_networks()?))
    }

    pub(super) fn list_ports(&self) -> Response<Body> {
        let tcp = self.server.open_ports.tcp().into_iter().collect();
        let address = self.server.node_port_address.map(|ip| ip.to_string());
        reply(ListPorts, &OpenPorts { tcp, address })
    }
}
