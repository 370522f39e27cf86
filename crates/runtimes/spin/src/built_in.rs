//! Built-in equivalents of Spin's file server and redirect.
//!
//! Applications pin releases of these two components, and none of the releases has a handler that
//! the runtime can call. The node recognizes a release by its digest, and never needs its bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_runtime_wasm::Route;
use http::header::LOCATION;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};

use crate::error::LoadError;
use crate::file_server::FileServer;

/// The digest of spin-fileserver 0.3.0. The image of a directory names it too.
pub(crate) const FILE_SERVER: &str =
    "sha256:ef88708817e107bf49985c7cefe4dd1f199bf26f6727819183d5c996baa3d148";

/// The releases that Spin's own templates have pinned.
const RELEASES: [Release; 9] = [
    Release {
        kind: Kind::FileServer,
        version: "0.0.1",
        digest: "sha256:650376c33a0756b1a52cad7ca670f1126391b79050df0321407da9c741d32375",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.0.2",
        digest: "sha256:65456bf4e84cf81b62075e761b2b0afaffaef2d0aeda521b245150f76b96421b",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.0.3",
        digest: "sha256:38bf971900228222f7f6b2ccee5051f399adca58d71692cdfdea98997965fd0d",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.1.0",
        digest: "sha256:96c76d9af86420b39eb6cd7be5550e3cb5d4cc4de572ce0fd1f6a29471536cb4",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.2.0",
        digest: "sha256:1342e1b51f00ba3f9f5c96821f4ee8af75a8f49ca024a8bc892a3b74bbf53df2",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.2.1",
        digest: "sha256:5f05b15f0f7cd353d390bc5ebffec7fe25c6a6d7a05b9366c86dcb1a346e9f0f",
    },
    Release {
        kind: Kind::FileServer,
        version: "0.3.0",
        digest: FILE_SERVER,
    },
    Release {
        kind: Kind::Redirect,
        version: "0.0.1",
        digest: "sha256:d57c3d91e9b62a6b628516c6d11daf6681e1ca2355251a3672074cddefd7f391",
    },
    Release {
        kind: Kind::Redirect,
        version: "0.1.0",
        digest: "sha256:8bee959843f28fef2a02164f5840477db81d350877e1c22cb524f41363468e52",
    },
];

/// A published release that has a built-in equivalent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release {
    pub(crate) kind: Kind,
    version: &'static str,
    digest: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    FileServer,
    Redirect,
}

impl Release {
    pub(crate) fn with_digest(digest: &str) -> Option<Self> {
        RELEASES
            .into_iter()
            .find(|release| release.digest == digest)
    }

    /// Returns the message that tells the user about the replacement.
    pub(crate) fn notice(self, component: &str) -> String {
        let project = match self.kind {
            Kind::FileServer => "spin-fileserver",
            Kind::Redirect => "spin-redirect",
        };
        let version = self.version;
        format!(
            "The component {component} is served by Coracle's built-in equivalent of {project} {version}"
        )
    }
}

/// The settings of a built-in component. This type does not implement `Debug`, because the
/// variables may come from Secrets.
pub(crate) struct Options<'a> {
    pub(crate) variables: &'a [(String, String)],
    pub(crate) env: &'a BTreeMap<String, String>,
}

impl Options<'_> {
    /// Looks up an environment variable of the component. Its variable with the same name in
    /// lowercase takes precedence. An empty value counts as none.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.variables
            .iter()
            .find(|(own, _)| own.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
            .or_else(|| self.env.get(name))
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Looks up a setting that becomes the value of a header.
    pub(crate) fn header(
        &self,
        name: &'static str,
        default: &str,
    ) -> Result<HeaderValue, LoadError> {
        HeaderValue::try_from(self.get(name).unwrap_or(default))
            .map_err(|_| LoadError::InvalidSetting { name })
    }
}

/// A component that the router serves itself.
#[derive(Debug)]
pub(crate) enum BuiltIn {
    FileServer(FileServer),
    Redirect(Redirect),
}

impl BuiltIn {
    /// Responds to a request. `rest` is the part of the path that the route's wildcard matched.
    pub(crate) fn respond(&self, request: &Parts, rest: Option<&str>) -> Route {
        match self {
            Self::FileServer(files) => {
                // A route without a wildcard names a file or, as before release 0.3, the index.
                let named = || Some(request.uri.path()).filter(|path| files.has(path));
                files.respond(request, rest.or_else(named).unwrap_or_default())
            }
            Self::Redirect(redirect) => redirect.respond(&request.method),
        }
    }
}

/// Redirects every request to one destination.
#[derive(Debug)]
pub(crate) struct Redirect {
    destination: HeaderValue,
    status: StatusCode,
}

impl Redirect {
    pub(crate) fn new(options: &Options<'_>) -> Result<Self, LoadError> {
        // As in the original, any other status means the default.
        let status = options
            .get("STATUSCODE")
            .and_then(|text| text.parse::<StatusCode>().ok())
            .filter(|status| matches!(status.as_u16(), 301..=303 | 307 | 308));
        Ok(Self {
            destination: options.header("DESTINATION", "/")?,
            status: status.unwrap_or(StatusCode::FOUND),
        })
    }

    fn respond(&self, method: &Method) -> Route {
        let is_upload = method == Method::POST || method == Method::PUT;
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = if self.status == StatusCode::SEE_OTHER && !is_upload {
            StatusCode::FOUND
        } else {
            self.status
        };
        response
            .headers_mut()
            .insert(LOCATION, self.destination.clone());
        Route::Respond(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redirect(status: &str, method: &Method) -> String {
        let env = [("DESTINATION", "/env"), ("STATUSCODE", status)];
        let options = Options {
            variables: &[("destination".into(), "/variable".into())],
            env: &env.map(|(name, value)| (name.into(), value.into())).into(),
        };
        let Route::Respond(response) = Redirect::new(&options).unwrap().respond(method) else {
            panic!("a redirect is in memory");
        };
        let location = response.headers()[LOCATION].to_str().unwrap();
        format!("{} {location}", response.status().as_u16())
    }

    #[test]
    fn a_redirect_prefers_its_variables_and_uses_302_for_a_status_that_does_not_fit() {
        assert_eq!(redirect("308", &Method::GET), "308 /variable");
        assert_eq!(redirect("303", &Method::POST), "303 /variable");
        assert_eq!(redirect("303", &Method::GET), "302 /variable");
        assert_eq!(redirect("200", &Method::GET), "302 /variable");
    }
}
