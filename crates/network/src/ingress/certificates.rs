//! Certificates of hosts, out of Secrets: the one that a client asks for by name, or the default one.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use coracle_api::ObjectKey;
use coracle_store::View;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::IngressTls;
use super::routes::Routes;
use crate::trust::certified_key;

/// The certificates by host, as `find` knows hosts.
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
    /// Without any but the default one.
    pub(super) fn new(tls: IngressTls) -> Self {
        Self { provider: tls.provider, default: Arc::new(tls.default), state: RwLock::default() }
    }

    /// The ciphers that the certificates are used with.
    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(&self.provider)
    }

    /// Reads those that the rules name; gives the Secrets that hold none, and why.
    pub(super) fn follow(&self, view: &View, routes: &Routes) -> Vec<(ObjectKey, String)> {
        let mut state = self.state.write().expect("nothing panics while it holds the lock");
        let before = std::mem::take(&mut *state);
        let mut wrong = Vec::new();
        for (host, secret) in &routes.secrets {
            let Some(object) = view.object(secret) else { continue };
            let known = state.read.get(secret).or_else(|| before.read.get(secret));
            let known = known.filter(|(revision, _)| *revision == object.revision());
            let (revision, key) = match known {
                Some(known) => known.clone(),
                None => match certified_key(&object.value(None), &self.provider) {
                    Ok(key) => (object.revision(), Some(Arc::new(key))),
                    Err(why) => {
                        wrong.push((secret.clone(), why));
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
        let state = self.state.read().expect("nothing panics while it holds the lock");
        state.read.iter().filter(|(_, (_, key))| key.is_some()).map(|(secret, _)| secret.clone()).collect()
    }

    fn of(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let (host, state) = (host.to_lowercase(), self.state.read().expect("nothing panics while it holds the lock"));
        let wildcard = || host.split_once('.').and_then(|(_, rest)| state.hosts.get(&format!("*.{rest}")));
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
    fn a_host_has_the_certificate_of_its_secret_and_what_is_none_is_told() {
        let private = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let made = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap().self_signed(&private).unwrap();
        let data = json!({"tls.crt": encoded(&made.pem()), "tls.key": encoded(&private.serialize_pem())});
        let secret = |name: &str, data: serde_json::Value| json!({"kind": "Secret", "metadata": {"name": name, "namespace": "shop"}, "data": data});
        let view = view_of(&[secret("good", data), secret("bad", json!({"tls.crt": encoded("x"), "tls.key": ""}))]);
        let mut routes = Routes::default();
        let key = |name: &str| ObjectKey::new(coracle_api::resources::SECRETS, "shop", name);
        routes.secrets.insert("*.shop.example".into(), key("good"));
        routes.secrets.insert("bad.example".into(), key("bad"));
        routes.secrets.insert("gone.example".into(), key("gone"));
        let (provider, der) = (provider(), PrivateKeyDer::try_from(private.serialize_der()).unwrap());
        let default = CertifiedKey::from_der(vec![made.der().clone()], der, &provider).unwrap();
        let certificates = Certificates::new(IngressTls { provider, default });
        let wrong = certificates.follow(&view, &routes);
        assert_eq!(wrong, [(key("bad"), "tls.crt holds no certificate".into())]);
        assert!(certificates.of("WWW.shop.example").is_some() && certificates.of("shop.example").is_none());
        assert!(certificates.of("bad.example").is_none());
        assert_eq!(certificates.follow(&view, &routes), [], "it is told once");
        assert!(certificates.of("www.shop.example").is_some());
    }
}
