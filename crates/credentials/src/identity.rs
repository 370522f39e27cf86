//! A cluster's credentials: its authorities, the administrator's token, and the key of
//! ServiceAccounts' tokens.
//!
//! Every full member has the keys and can sign. A joining member receives them over a connection
//! that it has verified, and makes its own token. A worker generates an identity that no other
//! member trusts. It only protects the worker's own port, for `coracle down`.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;

use coracle_disk::{DataDirectory, Life, MARK, Remedy};
use coracle_engine::PublicKeys;
use coracle_engine::credentials::{Keys, NextKeys};
use coracle_replica::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use crate::tls::{Authority, LINKS_MAX, ca_hash, random_token};
use crate::tokens::TokenKey;

/// The authority of the API server and its users, but for its key, by which a directory is known as
/// a cluster's.
const CERTIFICATE: &str = "ca.crt";
/// The authority of members.
const PEER_CERTIFICATE: &str = "peer-ca.crt";
const PEER_KEY: &str = "peer-ca.key";
/// The file of the administrator's token, which this user's other programs read.
const TOKEN: &str = "admin.token";
/// The key of ServiceAccounts' tokens, sealed.
const TOKEN_KEY: &str = "sa.key";
/// The pod range that the cluster's first start chose. The default range has no file.
const POD_RANGE: &str = "pod-range";
/// The files of an identity in the order in which they are written: the last one makes a directory
/// a cluster's.
const FILES: [&str; 6] = [
    PEER_CERTIFICATE,
    PEER_KEY,
    CERTIFICATE,
    TOKEN,
    TOKEN_KEY,
    MARK,
];
/// The common names of the authorities.
const FRONT_PROXY: &str = "coracle-front-proxy-ca";
const CLUSTER: &str = "coracle-ca";
const PEERS: &str = "coracle-peer-ca";

/// A cluster's identity.
pub struct Identity {
    /// Signs for the API server and for its users.
    pub authority: Authority,
    /// Signs for members, never for users. So a user's certificate opens no peer connection.
    ///
    /// No replacement changes it, because a member that slept through one must still connect. The
    /// member list names each member's key, so a member refuses a certificate for any other key.
    pub peer_authority: Authority,
    /// This member's token of the user `admin`.
    pub token: String,
    pub token_key: Arc<TokenKey>,
    /// The chosen pod range. It travels with the credentials, because a member needs it before it
    /// reads the log.
    pub pod_range: Option<(Ipv4Addr, u8)>,
    /// `None` while the cluster has the keys of its first start.
    replacement: Option<Replacement>,
}

/// The keys that replace a cluster's earlier ones. The replicated state brings them to every
/// member.
///
/// A data directory keeps them as JSON in the file of the authority's key, so that one write
/// replaces all.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Replacement {
    /// The number of replacements, this one included.
    pub(crate) generation: u64,
    authority: Authority,
    front_proxy_authority: Authority,
    /// PEM.
    token_key: String,
    /// [`Identity::short_name`], which containers carry.
    short_name: String,
    /// The certificates of the last authorities, PEM. The command with which a member once joined
    /// names one of them.
    former: Vec<String>,
}

impl Replacement {
    /// The parts that the cluster publishes.
    fn public_keys(&self) -> Result<PublicKeys, Error> {
        Ok(PublicKeys {
            authority: self.authority.certificate.clone(),
            front_proxy_authority: self.front_proxy_authority.certificate.clone(),
            token_keys: TokenKey::read(&self.token_key)?.public_set().to_string(),
        })
    }

    /// The replacement in a data directory, if it has one.
    fn kept_in(directory: &DataDirectory) -> Option<Self> {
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
        ca_hash(&self.authority.certificate)
    }

    fn replaced_by(&self, replacement: Replacement) -> Result<Self, Error> {
        Ok(Self {
            authority: replacement.authority.clone(),
            peer_authority: self.peer_authority.clone(),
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

/// An identity as the files of a data directory, by name.
pub type IdentityFiles = Vec<(String, String)>;

impl Identity {
    /// A new one, for a cluster in memory. Without a `token_key` (PEM) it generates that, too.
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
            authority: Authority::generate(CLUSTER)?,
            peer_authority: Authority::generate(PEERS)?,
            token: random_token()?,
            token_key,
            pod_range,
            replacement: None,
        })
    }

    /// The authority of the front proxy. It signs for no user, so no user can pose as the front
    /// proxy.
    pub fn front_proxy_authority(&self) -> &Authority {
        self.replacement
            .as_ref()
            .map_or(&self.peer_authority, |replacement| {
                &replacement.front_proxy_authority
            })
    }

    /// Generates the next keys.
    pub fn next_keys(&self) -> Result<NextKeys<Self>, Error> {
        let generation = self.generation() + 1;
        let former = self
            .replacement
            .iter()
            .flat_map(|replacement| &replacement.former);
        let replacement = Replacement {
            generation,
            authority: self
                .authority
                .successor(&format!("{CLUSTER}-{generation}"))?,
            front_proxy_authority: Authority::generate(&format!("{FRONT_PROXY}-{generation}"))?,
            token_key: TokenKey::generate()?,
            short_name: self.short_name(),
            former: std::iter::once(&self.authority.certificate)
                .chain(former)
                .take(LINKS_MAX)
                .cloned()
                .collect(),
        };
        Ok(NextKeys {
            public: replacement.public_keys()?,
            replacement,
        })
    }

    /// Writes a replaced identity over its predecessor.
    ///
    /// The token comes first, so the old token is never valid with the new keys. After a crash
    /// before the keys, the member finds the replacement in its log again. After a crash behind
    /// them, [`Self::kept_in`] writes the certificate.
    pub(crate) fn save(&self, directory: &DataDirectory) -> Result<(), Error> {
        [TOKEN, MARK, TOKEN_KEY, CERTIFICATE]
            .into_iter()
            .try_for_each(|name| write(directory, name, &self.text(name)))
    }

    /// A name that distinguishes this cluster on its machine and network: a few digits of its first
    /// authority's digest.
    pub fn short_name(&self) -> String {
        use sha2::{Digest as _, Sha256};

        if let Some(replacement) = &self.replacement {
            return replacement.short_name.clone();
        }
        let digest = Sha256::digest(self.authority.certificate.as_bytes());
        hex::encode(&digest[..4])
    }

    /// The certificates of a data directory's authority and of its last predecessors.
    pub fn certificates_of(directory: &DataDirectory) -> impl Iterator<Item = String> {
        let former = Replacement::kept_in(directory)
            .into_iter()
            .flat_map(|replacement| replacement.former);
        read(directory, CERTIFICATE).into_iter().chain(former)
    }

    /// Loads or creates the identity of a data directory. Private keys are sealed. The certificate
    /// and the administrator's token are plain, because this user's other programs read them. Only
    /// a new identity takes `pod_range`.
    pub fn kept_in(
        directory: &DataDirectory,
        pod_range: Option<(Ipv4Addr, u8)>,
    ) -> Result<Self, Error> {
        if directory.life() == Life::New {
            write_range(directory, pod_range.map(range_text).as_deref())?;
        }
        let peer_authority = authority(directory, (PEER_CERTIFICATE, PEER_KEY), PEERS)?;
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
        if let Some(replacement) = Replacement::kept_in(directory) {
            let authority = replacement.authority.clone();
            let token_key = TokenKey::read(&replacement.token_key)?.into();
            if !read(directory, CERTIFICATE).is_ok_and(|found| found == authority.certificate) {
                write(directory, CERTIFICATE, &authority.certificate)?;
            }
            return Ok(Self {
                authority,
                peer_authority,
                token,
                token_key,
                pod_range,
                replacement: Some(replacement),
            });
        }
        let token_key = Arc::new(TokenKey::read(
            &directory.kept_from_birth(TOKEN_KEY, TokenKey::generate)?,
        )?);
        // The authority's key is written last, because it marks the directory as a cluster's.
        let authority = authority(directory, (CERTIFICATE, MARK), CLUSTER)?;
        Ok(Self {
            authority,
            peer_authority,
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
            PEER_CERTIFICATE => &self.peer_authority.certificate,
            PEER_KEY => &self.peer_authority.key,
            CERTIFICATE => &self.authority.certificate,
            TOKEN => &self.token,
            TOKEN_KEY => self.token_key.pem(),
            _ => &self.authority.key,
        };
        text.to_owned()
    }

    /// All files of the identity, for a backup.
    pub fn files(&self) -> IdentityFiles {
        let range = self
            .pod_range
            .map(|range| (POD_RANGE.to_owned(), range_text(range)));
        FILES
            .into_iter()
            .map(|name| (name.to_owned(), self.text(name)))
            .chain(range)
            .collect()
    }

    /// The files for a joining member: all but this member's token.
    pub fn shared_files(&self) -> IdentityFiles {
        self.files()
            .into_iter()
            .filter(|(name, _)| name != TOKEN)
            .collect()
    }

    /// Gives a new data directory the identity of a backup, or of the cluster that it joins.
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
                // The start makes one.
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

/// The certificate of the cluster's authority among an identity's files, PEM.
pub fn certificate_in(files: &[(String, String)]) -> Option<&str> {
    files
        .iter()
        .find(|(name, _)| name == CERTIFICATE)
        .map(|(_, text)| text.as_str())
}

/// An authority of a data directory: its certificate and, sealed, its key.
fn authority(
    directory: &DataDirectory,
    (certificate, key): (&str, &str),
    name: &str,
) -> Result<Authority, Error> {
    let mut fresh = None;
    let key = directory.kept_from_birth(key, || {
        let authority = Authority::generate(name)?;
        // The key is written last, so its presence implies the certificate's.
        directory.write_plain(certificate, authority.certificate.as_bytes())?;
        let key = authority.key.clone();
        fresh = Some(authority);
        Ok::<_, Error>(key)
    })?;
    if let Some(authority) = fresh {
        return Ok(authority);
    }
    let authority = Authority {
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
    authority.check().map_err(|source| {
        Error::new(ErrorKind::Corrupt, damaged()).because(Remedy::PutBack.after(source))
    })?;
    Ok(authority)
}

fn range_text((network, prefix): (Ipv4Addr, u8)) -> String {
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
    fn a_save_that_ends_after_any_file_leaves_a_usable_identity_without_the_old_token() {
        let order = [TOKEN, MARK, TOKEN_KEY, CERTIFICATE];
        for written in 1..=order.len() {
            let folder = tempfile::tempdir().unwrap();
            let directory = DataDirectory::open(folder.path(), None).unwrap();
            let old = Identity::kept_in(&directory, None).unwrap();
            let new = old
                .replaced_by(old.next_keys().unwrap().replacement)
                .unwrap();
            for name in &order[..written] {
                write(&directory, name, &new.text(name)).unwrap();
            }
            let found = Identity::kept_in(&directory, None).unwrap();
            let expected = if written > 1 { &new } else { &old };
            assert_eq!(
                (found.token_key.pem(), &found.token),
                (expected.token_key.pem(), &new.token)
            );
            assert_eq!(
                read(&directory, CERTIFICATE).unwrap(),
                expected.authority.certificate
            );
            assert_eq!(found.short_name(), old.short_name());
        }
    }
}
