//! Compares the CPU time that two binaries spend on a guest's incoming and outgoing requests.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use serde_json::json;

use super::{CLIENTS, Side, each, side_by_side};
use crate::network::{backend_with, own_address, requests_to};
use crate::program::{Node, output};
use crate::wasm::serving::{NODE_PORTS, at, serve_pod, until_answered};
use crate::{Report, Target};

/// The requests that the guest `fetch3` sends for each one that it serves.
const FETCHES: usize = 10;
/// For each row: the guest, the number of requests that it serves, and the number of measured
/// requests per served request.
const GUESTS: [(&str, usize, usize); 3] = [
    ("hello2", 10_000, 1),
    ("hello3", 20_000, 1),
    ("fetch3", 600, FETCHES),
];
const ROWS: [(&str, Target); 3] = [
    (
        "a request to a service of WASI 0.2 through a node port",
        Target::AtMost(1.0),
    ),
    ("the same for WASI 0.3", Target::AtMost(1.0)),
    (
        "a guest's HTTPS request, and a plain one in the baseline",
        Target::AtMost(1.0 / 1.2),
    ),
];

/// Measures both binaries. The guests are built in `scratch`.
pub async fn measure(report: &mut Report, scratch: &Path) -> anyhow::Result<()> {
    let guests = crate::wasm::built(scratch, "benches/guests", "--examples")?.join("examples");
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([own_address()?.to_string()])?;
    let key = PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    #[expect(
        deprecated,
        reason = "ring stays the provider: see docs/design/dependencies.md"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth();
    let mut tls = tls.with_single_cert(vec![cert.der().clone()], key)?;
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let secure = backend_with(Some(Arc::new(tls).into())).await?;
    let plain = backend_with(None).await?;

    side_by_side(report, ROWS, async |program, side, both| {
        let dir = tempfile::tempdir()?;
        let node = Node::up(program, dir.path(), &["--memory"]).await?;
        let authority = json!({"metadata": {"name": "authority"}, "data": {"ca.crt": cert.pem()}});
        node.api.json("POST", "/api/v1/namespaces/default/configmaps", &authority).await?;
        let (server, annotations) = match side {
            Side::Measured => {
                (format!("https://{secure}"), json!({"coracle.dev/tls-ca-certificates": "configmap/authority"}))
            }
            Side::Baseline => (format!("http://{plain}"), json!({})),
        };
        let mut times = [0.0; ROWS.len()];
        let ports = NODE_PORTS.skip(side as usize * GUESTS.len());
        for ((time, (name, requests, factor)), port) in times.iter_mut().zip(GUESTS).zip(ports) {
            let image = format!("example.com/{name}:1");
            output(node.command().args(["image", "import", &image]).arg(guests.join(name).with_extension("wasm")))?;
            let env = json!([{"name": "SERVER", "value": server}, {"name": "TIMES", "value": FETCHES.to_string()}]);
            let pod = json!({
                "metadata": {"name": name, "labels": {"app": name}, "annotations": annotations},
                "spec": {"containers": [{"name": "main", "image": image, "env": env}]},
            });
            serve_pod(&node.api, &pod, port).await?;
            until_answered(at(port)).await?;
            // Warm up while the node optimizes the guest's code.
            requests_to(at(port), CLIENTS, requests / 2, true).await?;
            node.until_idle().await?;
            *time = each(&node, both, requests * factor, requests_to(at(port), CLIENTS, requests, true)).await?;
        }
        Ok(times)
    })
    .await
}
