//! The directory of `coracle envtest`, used as controller-runtime's envtest uses it, with the same
//! flags, certificates and health checks.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio_rustls::rustls;

use crate::harness::{Address, Advice, Http, Token, eventually, finish, http_get, program};
use crate::tests;

tests! {
    a_suite_gets_an_api_server_with_its_certificates_and_no_controllers: [],
    a_suite_installs_a_crd_and_its_own_webhook: [],
    controllers_and_fake_nodes_run_when_the_directory_asks_for_them: [],
    a_suite_chooses_its_admission_plugins_and_brings_its_own_tokens: [],
    the_suite_learns_that_its_feature_gates_are_ignored: [],
    an_unknown_flag_stops_the_start_and_the_suite_learns_why: [],
    the_directory_replaces_only_its_own_programs: [],
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn new_ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, new_key()).unwrap()
}

/// A process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// The files and addresses of one suite.
struct Suite {
    home: tempfile::TempDir,
    assets: PathBuf,
    address: Address,
    ports: [u16; 2],
    /// The CAs for servers and for clients.
    servers: CertifiedIssuer<'static, KeyPair>,
    clients: CertifiedIssuer<'static, KeyPair>,
}

fn make_directory(home: &Path, options: &[&str]) -> Command {
    let mut command = program(home);
    command
        .current_dir(home)
        .args(["envtest", "it's assets"])
        .args(options);
    command
}

impl Suite {
    fn new(options: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let address = Address::claim();
        let assets = finish(make_directory(home.path(), options))
            .ok()
            .trim_end()
            .into();
        let ports = [(); 2].map(|()| TcpListener::bind(address.any_port()).unwrap());
        let ports = ports.map(|listener| listener.local_addr().unwrap().port());
        let suite = Self {
            home,
            assets,
            address,
            ports,
            servers: new_ca(),
            clients: new_ca(),
        };
        let (certificate, key) = suite.serving_certificate();
        for (name, text) in [
            ("apiserver.crt", certificate.pem()),
            ("apiserver.key", key.serialize_pem()),
            ("client-ca.crt", suite.clients.pem()),
            ("sa-signer.key", new_key().serialize_pem()),
        ] {
            std::fs::write(suite.home.path().join(name), text).unwrap();
        }
        suite
    }

    fn serving_certificate(&self) -> (rcgen::Certificate, KeyPair) {
        let key = new_key();
        let mut params = CertificateParams::new([self.address.ip.to_string()]).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, "localhost");
        (params.signed_by(&key, &self.servers).unwrap(), key)
    }

    fn etcd_address(&self) -> String {
        format!("{}:{}", self.address.ip, self.ports[0])
    }

    fn url(&self) -> String {
        format!("https://{}:{}/", self.address.ip, self.ports[1])
    }

    fn api_server(&self) -> Command {
        let mut command = Command::new(self.assets.join("kube-apiserver"));
        command.current_dir(self.home.path()).args([
            "--allow-privileged=true",
            "--authorization-mode=RBAC",
            &format!("--bind-address={}", self.address.ip),
            "--cert-dir=.",
            "--client-ca-file=client-ca.crt",
            "--disable-admission-plugins=ServiceAccount",
            &format!("--etcd-servers=http://{}", self.etcd_address()),
            &format!("--secure-port={}", self.ports[1]),
            &format!("--service-account-issuer={}", self.url()),
            "--service-account-key-file=sa-signer.crt",
            "--service-account-signing-key-file=sa-signer.key",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]);
        command
    }

    /// Starts both substitutes, and returns them with an admin client.
    fn start(&self, flags: &[&str]) -> ([Process; 2], Http) {
        let mut etcd = Command::new(self.assets.join("etcd"));
        let urls = ["advertise", "listen"]
            .map(|what| format!("--{what}-client-urls=http://{}", self.etcd_address()));
        let etcd = Process(
            etcd.args(urls)
                .args(["--data-dir=none", "--listen-peer-urls=http://localhost:0"])
                .spawn()
                .unwrap(),
        );
        eventually("etcd is healthy", || {
            http_get(&self.etcd_address(), "/health")
        });
        let server = Process(self.api_server().args(flags).spawn().unwrap());
        let admin = self.client("system:masters");
        let health = eventually("the server answers", || {
            admin.send("GET", "/healthz", "", Vec::new())
        });
        assert_eq!(health.code, 200, "the first response is successful");
        ([etcd, server], admin)
    }

    fn client(&self, group: &str) -> Http {
        let key = new_key();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "jane");
        params
            .distinguished_name
            .push(DnType::OrganizationName, group);
        let certificate = params.signed_by(&key, &self.clients).unwrap().pem();
        let user = json!({"client-certificate-data": STANDARD.encode(certificate), "client-key-data": STANDARD.encode(key.serialize_pem())});
        self.client_as(&user)
    }

    fn client_as(&self, user: &Value) -> Http {
        let cluster = json!({"server": self.url(), "certificate-authority-data": STANDARD.encode(self.servers.pem())});
        let kubeconfig = json!({"clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": user}],
            "contexts": [{"name": "coracle", "context": {"cluster": "c", "user": "u"}}]});
        let path = self.home.path().join("kubeconfig");
        std::fs::write(&path, kubeconfig.to_string()).unwrap();
        Http::new(&path, Token::Admin)
    }

    /// Serves a webhook that rejects everything, on the given runtime.
    fn serve_webhook(&self, runtime: &tokio::runtime::Runtime) -> SocketAddr {
        let (certificate, key) = self.serving_certificate();
        #[expect(
            deprecated,
            reason = "ring stays the provider: see design/dependencies.md"
        )]
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ));
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config.with_single_cert(
            vec![certificate.der().clone()],
            key.serialize_der().try_into().unwrap(),
        );
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind(self.address.any_port()))
            .unwrap();
        let address = listener.local_addr().unwrap();
        let refuse = |request: hyper::Request<Incoming>| async {
            let mut review: Value =
                serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap();
            let uid = review["request"].take()["uid"].take();
            review["response"] =
                json!({"uid": uid, "allowed": false, "status": {"message": "no boats today"}});
            let response = hyper::Response::builder().header("content-type", "application/json");
            Ok::<_, !>(
                response
                    .body(Full::new(Bytes::from(review.to_string())))
                    .unwrap(),
            )
        };
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = hyper_util::rt::TokioIo::new(acceptor.accept(stream).await.unwrap());
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(stream, hyper::service::service_fn(refuse)));
            }
        });
        address
    }
}

#[track_caller]
fn create(client: &Http, path: &str, object: &Value) -> Value {
    let response = client.json("POST", path, object);
    assert_eq!(response.code, 201, "{response:?}");
    response.json()
}

fn deployment() -> Value {
    let labels = json!({"app": "web"});
    json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "web"}]}}}})
}

/// Creates the Boat CRD, and waits until the API server's controller has established it.
fn install_boat_crd(admin: &Http) {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": {"kind": "Boat", "plural": "boats"}, "versions": [version]});
    create(
        admin,
        path,
        &json!({"metadata": {"name": "boats.example.com"}, "spec": spec}),
    );
    eventually("boats are served", || {
        Some(admin.get("/apis/example.com/v1/boats"))
            .filter(|list| list.code == 200)
            .ok_or(())
    });
}

fn a_suite_gets_an_api_server_with_its_certificates_and_no_controllers() {
    let suite = Suite::new(&[]);
    let ([_etcd, mut server], admin) = suite.start(&[]);
    assert_eq!(suite.client("strangers").get(PODS).code, 403);
    assert_eq!(
        admin
            .get("/api/v1/namespaces/default/services/kubernetes")
            .json()["spec"]["clusterIP"],
        "10.0.0.1"
    );

    create(&admin, DEPLOYMENTS, &deployment());
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "absent", "uid": "1"});
    let pod = json!({"metadata": {"name": "p", "ownerReferences": [owner]},
        "spec": {"serviceAccountName": "absent", "containers": [{"name": "c", "image": "web"}]}});
    let pod = create(&admin, PODS, &pod);
    assert_eq!(pod["spec"].get("volumes"), None);
    let node = create(&admin, "/api/v1/nodes", &json!({"metadata": {"name": "n"}}));
    assert_eq!(node["spec"].get("podCIDR"), None);
    // The controllers and the scheduler share one loop, which has now seen the earlier objects.
    install_boat_crd(&admin);
    assert_eq!(
        admin.get(PODS).json()["items"][0]["metadata"],
        pod["metadata"]
    );
    for path in [
        "/apis/apps/v1/replicasets",
        "/api/v1/serviceaccounts",
        "/api/v1/events",
        "/api/v1/namespaces/kube-system/services",
        "/apis/storage.k8s.io/v1/storageclasses",
        "/apis/networking.k8s.io/v1/ingressclasses",
    ] {
        assert_eq!(admin.get(path).json()["items"], json!([]), "{path}");
    }

    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    create(&admin, accounts, &json!({"metadata": {"name": "robot"}}));
    let token = create(
        &admin,
        &format!("{accounts}/robot/token"),
        &json!({"spec": {}}),
    )["status"]["token"]
        .take();
    let claims = URL_SAFE_NO_PAD
        .decode(token.as_str().unwrap().split('.').nth(1).unwrap())
        .unwrap();
    assert_eq!(
        serde_json::from_slice::<Value>(&claims).unwrap()["iss"],
        suite.url()
    );
    let refusal = suite.client_as(&json!({"token": token})).get(PODS);
    assert!(
        refusal.code == 403 && refusal.text.contains("system:serviceaccount:default:robot"),
        "{refusal:?}"
    );

    rustix::process::kill_process(
        rustix::process::Pid::from_child(&server.0),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    assert!(
        eventually("the server has exited", || server
            .0
            .try_wait()
            .unwrap()
            .ok_or(()))
        .success()
    );
    assert!(
        finish(suite.api_server())
            .fails()
            .contains("restart both programs")
    );
}

fn a_suite_installs_a_crd_and_its_own_webhook() {
    let suite = Suite::new(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (_programs, admin) = suite.start(&[]);
    install_boat_crd(&admin);
    let url = format!("https://{}/validate", suite.serve_webhook(&runtime));
    let webhook = json!({"name": "boats.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": STANDARD.encode(suite.servers.pem())},
        "rules": [{"operations": ["CREATE"], "apiGroups": ["example.com"], "apiVersions": ["v1"], "resources": ["boats"]}]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    create(
        &admin,
        path,
        &json!({"metadata": {"name": "boats"}, "webhooks": [webhook]}),
    );
    let boat = json!({"apiVersion": "example.com/v1", "kind": "Boat", "metadata": {"name": "ark"}});
    let refusal = admin
        .json("POST", "/apis/example.com/v1/boats", &boat)
        .status();
    assert!(
        refusal.ends_with("denied the request: no boats today"),
        "{refusal}"
    );
}

fn controllers_and_fake_nodes_run_when_the_directory_asks_for_them() {
    let suite = Suite::new(&[
        "--controllers",
        "--fake-nodes",
        "1",
        "--ignore-flag",
        "feature-gates",
    ]);
    let (_programs, admin) = suite.start(&["--feature-gates=Anything=true"]);
    create(&admin, DEPLOYMENTS, &deployment());
    eventually("the Deployment is ready", || {
        let status = admin.get(&format!("{DEPLOYMENTS}/web")).json()["status"].take();
        if status["readyReplicas"] == 1 {
            Ok(())
        } else {
            Err(status)
        }
    });
}

fn a_suite_chooses_its_admission_plugins_and_brings_its_own_tokens() {
    let suite = Suite::new(&[]);
    let tokens = "opaque,reader,1\nmighty,root,2,\"dev,system:masters\"\n";
    std::fs::write(suite.home.path().join("tokens.csv"), tokens).unwrap();
    let (_programs, admin) = suite.start(&[
        "--disable-admission-plugins=NamespaceLifecycle",
        "--feature-gates=SidecarContainers=true",
        "--token-auth-file=tokens.csv",
    ]);
    let path = "/api/v1/namespaces/absent/configmaps";
    create(&admin, path, &json!({"metadata": {"name": "a"}}));
    for (token, code) in [("mighty", 200), ("opaque", 403), ("other", 401)] {
        let client = suite.client_as(&json!({"token": token}));
        assert_eq!(client.get(path).code, code, "{token}");
    }
    let review = create(
        &admin,
        "/apis/authentication.k8s.io/v1/tokenreviews",
        &json!({"spec": {"token": "opaque"}}),
    );
    assert_eq!(
        review["status"]["user"],
        json!({"username": "reader", "uid": "1", "groups": ["system:authenticated"]})
    );
}

fn the_suite_learns_that_its_feature_gates_are_ignored() {
    let suite = Suite::new(&[]);
    let _running = suite.start(&[]);
    // A second server exits once it has read its flags, so its whole output can be read.
    let mut server = suite.api_server();
    server.arg("--feature-gates=WatchList=true");
    let output = finish(server).fails();
    assert!(
        output.contains("--feature-gates=WatchList=true is ignored"),
        "{output}"
    );
}

fn an_unknown_flag_stops_the_start_and_the_suite_learns_why() {
    let suite = Suite::new(&[]);
    let reason = "--oidc-client-id=suite is not supported";
    let mut server = suite.api_server();
    server.arg("--oidc-client-id=suite");
    let output = finish(server).fails();
    assert!(
        output.contains(reason) && output.contains("--ignore-flag oidc-client-id"),
        "{output}"
    );
    if cfg!(target_os = "linux") {
        let mut discarding = Command::new("sh");
        discarding.args([
            "-c",
            r#"("$0" --help && exec "$0" "$1" --oidc-client-id=suite) 2>/dev/null; exit 3"#,
        ]);
        discarding
            .arg(suite.assets.join("kube-apiserver"))
            .arg("--cert-dir=.")
            .current_dir(suite.home.path());
        let output = finish(discarding).fails();
        assert!(
            output.starts_with(&format!("coracle envtest: {reason}")),
            "{output}"
        );
    }

    let again = Advice::at(&output, "To run without it");
    let again = again.with(r#""it's assets" --ignore-flag oidc-client-id"#);
    let mut command = program(suite.home.path());
    command
        .current_dir(suite.home.path())
        .args(again.arguments());
    finish(command).ok();
    suite.start(&["--oidc-client-id=suite"]);

    let mut asking = Command::new(suite.assets.join("kube-apiserver"));
    asking.arg("--help");
    let help = Advice::at(&finish(asking).ok(), "stands in for this program; see");
    let mut command = program(suite.home.path());
    command.args(help.arguments());
    assert!(finish(command).ok().contains("--ignore-flag"));
}

fn the_directory_replaces_only_its_own_programs() {
    let suite = Suite::new(&[]);
    finish(make_directory(suite.home.path(), &["--controllers"])).ok();
    let etcd = suite.assets.join("etcd");
    std::fs::write(&etcd, "the real one").unwrap();
    assert!(
        finish(make_directory(suite.home.path(), &[]))
            .fails()
            .contains("is another program")
    );
    assert_eq!(std::fs::read_to_string(etcd).unwrap(), "the real one");
}
