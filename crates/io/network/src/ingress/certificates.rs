//! Selects the TLS certificate for the host that a client asks for, from Secrets or else the
//! default.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_store::View;
use parking_lot::RwLock;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::IngressTls;
use super::routes::Routes;
use crate::secrets::certified_key;

/// The certificates by host name, including wildcards.
#[derive(Debug)]
pub(super) struct Certificates {
    provider: Arc<CryptoProvider>,
    default: Arc<CertifiedKey>,
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    hosts: BTreeMap<String, Arc<CertifiedKey>>,
    /// The parsed certificate of each Secret, with its revision.
    read: BTreeMap<ObjectKey, (coracle_api::Revision, Option<Arc<CertifiedKey>>)>,
}

impl Certificates {
    /// Starts with only the default certificate.
    pub(super) fn new(tls: IngressTls) -> Self {
        Self {
            provider: tls.provider,
            default: Arc::new(tls.default),
            state: RwLock::default(),
        }
    }

    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(&self.provider)
    }

    /// Loads the certificates that the routes reference. Returns the unusable Secrets and the
    /// reasons.
    pub(super) fn follow(&self, view: &View, routes: &Routes) -> Vec<(ObjectKey, String)> {
        let mut state = self.state.write();
        let before = std::mem::take(&mut *state);
        let mut wrong = Vec::new();
        for (host, secret) in &routes.secrets {
            let Some(object) = view.object(secret) else {
                continue;
            };
            let known = state.read.get(secret).or_else(|| before.read.get(secret));
            // Parse each revision of a Secret only once. Its error is also returned only once.
            let known = known.filter(|(revision, _)| *revision == object.revision());
            let (revision, key) = match known {
                Some(known) => known.clone(),
                None => match certified_key(&object.value(None)) {
                    Ok(key) => (object.revision(), Some(Arc::new(key))),
                    Err(error) => {
                        wrong.push((secret.clone(), error.to_string()));
                        (object.revision(), None)
                    }
                },
            };
            if let Some(key) = &key {
                state.hosts.insert(host.clone(), Arc::clone(key));
            }
            state.read.insert(secret.clone(), (revision, key));
        }
        wrong
    }

    /// The Secrets that hold a certificate.
    pub(super) fn readable(&self) -> Vec<ObjectKey> {
        let state = self.state.read();
        state
            .read
            .iter()
            .filter(|(_, (_, key))| key.is_some())
            .map(|(secret, _)| secret.clone())
            .collect()
    }

    fn of(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let host = host.to_lowercase();
        let state = self.state.read();
        let wildcard = || {
            host.split_once('.')
                .and_then(|(_, rest)| state.hosts.get(&format!("*.{rest}")))
        };
        state.hosts.get(&host).or_else(wildcard).cloned()
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|host| self.of(host));
        Some(named.unwrap_or_else(|| Arc::clone(&self.default)))
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use rustls::pki_types::PrivateKeyDer;
    use serde_json::json;

    use super::*;
    use crate::testing::{provider, view_of};

    fn encoded(text: &str) -> String {
        base64::engine::general_purpose::STANDARD.encode(text)
    }

    #[test]
    fn a_host_gets_the_certificate_of_its_secret_and_an_invalid_one_is_reported() {
        let private = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let made = rcgen::CertificateParams::new(["shop.example".to_owned()])
            .unwrap()
            .self_signed(&private)
            .unwrap();
        let data =
            json!({"tls.crt": encoded(&made.pem()), "tls.key": encoded(&private.serialize_pem())});
        let secret = |name: &str, data: serde_json::Value| json!({"kind": "Secret", "metadata": {"name": name, "namespace": "shop"}, "data": data});
        let view = view_of(&[
            secret("good", data),
            secret("bad", json!({"tls.crt": encoded("x"), "tls.key": ""})),
        ]);
        let mut routes = Routes::default();
        let key = |name: &str| ObjectKey::new(coracle_api::resources::SECRETS, "shop", name);
        routes.secrets.insert("*.shop.example".into(), key("good"));
        routes.secrets.insert("bad.example".into(), key("bad"));
        routes.secrets.insert("gone.example".into(), key("gone"));
        let provider = provider();
        let der = PrivateKeyDer::try_from(private.serialize_der()).unwrap();
        let default = CertifiedKey::from_der(vec![made.der().clone()], der, &provider).unwrap();
        let certificates = Certificates::new(IngressTls { provider, default });
        let wrong = certificates.follow(&view, &routes);
        assert_eq!(wrong, [(key("bad"), "tls.crt holds no certificate".into())]);
        assert!(
            certificates.of("WWW.shop.example").is_some()
                && certificates.of("shop.example").is_none()
        );
        assert!(certificates.of("bad.example").is_none());
        assert_eq!(certificates.follow(&view, &routes), [], "it is told once");
        assert!(certificates.of("www.shop.example").is_some());
    }

    /// Builds an X.509 version 1 certificate for a public key, in PEM. `openssl x509 -req` produced
    /// these before 3.2.
    fn version_1(public_key: &[u8]) -> String {
        let signer = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let model = rcgen::CertificateParams::new(["shop.example".to_owned()])
            .unwrap()
            .self_signed(&signer)
            .unwrap();
        let fields = |der: &[u8]| {
            let mut fields = Vec::new();
            let mut push = |field: Vec<u8>| fields.push(field);
            yasna::parse_der(der, |reader| {
                reader.read_sequence_of(|field| field.read_der().map(&mut push))
            })
            .unwrap();
            fields
        };
        let sequence = |fields: &[Vec<u8>]| {
            yasna::construct_der(|writer| {
                writer.write_sequence(|sequence| {
                    for field in fields {
                        sequence.next().write_der(field);
                    }
                });
            })
        };
        let mut outer = fields(model.der());
        // Keep the serial number, algorithm, issuer, validity and subject. Drop the version and the
        // extensions.
        let mut signed = fields(&outer[0])[1..6].to_vec();
        signed.push(public_key.to_vec());
        outer[0] = sequence(&signed);
        let text = base64::engine::general_purpose::STANDARD.encode(sequence(&outer));
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    }

    /// Returns the certificates of an Ingress for `shop.example` with this Secret, and any errors.
    fn following(certificate: &str, key: &str) -> (Certificates, String) {
        let data = json!({"tls.crt": encoded(certificate), "tls.key": encoded(key)});
        let view = view_of(&[
            json!({"kind": "Secret", "metadata": {"name": "tls", "namespace": "shop"}, "data": data}),
        ]);
        let mut routes = Routes::default();
        routes.secrets.insert(
            "shop.example".into(),
            ObjectKey::new(coracle_api::resources::SECRETS, "shop", "tls"),
        );
        let made = rcgen::generate_simple_self_signed(["default.example".to_owned()]).unwrap();
        let private = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let default =
            CertifiedKey::from_der(vec![made.cert.der().clone()], private, &provider()).unwrap();
        let certificates = Certificates::new(IngressTls {
            provider: provider(),
            default,
        });
        let complaints = certificates
            .follow(&view, &routes)
            .into_iter()
            .map(|(_, error)| error)
            .collect();
        (certificates, complaints)
    }

    #[tokio::test]
    async fn a_certificate_of_version_1_is_served_with_its_own_key_and_passes_a_probe() {
        use rcgen::PublicKeyData as _;

        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = version_1(&key.subject_public_key_info());
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let (certificates, complaints) = following(&certificate, &key.serialize_pem());
            assert_eq!(complaints, "");
            let expected = certificates.of("shop.example").unwrap();
            let server = rustls::ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[version]);
            let server = server
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(certificates));
            let (near, far) = crate::testing::duplex(1 << 16);
            let far = tokio_util::compat::FuturesAsyncReadCompatExt::compat(far);
            let accepting = tokio_rustls::TlsAcceptor::from(Arc::new(server)).accept(far);
            let probe = coracle_outbound::TlsClient::unverified();
            let connecting = probe.connect(
                "shop.example",
                tokio_util::compat::FuturesAsyncReadCompatExt::compat(near),
            );
            let (client, _server) = tokio::join!(connecting, accepting);
            assert_eq!(
                client.unwrap().get_ref().1.peer_certificates().unwrap(),
                expected.cert
            );
        }
        let (_, complaints) = following(&certificate, &other.serialize_pem());
        assert!(
            complaints.contains("does not belong to the first certificate"),
            "{complaints}"
        );
    }

    #[test]
    fn a_key_that_the_library_cannot_use_is_named_with_the_fix() {
        let public_key = |algorithm: &[u64], curve: Option<&[u64]>, bits: &[u8]| {
            let oid = yasna::models::ObjectIdentifier::from_slice;
            yasna::construct_der(|writer| {
                writer.write_sequence(|info| {
                    info.next().write_sequence(|id| {
                        id.next().write_oid(&oid(algorithm));
                        if let Some(curve) = curve {
                            id.next().write_oid(&oid(curve));
                        }
                    });
                    info.next().write_bitvec_bytes(bits, bits.len() * 8);
                });
            })
        };
        let rsa = |bits: usize| {
            let numbers = yasna::construct_der(|writer| {
                writer.write_sequence(|key| {
                    key.next().write_bigint_bytes(&vec![0xff; bits / 8], true);
                    key.next().write_u32(65_537);
                });
            });
            public_key(&[1, 2, 840, 113_549, 1, 1, 1], None, &numbers)
        };
        let pem = |label: &str| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        for (public_key, label, expected) in [
            (
                public_key(
                    &[1, 2, 840, 10045, 2, 1],
                    Some(&[1, 3, 132, 0, 35]),
                    &[4; 133],
                ),
                "PRIVATE KEY",
                "ECDSA on P-521",
            ),
            (rsa(1024), "PRIVATE KEY", "RSA with 1024 bits"),
            (rsa(8192), "PRIVATE KEY", "RSA with 8192 bits"),
            (rsa(2048), "PRIVATE KEY", "damaged"),
            (rsa(2048), "ENCRYPTED PRIVATE KEY", "is encrypted"),
        ] {
            let (_, complaints) = following(&version_1(&public_key), &pem(label));
            assert!(
                complaints.contains(expected) && complaints.contains("openssl "),
                "{expected}: {complaints}"
            );
        }
    }
}
