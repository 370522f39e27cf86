//! The signer of CertificateSigningRequests.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle::Cluster;
use coracle_api::resources::CERTIFICATE_SIGNING_REQUESTS;
use coracle_api::{Method, ObjectKey, Request, Revision, UserInfo};
use coracle_credentials::tls;
use coracle_server::http::HttpServer;
use rcgen::{CertificateParams, DnType};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use serde_json::{Value, json};
use x509_parser::prelude::GeneralName;

use super::Internals as _;

const CLIENT: &str = "kubernetes.io/kube-apiserver-client";

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

/// A request for a user in one or two groups.
fn request(user: &str, groups: &[&str], hosts: &[&str]) -> rcgen::CertificateSigningRequest {
    let mut params =
        CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = tls::name(user, None);
    for (name, group) in [
        DnType::OrganizationName,
        DnType::CustomDnType(vec![2, 5, 4, 10]),
    ]
    .into_iter()
    .zip(groups)
    {
        params.distinguished_name.push(name, *group);
    }
    params.serialize_request(&tls::new_key().unwrap()).unwrap()
}

/// Creates and approves a request from jane. Returns the status that the signer writes, or the
/// error code.
async fn approved(
    server: &HttpServer,
    name: &str,
    groups: &[&str],
    usage: &str,
) -> Result<Value, u16> {
    let pem = BASE64_STANDARD.encode(request("jane", groups, &["jane.example"]).pem().unwrap());
    let object = json!({
        "metadata": {"name": name},
        "spec": {"request": pem, "signerName": CLIENT, "usages": [usage, "digital signature"], "expirationSeconds": 3600},
        "status": {"conditions": [{"type": "Approved", "status": "True"}]},
    });
    for (method, path) in [
        (Method::Post, REQUESTS.to_owned()),
        (Method::Put, format!("{REQUESTS}/{name}/approval")),
    ] {
        let code = server
            .api
            .respond(Request::new(method, path, UserInfo::admin("admin")).json(object.clone()))
            .await
            .status;
        if code >= 300 {
            return Err(code);
        }
    }
    let key = ObjectKey::new(CERTIFICATE_SIGNING_REQUESTS, "", name);
    let status =
        |view: &coracle_store::View| view.object(&key).unwrap().value(None)["status"].take();
    let is_answered =
        |status: Value| status["certificate"].is_string() || status["conditions"][1].is_object();
    Ok(status(
        &server
            .replica
            .views
            .clone()
            .wait_for(|view| is_answered(status(view)))
            .await
            .unwrap(),
    ))
}

#[tokio::test]
async fn an_approved_request_gets_a_certificate_that_the_api_server_accepts_with_all_its_groups() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let server = cluster.server();
    let status = approved(&server, "jane", &["dev", "ops"], "client auth")
        .await
        .unwrap();
    let pem = BASE64_STANDARD
        .decode(status["certificate"].as_str().unwrap())
        .unwrap();
    let der = CertificateDer::from_pem_slice(&pem).unwrap();
    let roots = server.api.keyring().identity().ca.roots().unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, tls::provider())
        .build()
        .unwrap();
    let after = |seconds| {
        UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + seconds))
    };
    verifier.verify_client_cert(&der, &[], after(0)).unwrap();
    verifier
        .verify_client_cert(&der, &[], after(3601))
        .unwrap_err();
    assert!(
        tls::signed_at(&der) > Revision(0),
        "a revocation before the signing does not end it"
    );
    assert_eq!(
        tls::user_of(&der).unwrap().groups,
        ["dev", "ops", "system:authenticated"]
    );
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
    assert_eq!(
        parsed
            .subject_alternative_name()
            .unwrap()
            .unwrap()
            .value
            .general_names,
        [GeneralName::DNSName("jane.example")]
    );
    assert!(
        parsed
            .key_usage()
            .unwrap()
            .unwrap()
            .value
            .digital_signature()
            && !parsed.is_ca()
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_client_signer_issues_no_master_and_no_ca_certificate() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    assert_eq!(
        approved(
            &cluster.server(),
            "a",
            &["dev", "system:masters"],
            "client auth"
        )
        .await,
        Err(403)
    );
    let status = approved(&cluster.server(), "b", &[], "cert sign")
        .await
        .unwrap();
    assert_eq!(
        status["conditions"][1]["message"],
        "invalid usage for client certificate: cert sign"
    );
    cluster.shutdown().await.unwrap();
}
