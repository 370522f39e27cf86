//! A cluster's credentials: its CAs, the admin token, and the signing key for ServiceAccount
//! tokens.
//!
//! Every full member has the keys and can sign. A joining member receives them over a connection
//! that it has verified, and creates its own token. A worker generates an identity that no other
//! member trusts. That identity only protects the worker's own port, for `coracle down`.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;

use coracle_disk::{DataDirectory, Life, MARK, Remedy};
use coracle_engine::PublicKeys;
use coracle_engine::credentials::{Keys, NextKeys};
use coracle_member_handle::{Error, ErrorKind};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::tls::{CertificateAuthority, LINKS_MAX, ca_hash, random_token};
use crate::tokens::TokenKey;

/// The CA certificate for the API server and its users. Its key is stored separately, in the file
/// that marks a directory as a cluster's data directory.
const CERTIFICATE: &str = "ca.crt";
/// The certificate of the CA that signs member certificates.
const PEER_CERTIFICATE: &str = "peer-ca.crt";
const PEER_KEY: &str = "peer-ca.key";
/// The admin token file, which the same user's other programs read.
const TOKEN: &str = "admin.token";
/// The sealed signing key for ServiceAccount tokens.
const TOKEN_KEY: &str = "sa.key";
/// The pod range chosen when the cluster first started. The file is absent for the default range.
const POD_RANGE: &str = "pod-range";
/// The files of an identity, in the order they are written. The last one marks the directory as
/// belonging to a cluster.
const FILES: [&str; 6] = [
    PEER_CERTIFICATE,
    PEER_KEY,
    CERTIFICATE,
    TOKEN,
    TOKEN_KEY,
    MARK,
];
/// The common names of the CAs.
const FRONT_PROXY: &str = "coracle-front-proxy-ca";
const CLUSTER: &str = "coracle-ca";
const PEERS: &str = "coracle-peer-ca";
/// The most former backup keys that a cluster remembers, which keeps its key record small.
const FORMER_BACKUP_KEYS_MAX: usize = 32;
/// The comment at the top of a file with backup keys.
const BACKUP_KEYS_HEADING: &str = "# The key to a Coracle cluster's backups, newest first. Keep a copy outside the cluster, apart from the backups.\n";

/// A cluster's CAs and keys, together with this member's admin token.
pub struct Identity {
    /// Signs the certificates of the API server and its users.
    pub ca: CertificateAuthority,
    /// Signs only member certificates, so a user's certificate cannot open a peer connection.
    ///
    /// Key rotation never replaces this CA, because a member that was offline during a rotation
    /// must still be able to connect. The member list pins each member's key, so members reject a
    /// certificate for any other key.
    pub peer_ca: CertificateAuthority,
    /// This member's token for the user `admin`.
    pub token: String,
    pub token_key: Arc<TokenKey>,
    /// The chosen pod range. It is stored with the credentials because a member needs it before
    /// reading the log.
    pub pod_range: Option<(Ipv4Addr, u8)>,
    /// `None` while the cluster still has its original keys.
    replacement: Option<Replacement>,
}

/// The keys that replace a cluster's earlier ones. They reach every member through the replicated
/// state.
///
/// A data directory stores them as JSON in the CA key's file, so that a single write replaces all
/// of them. A member needs them before any leader can migrate them, so it must know their former
/// names.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Replacement {
    /// The number of replacements, this one included.
    pub(crate) generation: u64,
    #[serde(alias = "authority")]
    ca: CertificateAuthority,
    #[serde(alias = "frontProxyAuthority")]
    front_proxy_ca: CertificateAuthority,
    /// The signing key for ServiceAccount tokens, in PEM format.
    token_key: String,
    /// The cluster's [`Identity::short_name`]. It survives rotations because containers carry it.
    short_name: String,
    /// The certificates of the most recent former CAs, in PEM format. A member's original join
    /// command refers to one of them.
    former: Vec<String>,
    /// The most recent former backup keys, newest first.
    #[serde(default)]
    former_backup_keys: Vec<String>,
}

impl Replacement {
    /// The parts that the cluster publishes.
    fn public_keys(&self) -> Result<PublicKeys, Error> {
        Ok(PublicKeys {
            ca: self.ca.certificate.clone(),
            front_proxy_ca: self.front_proxy_ca.certificate.clone(),
            token_keys: TokenKey::read(&self.token_key)?.public_set().to_string(),
        })
    }

    /// Loads the replacement from a data directory, if there is one.
    fn load(directory: &DataDirectory) -> Option<Self> {
        serde_json::from_slice(&directory.read(MARK).ok()??).ok()
    }
}

impl Keys for Identity {
    type Replacement = Replacement;
    type Error = Error;

    fn generation(&self) -> u64 {
        self.replacement.as_ref().map_or(0, Self::generation_of)
    }

    fn generation_of(replacement: &Replacement) -> u64 {
        replacement.generation
    }

    fn admin_token(&self) -> &str {
        &self.token
    }

    fn ca_hash(&self) -> Option<String> {
        ca_hash(&self.ca.certificate)
    }

    fn replaced_by(&self, replacement: Replacement) -> Result<Self, Error> {
        Ok(Self {
            ca: replacement.ca.clone(),
            peer_ca: self.peer_ca.clone(),
            token: random_token()?,
            token_key: Arc::new(TokenKey::read(&replacement.token_key)?),
            pod_range: self.pod_range,
            replacement: Some(replacement),
        })
    }
}

impl std::fmt::Debug for Replacement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replacement")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// An identity as pairs of file name and contents.
pub type IdentityFiles = Vec<(String, String)>;

impl Identity {
    /// Generates an identity for an in-memory cluster. A token key is generated too, unless
    /// `token_key` provides one in PEM format.
    pub fn generate(
        pod_range: Option<(Ipv4Addr, u8)>,
        token_key: Option<&str>,
    ) -> Result<Self, Error> {
        let unusable = |_| {
            Error::new(
                ErrorKind::Certificate,
                "the key of ServiceAccount tokens must be a P-256 key in PKCS #8",
            )
        };
        let token_key = Arc::new(match token_key {
            Some(pem) => TokenKey::read(pem).map_err(unusable)?,
            None => TokenKey::read(&TokenKey::generate()?)?,
        });
        Ok(Self {
            ca: CertificateAuthority::generate(CLUSTER)?,
            peer_ca: CertificateAuthority::generate(PEERS)?,
            token: random_token()?,
            token_key,
            pod_range,
            replacement: None,
        })
    }

    /// Derives the identity of a cluster under virtual time from its seed, because pods can read
    /// the CA's certificate and their tokens. Only the admin token, which they cannot, is secret.
    pub fn seeded(pod_range: Option<(Ipv4Addr, u8)>, seed: u64) -> Result<Self, Error> {
        Ok(Self {
            ca: CertificateAuthority::seeded(CLUSTER, seed)?,
            peer_ca: CertificateAuthority::seeded(PEERS, seed)?,
            token: random_token()?,
            token_key: Arc::new(TokenKey::seeded(seed)?),
            pod_range,
            replacement: None,
        })
    }

    /// Returns the front proxy's CA. It never signs user certificates, so no user can pose as the
    /// front proxy.
    pub fn front_proxy_ca(&self) -> &CertificateAuthority {
        self.replacement
            .as_ref()
            .map_or(&self.peer_ca, |replacement| &replacement.front_proxy_ca)
    }

    /// Generates the keys for the next rotation.
    pub fn next_keys(&self) -> Result<NextKeys<Self>, Error> {
        let generation = self.generation() + 1;
        let former = self
            .replacement
            .iter()
            .flat_map(|replacement| &replacement.former);
        let replacement = Replacement {
            generation,
            ca: self.ca.successor(&format!("{CLUSTER}-{generation}"))?,
            front_proxy_ca: CertificateAuthority::generate(&format!("{FRONT_PROXY}-{generation}"))?,
            token_key: TokenKey::generate()?,
            short_name: self.short_name(),
            former: std::iter::once(&self.ca.certificate)
                .chain(former)
                .take(LINKS_MAX)
                .cloned()
                .collect(),
            former_backup_keys: self.backup_keys().take(FORMER_BACKUP_KEYS_MAX).collect(),
        };
        Ok(NextKeys {
            public: replacement.public_keys()?,
            replacement,
        })
    }

    /// Returns the contents of the key file that opens every backup of the cluster so far.
    pub fn backup_key_file(&self) -> String {
        let keys: Vec<String> = self.backup_keys().collect();
        format!("{BACKUP_KEYS_HEADING}{}\n", keys.join("\n"))
    }

    /// Returns the current backup key and then the former ones, in hexadecimal.
    ///
    /// The key derives from the CA's. So all full members agree on it without a protocol, it
    /// survives a restore, and a stolen machine cannot open what is saved after a replacement.
    fn backup_keys(&self) -> impl Iterator<Item = String> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, self.ca.key.as_bytes());
        let current = hex::encode(hmac::sign(&secret, b"coracle backup key"));
        let replacement = self.replacement.iter();
        let former = replacement.flat_map(|replacement| &replacement.former_backup_keys);
        std::iter::once(current).chain(former.cloned())
    }

    /// Writes a replaced identity over its predecessor.
    ///
    /// The token is written first, so the old token is never valid with the new keys. If the member
    /// crashes before writing the keys, it finds the replacement in its log again. If it crashes
    /// afterward, [`Self::load_or_create`] writes the certificate.
    pub(crate) fn save(&self, directory: &DataDirectory) -> Result<(), Error> {
        [TOKEN, MARK, TOKEN_KEY, CERTIFICATE]
            .into_iter()
            .try_for_each(|name| write(directory, name, &self.text(name)))
    }

    /// Returns a name that distinguishes this cluster on its machine and network: the first few
    /// digits of its original CA's digest.
    pub fn short_name(&self) -> String {
        use sha2::{Digest as _, Sha256};

        if let Some(replacement) = &self.replacement {
            return replacement.short_name.clone();
        }
        let digest = Sha256::digest(self.ca.certificate.as_bytes());
        hex::encode(&digest[..4])
    }

    /// Returns the certificates of a data directory's CA and its most recent predecessors.
    pub fn certificates_of(directory: &DataDirectory) -> impl Iterator<Item = String> {
        let former = Replacement::load(directory)
            .into_iter()
            .flat_map(|replacement| replacement.former);
        read(directory, CERTIFICATE).into_iter().chain(former)
    }

    /// Loads or creates the identity of a data directory. Private keys are sealed. The certificate
    /// and the admin token are stored in plain text, because the same user's other programs read
    /// them. `pod_range` applies only to a new identity.
    pub fn load_or_create(
        directory: &DataDirectory,
        pod_range: Option<(Ipv4Addr, u8)>,
    ) -> Result<Self, Error> {
        if directory.life() == Life::New {
            let text = pod_range.map(|(network, prefix)| range_text(network, prefix));
            write_range(directory, text.as_deref())?;
        }
        let peer_ca = load_or_create_ca(directory, PEER_CERTIFICATE, PEER_KEY, PEERS)?;
        let path = directory.path().join(TOKEN);
        if !path.exists() {
            directory.write_plain(TOKEN, random_token()?.as_bytes())?;
        }
        let token = read(directory, TOKEN)?.trim().to_owned();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let message = format!(
                "{} is damaged: delete it, and the next start makes a new token",
                path.display()
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let pod_range = read_range(directory)?;
        if let Some(replacement) = Replacement::load(directory) {
            let ca = replacement.ca.clone();
            let token_key = TokenKey::read(&replacement.token_key)?.into();
            // A crash during `save` can leave the old certificate next to the new keys.
            if !read(directory, CERTIFICATE).is_ok_and(|found| found == ca.certificate) {
                write(directory, CERTIFICATE, &ca.certificate)?;
            }
            return Ok(Self {
                ca,
                peer_ca,
                token,
                token_key,
                pod_range,
                replacement: Some(replacement),
            });
        }
        let token_key = Arc::new(TokenKey::read(
            &directory.read_or_initialize(TOKEN_KEY, TokenKey::generate)?,
        )?);
        // The CA's key is written last, because it marks the directory as a cluster's.
        let ca = load_or_create_ca(directory, CERTIFICATE, MARK, CLUSTER)?;
        Ok(Self {
            ca,
            peer_ca,
            token,
            token_key,
            pod_range,
            replacement: None,
        })
    }

    fn text(&self, name: &str) -> String {
        if let (MARK, Some(replacement)) = (name, &self.replacement) {
            return serde_json::json!(replacement).to_string();
        }
        let text: &str = match name {
            PEER_CERTIFICATE => &self.peer_ca.certificate,
            PEER_KEY => &self.peer_ca.key,
            CERTIFICATE => &self.ca.certificate,
            TOKEN => &self.token,
            TOKEN_KEY => self.token_key.pem(),
            _ => &self.ca.key,
        };
        text.to_owned()
    }

    /// Returns all files of the identity, for a backup.
    pub fn files(&self) -> IdentityFiles {
        let range = self
            .pod_range
            .map(|(network, prefix)| (POD_RANGE.to_owned(), range_text(network, prefix)));
        FILES
            .into_iter()
            .map(|name| (name.to_owned(), self.text(name)))
            .chain(range)
            .collect()
    }

    /// Returns the files to send to a joining member: everything except this member's token.
    pub fn shared_files(&self) -> IdentityFiles {
        self.files()
            .into_iter()
            .filter(|(name, _)| name != TOKEN)
            .collect()
    }

    /// Writes the identity from a backup, or from the cluster being joined, into a new data
    /// directory.
    pub fn restore(directory: &DataDirectory, files: &[(String, String)]) -> Result<(), Error> {
        write_range(
            directory,
            files
                .iter()
                .find(|(name, _)| name == POD_RANGE)
                .map(|(_, text)| text.as_str()),
        )?;
        for name in FILES {
            match files.iter().find(|(found, _)| found == name) {
                Some((_, text)) => write(directory, name, text)?,
                // A joining member receives no token, and generates one on startup.
                None if name == TOKEN => {}
                None => {
                    return Err(Error::new(
                        ErrorKind::Corrupt,
                        format!("the identity has no {name}"),
                    ));
                }
            }
        }
        Ok(())
    }
}

fn write(directory: &DataDirectory, name: &str, text: &str) -> Result<(), Error> {
    if matches!(name, CERTIFICATE | PEER_CERTIFICATE | TOKEN) {
        return Ok(directory.write_plain(name, text.as_bytes())?);
    }
    directory
        .write(name, text.as_bytes())
        .map_err(|source| Error::file("write", &directory.path().join(name), source))
}

/// Finds the cluster's PEM-encoded CA certificate among an identity's files.
pub fn certificate_in(files: &[(String, String)]) -> Option<&str> {
    files
        .iter()
        .find(|(name, _)| name == CERTIFICATE)
        .map(|(_, text)| text.as_str())
}

/// Loads or creates a CA in a data directory. The certificate is stored in plain text and the key
/// is sealed.
fn load_or_create_ca(
    directory: &DataDirectory,
    certificate: &str,
    key: &str,
    name: &str,
) -> Result<CertificateAuthority, Error> {
    let mut fresh = None;
    let key = directory.read_or_initialize(key, || {
        let ca = CertificateAuthority::generate(name)?;
        // The key is written last, so its presence implies the certificate's.
        directory.write_plain(certificate, ca.certificate.as_bytes())?;
        let key = ca.key.clone();
        fresh = Some(ca);
        Ok::<_, Error>(key)
    })?;
    if let Some(ca) = fresh {
        return Ok(ca);
    }
    let ca = CertificateAuthority {
        certificate: read(directory, certificate)?,
        key,
        links: Vec::new(),
    };
    let path = directory.path().join(certificate);
    let damaged = || {
        format!(
            "{} is not the certificate of the cluster's key",
            path.display()
        )
    };
    ca.check().map_err(|source| {
        Error::new(ErrorKind::Corrupt, damaged()).because(Remedy::PutBack.after(source))
    })?;
    Ok(ca)
}

fn range_text(network: Ipv4Addr, prefix: u8) -> String {
    format!("{network}/{prefix}")
}

fn write_range(directory: &DataDirectory, text: Option<&str>) -> Result<(), Error> {
    let path = directory.path().join(POD_RANGE);
    match text {
        Some(text) => directory
            .write_plain(POD_RANGE, text.as_bytes())
            .map_err(Error::from),
        // An interrupted first start may have left its range.
        None if path.exists() => {
            fs::remove_file(&path).map_err(|source| Error::file("remove", &path, source))
        }
        None => Ok(()),
    }
}

fn read_range(directory: &DataDirectory) -> Result<Option<(Ipv4Addr, u8)>, Error> {
    let path = directory.path().join(POD_RANGE);
    if !path.exists() {
        return Ok(None);
    }
    let text = read(directory, POD_RANGE)?;
    let (network, prefix) = text.trim().split_once('/').unwrap_or_default();
    match (network.parse::<Ipv4Addr>(), prefix.parse::<u8>()) {
        (Ok(network), Ok(prefix)) => Ok(Some((network, prefix))),
        _ => Err(Error::new(
            ErrorKind::Corrupt,
            format!(
                "{} is damaged: write the cluster's pod range into it, such as 10.64.0.0/12",
                path.display()
            ),
        )),
    }
}

fn read(directory: &DataDirectory, file: &str) -> Result<String, Error> {
    let path = directory.path().join(file);
    fs::read_to_string(&path).map_err(|source| match source.kind() {
        std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData => Error::new(
            ErrorKind::Corrupt,
            format!("cannot read {}", path.display()),
        )
        .because(Remedy::PutBack.after(source)),
        _ => Error::file("read", &path, source),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_save_leaves_a_usable_identity_without_the_old_token() {
        let order = [TOKEN, MARK, TOKEN_KEY, CERTIFICATE];
        for written in 1..=order.len() {
            let temp_dir = tempfile::tempdir().unwrap();
            let directory = DataDirectory::open(temp_dir.path(), None).unwrap();
            let old = Identity::load_or_create(&directory, None).unwrap();
            let new = old
                .replaced_by(old.next_keys().unwrap().replacement)
                .unwrap();
            for name in &order[..written] {
                write(&directory, name, &new.text(name)).unwrap();
            }
            let found = Identity::load_or_create(&directory, None).unwrap();
            let expected = if written > 1 { &new } else { &old };
            assert_eq!(
                (found.token_key.pem(), &found.token),
                (expected.token_key.pem(), &new.token)
            );
            assert_eq!(
                read(&directory, CERTIFICATE).unwrap(),
                expected.ca.certificate
            );
            assert_eq!(found.short_name(), old.short_name());
        }
    }
}
