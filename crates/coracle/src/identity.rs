//! A cluster's credentials: its authorities, the administrator's token, and the key of ServiceAccounts' tokens.
//!
//! Every member has all of them and can sign. A joining member receives them over a connection that it has verified.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;

use coracle_disk::{DataDirectory, Life, MARK, Remedy};

use crate::tls::{Authority, random_token};
use crate::tokens::TokenKey;
use crate::{Error, ErrorKind};

/// The authority of the API server and its users, but for its key, by which a directory is known as a cluster's.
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
/// The files of an identity in the order in which they are written: the last one makes a directory a cluster's.
const FILES: [&str; 6] = [PEER_CERTIFICATE, PEER_KEY, CERTIFICATE, TOKEN, TOKEN_KEY, MARK];
/// The common names of the two authorities.
const CLUSTER: &str = "coracle-ca";
const PEERS: &str = "coracle-peer-ca";

/// A cluster's identity.
pub(crate) struct Identity {
    /// Signs for the API server and for its users.
    pub(crate) authority: Authority,
    /// Signs for members and the front proxy, never for users. So a user's certificate opens no peer connection.
    pub(crate) peer_authority: Authority,
    pub(crate) token: String,
    pub(crate) token_key: Arc<TokenKey>,
    /// The chosen pod range. It travels with the credentials, because a member needs it before it reads the log.
    pub(crate) pod_range: Option<(Ipv4Addr, u8)>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// An identity as the files of a data directory, by name.
pub(crate) type IdentityFiles = Vec<(String, String)>;

impl Identity {
    /// A new one, for a cluster in memory. Without a `token_key` (PEM) it generates that, too.
    pub(crate) fn generate(pod_range: Option<(Ipv4Addr, u8)>, token_key: Option<&str>) -> Result<Self, Error> {
        let unusable =
            |_| Error::new(ErrorKind::Certificate, "the key of ServiceAccount tokens must be a P-256 key in PKCS #8");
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
        })
    }

    /// A name that distinguishes this cluster on its machine and network: a few digits of its authority's digest.
    pub(crate) fn short_name(&self) -> String {
        use sha2::{Digest as _, Sha256};

        let digest = Sha256::digest(self.authority.certificate.as_bytes());
        hex::encode(&digest[..4])
    }

    /// The certificate of the authority that a data directory has; `None` where the directory has none.
    pub(crate) fn certificate_of(directory: &DataDirectory) -> Option<String> {
        std::fs::read_to_string(directory.path().join(CERTIFICATE)).ok()
    }

    /// Loads or creates the identity of a data directory. Private keys are sealed. The certificate and the administrator's token are
    /// plain, because this user's other programs read them. Only a new identity takes `pod_range`.
    pub(crate) fn kept_in(directory: &DataDirectory, pod_range: Option<(Ipv4Addr, u8)>) -> Result<Self, Error> {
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
            let message = format!("{} is damaged: delete it, and the next start makes a new token", path.display());
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let token_key = Arc::new(TokenKey::read(&directory.kept_from_birth(TOKEN_KEY, TokenKey::generate)?)?);
        // The authority's key is written last, because it marks the directory as a cluster's.
        let authority = authority(directory, (CERTIFICATE, MARK), CLUSTER)?;
        Ok(Self { authority, peer_authority, token, token_key, pod_range: read_range(directory)? })
    }

    /// All files of the identity, for a backup or a joining member.
    pub(crate) fn files(&self) -> IdentityFiles {
        let text = |name: &str| match name {
            PEER_CERTIFICATE => &self.peer_authority.certificate,
            PEER_KEY => &self.peer_authority.key,
            CERTIFICATE => &self.authority.certificate,
            TOKEN => &self.token,
            TOKEN_KEY => self.token_key.pem(),
            _ => &self.authority.key,
        };
        let range = self.pod_range.map(|range| (POD_RANGE.to_owned(), range_text(range)));
        FILES.into_iter().map(|name| (name.to_owned(), text(name).to_owned())).chain(range).collect()
    }

    /// Gives a new data directory the identity of a backup, or of the cluster that it joins.
    pub(crate) fn restore(directory: &DataDirectory, files: &[(String, String)]) -> Result<(), Error> {
        write_range(directory, files.iter().find(|(name, _)| name == POD_RANGE).map(|(_, text)| text.as_str()))?;
        for name in FILES {
            let missing = || Error::new(ErrorKind::Corrupt, format!("the identity has no {name}"));
            let (_, text) = files.iter().find(|(found, _)| found == name).ok_or_else(missing)?;
            if matches!(name, CERTIFICATE | PEER_CERTIFICATE | TOKEN) {
                directory.write_plain(name, text.as_bytes())?;
            } else {
                let path = directory.path().join(name);
                directory.write(name, text.as_bytes()).map_err(|source| Error::file("write", &path, source))?;
            }
        }
        Ok(())
    }
}

/// The certificate of the cluster's authority among an identity's files, PEM.
pub(crate) fn certificate_in(files: &[(String, String)]) -> Option<&str> {
    files.iter().find(|(name, _)| name == CERTIFICATE).map(|(_, text)| text.as_str())
}

/// An authority of a data directory: its certificate and, sealed, its key.
fn authority(directory: &DataDirectory, (certificate, key): (&str, &str), name: &str) -> Result<Authority, Error> {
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
    let authority = Authority { certificate: read(directory, certificate)?, key };
    let path = directory.path().join(certificate);
    let damaged = || format!("{} is not the certificate of the cluster's key", path.display());
    authority
        .check()
        .map_err(|source| Error::new(ErrorKind::Corrupt, damaged()).because(Remedy::PutBack.after(source)))?;
    Ok(authority)
}

fn range_text((network, prefix): (Ipv4Addr, u8)) -> String {
    format!("{network}/{prefix}")
}

fn write_range(directory: &DataDirectory, text: Option<&str>) -> Result<(), Error> {
    let path = directory.path().join(POD_RANGE);
    match text {
        Some(text) => directory.write_plain(POD_RANGE, text.as_bytes()).map_err(Error::from),
        // An interrupted first start may have left its range.
        None if path.exists() => fs::remove_file(&path).map_err(|source| Error::file("remove", &path, source)),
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
            format!("{} is damaged: write the cluster's pod range into it, such as 10.64.0.0/12", path.display()),
        )),
    }
}

fn read(directory: &DataDirectory, file: &str) -> Result<String, Error> {
    let path = directory.path().join(file);
    fs::read_to_string(&path).map_err(|source| match source.kind() {
        std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData => {
            Error::new(ErrorKind::Corrupt, format!("cannot read {}", path.display()))
                .because(Remedy::PutBack.after(source))
        }
        _ => Error::file("read", &path, source),
    })
}
