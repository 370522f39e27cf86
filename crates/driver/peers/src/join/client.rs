//! The joining machine's side of the join protocol.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_credentials::identity::{Identity, certificate_in};
use coracle_credentials::tls::ca_hash;
use coracle_credentials::tls::{CertificateAuthority, provider};
use coracle_disk::{DataDirectory, Life};
use coracle_engine::membership::join_token::JoinToken;
use coracle_http::body::full;
use coracle_http::client::send_once;
use coracle_member_handle::member_file::MemberFile;
use coracle_member_handle::{Error, ErrorKind};
use coracle_routes::Operation;
use coracle_routes::table::{GetCa, Join};
use http::{Request, header};
use http_body_util::{BodyExt as _, Limited};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{Admission, Application, Grant};
use crate::credentials::member_key;
use crate::presence;

/// The timeouts for connecting to the admitting member and for its response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);
/// The maximum response size. It is enough for a thousand members and as many removed ones.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// A name that every API server's certificate contains, whatever its address.
const NAME: &str = "coracle";

/// The options of a joining machine.
#[derive(Clone)]
pub struct JoinOptions {
    /// `HOST:PORT` of any member.
    pub address: String,
    pub token: String,
    pub worker: bool,
}

/// Omits the token, because a host may log its builder.
impl std::fmt::Debug for JoinOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinOptions")
            .field("address", &self.address)
            .field("worker", &self.worker)
            .finish_non_exhaustive()
    }
}

impl JoinOptions {
    /// Returns the address without a URL scheme or trailing slash.
    pub fn host_and_port(&self) -> &str {
        self.address
            .trim_start_matches("https://")
            .trim_end_matches('/')
    }

    fn parsed_token(&self) -> Result<JoinToken, Error> {
        let what = "the join token is malformed: it must begin with C1, and contain \"::\" and a dot; copy the whole token";
        JoinToken::parse(&self.token).ok_or_else(|| Error::new(ErrorKind::Join, what))
    }

    /// Returns whether the token belongs to the cluster of the member in `directory`. An empty
    /// token is accepted, because an existing member needs none to find the others again.
    pub fn is_for(&self, directory: &DataDirectory, member: &MemberFile) -> Result<bool, Error> {
        if self.token.is_empty() {
            return Ok(true);
        }
        let token = self.parsed_token()?;
        let of_worker = member
            .worker
            .as_ref()
            .map(|certificates| certificates.ca.clone());
        let mut hashes = Identity::certificates_of(directory)
            .chain(of_worker)
            .filter_map(|own| ca_hash(&own));
        Ok(hashes.any(|own| own == token.ca))
    }
}

/// Joins a cluster. On success, `directory` is a member's data directory.
pub async fn join(
    options: &JoinOptions,
    directory: &DataDirectory,
    name: String,
    listening: SocketAddr,
) -> Result<MemberFile, Error> {
    let token = options.parsed_token()?;
    let address = options.host_and_port();
    let ca = ca(address, &token).await?;
    let request = rcgen::CertificateParams::default().serialize_request(&member_key(directory)?);
    let application = Application {
        credential: token.credential,
        name,
        addresses: presence::advertised_for(listening),
        request: request
            .and_then(|request| request.pem())
            .map_err(Error::certificate)?,
        worker: options.worker,
    };
    let body = serde_json::to_vec(&application).unwrap_or_default();
    let builder =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let trusted = builder
        .map_err(|e| Error::tls(&e))?
        .with_root_certificates(ca.roots()?)
        .with_no_client_auth();
    let response = send_request(address, trusted, Join, body).await?;
    let damaged = |source| {
        Error::new(ErrorKind::Join, format!("{address} sent an invalid answer")).because(source)
    };
    let Admission {
        id,
        name,
        members,
        grant,
    } = serde_json::from_slice(&response).map_err(damaged)?;
    let (granting, worker) = match &grant {
        Grant::Full(identity) => (certificate_in(identity), None),
        Grant::Worker { certificates, .. } => {
            (Some(certificates.ca.as_str()), Some(certificates.clone()))
        }
    };
    if granting != Some(ca.certificate.as_str()) {
        return Err(Error::new(
            ErrorKind::Join,
            format!("{address} belongs to another cluster than the token"),
        ));
    }
    let mut member_file = MemberFile::joined(id, name, members);
    member_file.worker = worker;
    member_file.write(directory)?;
    coracle_disk::prepare(directory, id, Life::New)?;
    // Write the identity last, because it marks the directory as a member's.
    match grant {
        Grant::Full(identity) => Identity::restore(directory, &identity)?,
        Grant::Worker { pod_range, .. } => drop(Identity::load_or_create(directory, pod_range)?),
    }
    Ok(member_file)
}

/// Fetches the cluster's CA certificate and checks it against the token's hash. The connection is
/// not yet verified, so nothing secret is sent.
async fn ca(address: &str, token: &JoinToken) -> Result<CertificateAuthority, Error> {
    let unverified = coracle_outbound::TlsClient::unverified().config();
    let certificate = send_request(address, unverified, GetCa, Vec::new()).await?;
    let certificate = String::from_utf8_lossy(&certificate).into_owned();
    if ca_hash(&certificate).as_deref() == Some(token.ca.as_str()) {
        return Ok(CertificateAuthority::without_key(certificate));
    }
    let message = format!(
        "{address} is not the token's cluster: its certificate authority differs, so the token was not sent"
    );
    Err(Error::new(ErrorKind::Join, message))
}

/// Sends a request to a member and returns the response body.
async fn send_request<O: Operation<Parameters = ()>>(
    address: &str,
    tls: ClientConfig,
    operation: O,
    body: Vec<u8>,
) -> Result<Vec<u8>, Error> {
    let unreachable = |source: &dyn std::fmt::Display| {
        Error::new(
            ErrorKind::Join,
            format!("cannot reach the cluster at {address}: {source}"),
        )
    };
    let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = connecting
        .unwrap_or_else(|_| Err(io::Error::other("no answer in time")))
        .map_err(|error| {
            let from = presence::advertised_for((Ipv4Addr::UNSPECIFIED, 0).into());
            let from = from
                .first()
                .and_then(|own| own.strip_suffix(":0"))
                .unwrap_or("this machine, which has no network");
            let advice =
                "that machine must accept TCP connections at this port, or name another member";
            Error::new(
                ErrorKind::Join,
                format!("cannot reach the cluster at {address} from {from}: {error}; {advice}"),
            )
        })?;
    let name = ServerName::try_from(NAME).map_err(|e| Error::tls(&e))?;
    let stream = timeout(
        CONNECT_TIMEOUT,
        TlsConnector::from(Arc::new(tls)).connect(name, stream),
    )
    .await;
    let stream = stream
        .map_err(|_| unreachable(&"no answer in time"))?
        .map_err(|error| unreachable(&error))?;
    let exchange = async {
        let mut request = Request::new(full(body.into()));
        *request.method_mut() = O::ROUTE.method.clone();
        *request.uri_mut() = operation.target(&()).parse().unwrap_or_default();
        request
            .headers_mut()
            .insert(header::HOST, header::HeaderValue::from_static(NAME));
        send_once(Box::new(stream), request).await
    };
    let response = timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .map_err(|_| unreachable(&"no answer in time"))?;
    let response = response.map_err(|error| unreachable(&error))?;
    let code = response.status();
    let body = timeout(
        RESPONSE_TIMEOUT,
        Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect(),
    )
    .await;
    let body = body
        .map_err(|_| unreachable(&"no answer in time"))?
        .map_err(|error| unreachable(&error))?
        .to_bytes();
    if code.is_success() {
        return Ok(body.to_vec());
    }
    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = status["message"]
        .as_str()
        .map_or_else(|| format!("{address} answers {code}"), str::to_owned);
    Err(Error::new(ErrorKind::Join, message))
}
