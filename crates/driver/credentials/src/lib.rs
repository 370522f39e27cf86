//! A cluster's keys, certificates and tokens, and the authentication of clients.
//!
//! Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `tls` | the CA, and the certificates of servers and users |
//! | `tokens` | the signatures of ServiceAccount tokens |
//! | `identity` | all keys of one cluster, and their files |
//! | `keyring` | the current keys and revocations, which follow the replicated state |
//! | `auth` | the user behind a bearer token |
//! | `signer` | the X.509 side of CertificateSigningRequests |

pub mod auth;
pub mod identity;
pub mod keyring;
pub mod signer;
pub mod tls;
mod tokens;
