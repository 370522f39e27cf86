//! Outgoing HTTP requests from guests. They use the host's dialer, and never the operating system
//! directly.

mod client;
mod connections;

use std::sync::{Arc, Weak};

use coracle_api::annotations::outgoing::Transport;
use coracle_http::buffers::UNSENT_BYTES_MAX;
use coracle_telemetry::outgoing_span;
use futures_util::FutureExt as _;
use http::header::CONTENT_LENGTH;
use http::uri::Scheme;
use http::{Request, Response};
use http_body_util::BodyExt;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody, WasiHttpHooks};

pub(crate) use self::client::HttpClient;
use self::connections::{Connections, Origin, READ_AHEAD_BYTES};
use crate::wasi::sockets::GuestNetwork;

/// The maximum length of a request's host, in bytes. This fits the longest DNS name with its
/// trailing dot.
pub(crate) const HOST_MAX: usize = 254;

type Worker = Box<dyn Future<Output = Result<(), Error>> + Send>;
type Sent = Result<(Response<WasiBody>, Worker), Error>;

impl WasiHttpHooks for GuestNetwork {
    /// Inside a cluster, a URL without a scheme means plain HTTP.
    fn default_scheme(&mut self) -> Option<Scheme> {
        Some(Scheme::HTTP)
    }

    /// A request is charged for a chunk of this size. `whole_writes.rs` splits larger writes.
    fn p3_outgoing_body_chunk_size(&mut self) -> usize {
        UNSENT_BYTES_MAX
    }

    fn send_request(
        &mut self,
        mut request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _response_failed: Worker,
    ) -> Box<dyn Future<Output = Sent> + Send> {
        // The span must begin here, because wasmtime polls the future in another task.
        let mut span = outgoing_span(&mut request);
        let sending = send(self.clone(), request, options.unwrap_or_default());
        Box::new(sending.map(move |sent| match sent {
            Ok((response, worker)) => Ok((span.end_with(response, BodyExt::boxed_unsync), worker)),
            Err(error) => {
                span.fail("no_response");
                Err(error)
            }
        }))
    }
}

async fn send(net: GuestNetwork, mut request: Request<WasiBody>, options: RequestOptions) -> Sent {
    let timeouts = [
        options.connect_timeout,
        options.first_byte_timeout,
        options.between_bytes_timeout,
    ];
    for timeout in timeouts.into_iter().flatten() {
        net.host().timer_set(timeout);
    }
    if let Some(component) = &net.platform.hosts.component {
        let (mut head, body) = request.into_parts();
        let route = component
            .routing
            .router
            .outgoing(component.index, &mut head)
            .map_err(|reason| {
                net.platform.log.line(&format!("coracle: {reason}"));
                Error::HttpRequestDenied
            })?;
        request = Request::from_parts(head, body);
        if let Some(route) = route {
            // The permit also stops a component that calls itself endlessly.
            let permit = net.pod.socket().ok_or(Error::ConnectionLimitReached)?;
            let running = component
                .routing
                .running
                .get()
                .and_then(Weak::upgrade)
                .ok_or(Error::ConnectionRefused)?;
            let response =
                client::within_timeouts(running.call(route, request), options, permit).await?;
            return Ok((response, Box::new(std::future::ready(Ok(())))));
        }
    }
    let (to, is_tls) = client::destination(request.uri())
        .filter(|(to, _)| to.host.len() <= HOST_MAX)
        .ok_or(Error::HttpRequestUriInvalid)?;
    let transport = if is_tls {
        Transport::Https
    } else {
        Transport::Http
    };
    // The list of allowed hosts does not apply to the pod's own addresses.
    if !net.is_own(&to.host)
        && !net
            .platform
            .hosts
            .allows_request(transport, &to.host, to.port)
    {
        return Err(Error::HttpRequestDenied);
    }
    // A request holds host buffers, so it counts toward the same limit as a socket.
    let permit = net.pod.socket().ok_or(Error::ConnectionLimitReached)?;
    let client = net.platform.http.get_or_init(|| {
        let connections = Connections::new(
            Arc::clone(net.host()),
            net.uid().clone(),
            net.pod.files.clone(),
            Arc::clone(&net.memory),
        );
        HttpClient::new(connections, net.io.clone())
    });
    let origin = Origin {
        to: to.clone(),
        is_tls,
    };
    match client.send(origin, request, options, permit).await {
        // The client drives the connection, because it outlives the request.
        Ok(response) => Ok((
            charge_read_ahead(&net, response)?,
            Box::new(std::future::ready(Ok(()))),
        )),
        Err(failure) => {
            if let Some(reason) = failure.explanation {
                net.platform.log.line(&format!(
                    "coracle: the request to https://{}:{} failed: {reason}",
                    to.host, to.port
                ));
            }
            Err(failure.error)
        }
    }
}

/// Charges what the node reads ahead of the guest, until the response's body is dropped.
fn charge_read_ahead(
    net: &GuestNetwork,
    response: Response<WasiBody>,
) -> Result<Response<WasiBody>, Error> {
    let length = response.headers().get(CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes = u64::from(READ_AHEAD_BYTES).min(length.unwrap_or(u64::MAX));
    let charge = net.memory.buffers().connect(bytes).map_err(|error| {
        let line = format!("coracle: there is no memory for a response: {error}");
        net.platform.log.line(&line);
        Error::ConnectionLimitReached
    })?;
    let keep_charge = move |error| {
        let _charge = &charge;
        error
    };
    Ok(response.map(|body| body.map_err(keep_charge).boxed_unsync()))
}
