//! The address of a Valkey or Redis server that a pod has chosen, and the limits on its responses.

mod bounded;

use ::redis::{
    ConnectionAddr, IntoConnectionInfo as _, ProtocolVersion, RedisConnectionInfo, RedisError,
};

pub use bounded::LimitedStream;

/// The longest URL, in bytes. The node keeps a copy for each connection that a guest is waiting
/// for. A cloud provider's token, as the password, takes a few kilobytes.
const URL_BYTES_MAX: usize = 8 << 10;

/// A parsed server URL.
#[derive(Clone, Debug)]
pub struct Address {
    /// A name, or an address without brackets.
    pub host: String,
    pub port: u16,
    pub is_tls: bool,
    /// The user, the password and the database.
    pub login: RedisConnectionInfo,
}

impl Address {
    /// Parses `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`, or `rediss://` for TLS. Valkey's
    /// schemes work too.
    pub fn parse(url: &str) -> Option<Self> {
        if url.len() > URL_BYTES_MAX {
            return None;
        }
        // Reject URL options, which could select another protocol or disable verification.
        let (scheme, rest) = url
            .split_once("://")
            .filter(|_| !url.contains(['?', '#']))?;
        let is_tls = match scheme {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return None,
        };
        let info = format!("redis://{rest}").into_connection_info().ok()?;
        let ConnectionAddr::Tcp(host, port) = info.addr().clone() else {
            return None;
        };
        let login = info
            .redis_settings()
            .clone()
            .set_protocol(ProtocolVersion::RESP2);
        Some(Self {
            host,
            port,
            is_tls,
            login,
        })
    }
}

/// A server's error in response to `AUTH`. Only its code is kept, because a server that does not
/// know the command quotes the password.
#[derive(Debug, thiserror::Error)]
#[error("the server refuses the login with {code}; check the user and the password in its URL")]
pub struct LoginRefused {
    code: String,
}

impl From<RedisError> for LoginRefused {
    fn from(error: RedisError) -> Self {
        Self {
            code: error.code().unwrap_or("an error").to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_host_of_the_network_and_no_option() {
        let address = Address::parse("rediss://me:p%40ss@db.example.com/3").unwrap();
        assert_eq!(
            (address.host.as_str(), address.port, address.is_tls),
            ("db.example.com", 6379, true)
        );
        assert_eq!(
            (
                address.login.username(),
                address.login.password(),
                address.login.db()
            ),
            (Some("me"), Some("p@ss"), 3)
        );
        for url in [
            "db:6379",
            "unix:///run/redis",
            "redis+unix:///run/redis",
            "rediss://db/#insecure",
            "redis://db?protocol=3",
        ] {
            assert!(Address::parse(url).is_none(), "{url}");
        }
    }

    #[test]
    fn a_password_may_be_a_long_token_but_not_of_any_size() {
        let url = |bytes: usize| format!("rediss://me:{}@db", "x".repeat(bytes));
        assert!(Address::parse(&url(4 << 10)).is_some());
        assert!(Address::parse(&url(8 << 10)).is_none());
    }
}
