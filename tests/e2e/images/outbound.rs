//! A member in a network with a proxy or with private registries, and the names by which clients
//! reach a member.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};

use serde_json::json;
use tokio_rustls::rustls;

use crate::harness::{Cluster, Options, digest, eventually, program, test_guest};
use crate::tests;

tests! {
    pulls_webhooks_and_guests_go_through_the_proxy_but_not_to_the_machine_itself: [WasmTargets],
    registries_with_their_own_certificates_and_paths_are_configured_as_for_k3s: [],
    the_certificate_has_the_host_name_and_gets_further_names_at_a_later_start: [Kubectl, Program("uname")],
}

/// Starts a proxy that responds to plain requests itself and rejects tunnels. Returns its URL, and
/// the first line of each request.
fn proxy() -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    let url = format!("http://{}", listener.local_addr().expect("it listens"));
    let seen = Arc::new(Mutex::new(String::new()));
    let log = Arc::clone(&seen);
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().take(100) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(request) = head.first() else {
                continue;
            };
            log.lock().unwrap().push_str(request);
            let status = if request.starts_with("CONNECT") {
                "403 Forbidden"
            } else {
                "200 OK"
            };
            let _ = write!(
                client,
                "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 7\r\n\r\nproxied"
            );
        }
    });
    (url, seen)
}

fn pulls_webhooks_and_guests_go_through_the_proxy_but_not_to_the_machine_itself() {
    let (url, seen) = proxy();
    let seen = || seen.lock().unwrap().clone();
    let mut cluster = Cluster::not_started();
    let mut member = program(cluster.directory());
    member
        .env("HTTP_PROXY", &url)
        .env("HTTPS_PROXY", &url)
        .env_remove("NO_PROXY")
        .env_remove("no_proxy");
    let listen = format!("{}:0", cluster.ip());
    cluster.run_program(member, &["up", "--listen", &listen]);

    std::fs::write(cluster.path("caller.wasm"), test_guest("caller")).expect("a file is written");
    cluster
        .coracle(&["image", "import", "test/caller:v1", "caller.wasm"])
        .ok();
    let urls = [
        "http://192.0.2.1/plain?a=1",
        "https://192.0.2.2/",
        "http://169.254.169.254/credentials",
        "https://kubernetes.default.svc/version",
    ];
    let container = json!({"name": "main", "image": "test/caller:v1", "args": urls});
    cluster.create(
        "pod/caller",
        json!({"spec": {"restartPolicy": "Never", "containers": [container]}}),
    );
    eventually("the guest's first request reaches the proxy", || {
        if seen().contains("GET http://192.0.2.1/plain?a=1 ") {
            Ok(())
        } else {
            Err(seen())
        }
    });
    cluster.wait(
        "the guest has exited",
        "/api/v1/namespaces/default/pods/caller",
        |pod| pod["status"]["phase"] == "Succeeded",
    );
    let log = cluster.logs("caller");
    assert!(
        log.contains("200 proxied") && log.contains("gitVersion"),
        "{log}"
    );
    assert!(
        log.contains("refused a tunnel to 192.0.2.2:443: 403 Forbidden"),
        "{log}"
    );

    cluster.create_pod("remote", "192.0.2.3/web:1", json!({}));
    cluster.create_pod("metadata", "169.254.169.254/web:1", json!({}));
    eventually("both pulls have failed", || {
        let events = cluster.events("reason=Failed");
        let have_failed = events.contains("refused a tunnel to 192.0.2.3:443")
            && events.contains("no pod may connect");
        if have_failed { Ok(()) } else { Err(events) }
    });

    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]});
    let webhook = json!({"name": "check.example.com", "clientConfig": {"url": "https://192.0.2.4/admit"},
        "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "check"}, "webhooks": [webhook]});
    cluster.apply(&configuration.to_string());
    let refusal = cluster.try_create("secret/checked", json!({})).json()["message"].to_string();
    assert!(
        refusal.contains("refused a tunnel to 192.0.2.4:443"),
        "{refusal}"
    );

    assert!(
        !seen().contains("169.254") && !seen().contains("kubernetes"),
        "{}",
        seen()
    );
}

/// The smallest command: a module whose `_start` returns.
const MODULE: &[u8] =
    b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x07\x0a\x01\x06_start\0\0\x0a\x04\x01\x02\0\x0b";

/// Returns a self-signed certificate for 127.0.0.1.
fn self_signed(is_ca: rcgen::IsCa) -> rcgen::CertifiedKey<rcgen::KeyPair> {
    let signing_key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key is generated");
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])
        .expect("an address is a valid subject name");
    params.is_ca = is_ca;
    rcgen::CertifiedKey {
        cert: params.self_signed(&signing_key).expect("it is signed"),
        signing_key,
    }
}

/// Starts an HTTPS registry with one image under `root`, and returns its host. With `client`, it
/// requires that client certificate.
#[expect(
    deprecated,
    reason = "ring stays the provider: see design/dependencies.md"
)]
fn registry(
    own: &rcgen::CertifiedKey<rcgen::KeyPair>,
    root: &'static str,
    client: Option<&rcgen::Certificate>,
) -> String {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = client.map_or_else(
        rustls::server::WebPkiClientVerifier::no_client_auth,
        |client| {
            let mut roots = rustls::RootCertStore::empty();
            roots
                .add(client.der().clone())
                .expect("it is a certificate");
            let builder = rustls::server::WebPkiClientVerifier::builder_with_provider(
                roots.into(),
                Arc::clone(&provider),
            );
            builder.build().expect("there is a root")
        },
    );
    let key = own
        .signing_key
        .serialize_der()
        .try_into()
        .expect("it is a key");
    let config =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config
        .expect("ring supports the TLS versions")
        .with_client_cert_verifier(verifier);
    let config = Arc::new(
        config
            .with_single_cert(vec![own.cert.der().clone()], key)
            .expect("the key matches the certificate"),
    );
    let blob = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len()});
    let manifest = json!({"schemaVersion": 2, "config": blob("application/vnd.wasm.config.v0+json", b"{}"),
        "layers": [blob("application/wasm", MODULE)]});
    let contents = [
        (
            format!("{root}/app/manifests/1"),
            manifest.to_string().into_bytes(),
        ),
        (
            format!("{root}/app/blobs/{}", digest(b"{}")),
            b"{}".to_vec(),
        ),
        (
            format!("{root}/app/blobs/{}", digest(MODULE)),
            MODULE.to_vec(),
        ),
    ];
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    let host = listener.local_addr().expect("it listens").to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten().take(100) {
            let connection =
                rustls::ServerConnection::new(Arc::clone(&config)).expect("the settings are valid");
            let mut stream = rustls::StreamOwned::new(connection, socket);
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let path = head.split([' ', '?']).nth(1).unwrap_or_default();
            let Some((_, body)) = contents.iter().find(|(known, _)| known == path) else {
                continue;
            };
            let head = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                body.len()
            );
            let _ = stream.write_all(&[head.as_bytes(), body].concat());
        }
    });
    host
}

fn registries_with_their_own_certificates_and_paths_are_configured_as_for_k3s() {
    // `openssl req -x509` marks its certificate as a CA.
    let server = self_signed(rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
    let client = self_signed(rcgen::IsCa::NoCa);
    let pinned = registry(&server, "/v2", None);
    let cache = registry(&server, "/v2/cache", None);
    let mutual = registry(&server, "/v2", Some(&client.cert));
    let mut cluster = Cluster::not_started().in_memory();
    cluster.write("server.crt", &server.cert.pem());
    cluster.write("client.crt", &client.cert.pem());
    cluster.write("client.key", &client.signing_key.serialize_pem());
    let ca_file = cluster.path("server.crt");
    // The registries' own names lead to closed ports, so only the mirrors can answer.
    let file = json!({
        "mirrors": {
            "localhost:1": {"endpoint": [format!("https://{pinned}")]},
            "localhost:2": {"endpoint": [format!("https://{cache}/v2/cache")]},
            "localhost:3": {"endpoint": ["127.0.0.1:1", format!("https://{mutual}")]},
        },
        "configs": {
            pinned: {"tls": {"ca_file": ca_file}},
            mutual: {"tls": {"ca_file": ca_file, "cert_file": cluster.path("client.crt"), "key_file": cluster.path("client.key")}},
            "*": {"tls": {"insecure_skip_verify": true}},
        },
    });
    cluster.write("registries.yaml", &file.to_string());
    let listen = format!("{}:0", cluster.ip());
    let file = cluster.path("registries.yaml").display().to_string();
    cluster.start(&["--listen", &listen, "--registries", &file]);
    for port in 1..=3 {
        let name = format!("app-{port}");
        cluster.create_pod(
            &name,
            &format!("localhost:{port}/app:1"),
            json!({"restartPolicy": "Never"}),
        );
        let path = format!("/api/v1/namespaces/default/pods/{name}");
        cluster.wait("the pod has run", &path, |pod| {
            pod["status"]["phase"] == "Succeeded"
        });
    }
}

fn the_certificate_has_the_host_name_and_gets_further_names_at_a_later_start() {
    let host = Command::new("uname")
        .arg("-n")
        .output()
        .expect("uname runs")
        .stdout;
    let host = String::from_utf8_lossy(&host).trim().to_lowercase();
    let mut cluster = Cluster::with(&Options {
        arguments: &["--name", "shed"],
        ..Options::default()
    });
    let as_name = |name: &str| format!("--tls-server-name {name} get --raw /version");
    // A host name that is not a valid DNS name cannot be in a certificate.
    if rustls::pki_types::DnsName::try_from(host.as_str()).is_ok() {
        cluster.kubectl(&as_name(&host));
    }
    cluster.kubectl(&as_name("shed"));
    assert!(
        cluster
            .kubectl_fails(&as_name("api.example.com"))
            .contains("not api.example.com")
    );

    cluster.signal("TERM");
    let refusal = cluster
        .coracle(&["up", "--memory", "--tls-san", "https://api.example.com"])
        .fails();
    assert!(
        refusal.contains("neither a DNS name nor an IP address"),
        "{refusal}"
    );
    cluster.start(&[
        "--tls-san",
        "API.example.com,198.51.100.7",
        "--tls-san",
        "*.example.org",
    ]);
    for name in ["api.example.com", "198.51.100.7", "a.example.org", "shed"] {
        cluster.kubectl(&as_name(name));
    }
}
