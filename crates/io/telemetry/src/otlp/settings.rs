//! Reads and checks OpenTelemetry's environment variables.
//!
//! The SDK reads some of them again, such as the sampler and the headers. It silently replaces a
//! value that it cannot use with a default, so this module finds such values for a warning.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_outbound::{Alpn, CaCertificates, IdentityError, Pem, TlsClient, Trust, certified_key};
use http::{HeaderName, HeaderValue};
use opentelemetry_otlp::ExporterBuildError;
use url::{Url, form_urlencoded};

/// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`, from the specification.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The default of `OTEL_BSP_MAX_QUEUE_SIZE`, from the specification.
const QUEUE_DEFAULT: usize = 2_048;
/// The default of `OTEL_BSP_MAX_EXPORT_BATCH_SIZE`, from the specification.
const BATCH_DEFAULT: usize = 512;
/// The default of `OTEL_BSP_SCHEDULE_DELAY`, from the specification.
const DELAY_DEFAULT: Duration = Duration::from_secs(5);
/// The most spans that may wait for their export. The SDK allocates the whole queue at once.
const QUEUE_MAX: usize = 65_536;

const SAMPLERS: [&str; 6] = [
    "always_on",
    "always_off",
    "traceidratio",
    "parentbased_always_on",
    "parentbased_always_off",
    "parentbased_traceidratio",
];

/// Why the environment's tracing settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{name}={value} is not supported; use {choices}")]
    Unsupported {
        name: String,
        value: String,
        choices: String,
    },
    /// The message leaves out the value, which may hold credentials.
    #[error("{name} must be {expected}")]
    Invalid { name: String, expected: String },
    #[error("cannot read the file in {name}: {cause}")]
    Read { name: String, cause: io::Error },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Exporter(#[from] ExporterBuildError),
}

/// What the exporter takes from the environment, besides what the SDK reads itself.
#[derive(Debug)]
pub(super) struct Settings {
    /// The URL that batches are posted to.
    pub(super) endpoint: Url,
    /// The headers of each export, still percent-encoded. The SDK reads them too, but it lets an
    /// empty variable for traces hide the general one.
    pub(super) headers: HashMap<String, String>,
    /// The time for one export.
    pub(super) timeout: Duration,
    /// The most spans that wait for their export.
    pub(super) queue_max: usize,
    /// The most spans in one export.
    pub(super) batch_max: usize,
    /// The time between two exports.
    pub(super) delay: Duration,
    pub(super) tls: TlsClient,
    /// The variables whose defaults apply instead, as the specification asks.
    pub(super) ignored: Vec<Error>,
}

/// Returns the value of an environment variable.
type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

struct Environment<'a>(Lookup<'a>);

/// A variable that is set.
struct Variable {
    name: String,
    value: String,
}

impl Settings {
    /// Returns `None` if tracing is off, whatever the other variables say. Fails if the receiver
    /// or the credentials are unusable, because a default could send spans to the wrong party.
    pub(super) fn read(lookup: Lookup<'_>) -> Result<Option<Self>, Error> {
        let environment = Environment(lookup);
        let is = |name: &str, value: &str| {
            let variable = environment.variable(name);
            variable.is_some_and(|variable| variable.value.eq_ignore_ascii_case(value))
        };
        if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
            return Ok(None);
        }
        let Some(endpoint) = environment.endpoint()? else {
            return Ok(None);
        };
        let mut ignored = environment.unsupported_choices();
        ignored.extend(environment.check_sampler().err());
        let headers = environment.headers()?;

        let mut number = |variable: Option<Variable>, most: usize| {
            let number = variable?.number(most);
            number.map_err(|error| ignored.push(error)).ok()
        };
        let millis = |number: usize| Duration::from_millis(number as u64);
        let batching = |option: &str| environment.variable(&format!("OTEL_BSP_{option}"));
        let any = u32::MAX as usize;
        let timeout = number(environment.otlp("TIMEOUT"), any).map_or(TIMEOUT_DEFAULT, millis);
        let delay = number(batching("SCHEDULE_DELAY"), any).map_or(DELAY_DEFAULT, millis);
        let queue_max = number(batching("MAX_QUEUE_SIZE"), QUEUE_MAX).unwrap_or(QUEUE_DEFAULT);
        let batch_max = number(batching("MAX_EXPORT_BATCH_SIZE"), any).unwrap_or(BATCH_DEFAULT);
        Ok(Some(Self {
            endpoint,
            headers,
            timeout,
            queue_max,
            batch_max,
            delay,
            tls: environment.tls()?,
            ignored,
        }))
    }
}

impl Environment<'_> {
    /// An empty variable counts as unset, as the specification says.
    fn variable(&self, name: &str) -> Option<Variable> {
        let value = (self.0)(name).filter(|value| !value.is_empty())?;
        Some(Variable {
            name: name.to_owned(),
            value,
        })
    }

    /// Finds an option of the exporter. The variable for traces overrides the general one.
    fn otlp(&self, option: &str) -> Option<Variable> {
        self.variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
            .or_else(|| self.variable(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn endpoint(&self) -> Result<Option<Url>, Error> {
        let Some(variable) = self.otlp("ENDPOINT") else {
            return Ok(None);
        };
        let url = Url::parse(&variable.value).ok();
        let Some(mut url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
            return Err(variable.invalid("a URL such as http://localhost:4318"));
        };
        if !url.username().is_empty() || url.password().is_some() {
            let expected = "a URL without credentials; put them in OTEL_EXPORTER_OTLP_HEADERS";
            return Err(variable.invalid(expected));
        }
        // The general endpoint is the base of the paths for traces, metrics and logs.
        if variable.name == "OTEL_EXPORTER_OTLP_ENDPOINT" {
            let path = format!("{}/v1/traces", url.path().trim_end_matches('/'));
            url.set_path(&path);
        }
        Ok(Some(url))
    }

    fn unsupported_choices(&self) -> Vec<Error> {
        let check = |variable: Option<Variable>, choices: &[&str]| variable?.check(choices).err();
        // The second choice is the default. `baggage` passes through the Ingress like any header.
        let propagators = ["tracecontext", "tracecontext,baggage"];
        let errors = [
            check(self.variable("OTEL_TRACES_EXPORTER"), &["otlp", "none"]),
            check(self.otlp("PROTOCOL"), &["http/protobuf"]),
            check(self.otlp("COMPRESSION"), &["none"]),
            check(self.variable("OTEL_PROPAGATORS"), &propagators),
        ];
        errors.into_iter().flatten().collect()
    }

    fn check_sampler(&self) -> Result<(), Error> {
        let Some(sampler) = self.variable("OTEL_TRACES_SAMPLER") else {
            return Ok(());
        };
        sampler.check(&SAMPLERS)?;
        let Some(ratio) = self.variable("OTEL_TRACES_SAMPLER_ARG") else {
            return Ok(());
        };
        let number = ratio.value.parse::<f64>();
        let is_ratio = number.is_ok_and(|number| (0.0..=1.0).contains(&number));
        if sampler.value.ends_with("traceidratio") && !is_ratio {
            return Err(ratio.invalid("a number from 0 to 1"));
        }
        Ok(())
    }

    fn headers(&self) -> Result<HashMap<String, String>, Error> {
        let Some(variable) = self.otlp("HEADERS") else {
            return Ok(HashMap::new());
        };
        let headers: Option<_> = variable.value.split_terminator(',').map(header).collect();
        let expected = "a list of NAME=VALUE without line breaks, separated by commas";
        headers.ok_or_else(|| variable.invalid(expected))
    }

    fn tls(&self) -> Result<TlsClient, Error> {
        let trust = match self.otlp("CERTIFICATE") {
            Some(variable) => {
                let bundle = CaCertificates::from_pem(&variable.file()?);
                let bundle = bundle.map_err(|_| variable.invalid("a file of PEM certificates"))?;
                Trust::CaCertificates(vec![bundle])
            }
            None => Trust::machine(),
        };
        let identity = match (self.otlp("CLIENT_CERTIFICATE"), self.otlp("CLIENT_KEY")) {
            (Some(certificate), Some(key)) => {
                let certificate = Pem {
                    name: "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
                    text: &certificate.file()?,
                };
                let key = Pem {
                    name: "OTEL_EXPORTER_OTLP_CLIENT_KEY",
                    text: &key.file()?,
                };
                Some(Arc::new(certified_key(certificate, key)?))
            }
            (Some(certificate), None) => {
                return Err(certificate.invalid("set together with the client key"));
            }
            (None, Some(key)) => {
                return Err(key.invalid("set together with the client certificate"));
            }
            (None, None) => None,
        };
        Ok(TlsClient {
            trust,
            identity,
            alpn: Alpn::Http1,
        })
    }
}

/// Parses `NAME=VALUE`. Returns `None` for a header that the SDK would leave out.
fn header(pair: &str) -> Option<(String, String)> {
    let (name, value) = pair.split_once('=')?;
    let name = name.trim();
    let value = value.trim();
    let is_text = |text: &str| HeaderValue::from_str(text).is_ok();
    // The SDK decodes percent escapes, and an escape may stand for a line break.
    let mut decoded = form_urlencoded::parse(value.as_bytes());
    let is_valid = name.parse::<HeaderName>().is_ok()
        && !value.is_empty()
        && decoded.all(|(left, right)| is_text(&left) && is_text(&right));
    is_valid.then(|| (name.to_owned(), value.to_owned()))
}

impl Variable {
    fn invalid(&self, expected: &str) -> Error {
        Error::Invalid {
            name: self.name.clone(),
            expected: expected.to_owned(),
        }
    }

    fn check(&self, choices: &[&str]) -> Result<(), Error> {
        if choices.contains(&self.value.as_str()) {
            return Ok(());
        }
        Err(Error::Unsupported {
            name: self.name.clone(),
            value: self.value.clone(),
            choices: choices.join(" or "),
        })
    }

    fn number(&self, most: usize) -> Result<usize, Error> {
        let number = self.value.parse::<usize>().ok();
        number
            .filter(|number| (1..=most).contains(number))
            .ok_or_else(|| self.invalid(&format!("a whole number from 1 to {most}")))
    }

    fn file(&self) -> Result<Vec<u8>, Error> {
        std::fs::read(&self.value).map_err(|cause| Error::Read {
            name: self.name.clone(),
            cause,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT=http://localhost:4318";

    /// Returns the endpoint, `off`, or the error. The first value of a variable counts.
    fn outcome(variables: &[&str]) -> String {
        let lookup = |name: &str| {
            let mut pairs = variables.iter().filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(key, value)| (key == name).then(|| value.to_owned()))
        };
        match Settings::read(&lookup) {
            Ok(Some(settings)) => match settings.ignored.first() {
                Some(error) => format!("{error} (ignored)"),
                None => settings.endpoint.to_string(),
            },
            Ok(None) => "off".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn only_the_general_endpoint_gets_the_path_of_traces() {
        assert_eq!(outcome(&[ENDPOINT]), "http://localhost:4318/v1/traces");
        let own = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://example.com/spans";
        assert_eq!(outcome(&[ENDPOINT, own]), "https://example.com/spans");
    }

    #[test]
    fn no_variable_is_checked_while_tracing_is_off() {
        let grpc = "OTEL_EXPORTER_OTLP_PROTOCOL=grpc";
        assert_eq!(outcome(&[grpc]), "off");
        assert_eq!(outcome(&[grpc, ENDPOINT, "OTEL_SDK_DISABLED=TRUE"]), "off");
        assert_eq!(
            outcome(&[grpc, ENDPOINT, "OTEL_TRACES_EXPORTER=none"]),
            "off"
        );
    }

    #[test]
    fn a_variable_that_cannot_be_honored_is_named_without_its_secrets() {
        for variable in [
            "OTEL_EXPORTER_OTLP_ENDPOINT=localhost:4317",
            "OTEL_EXPORTER_OTLP_ENDPOINT=https://me:secret@example.com",
            "OTEL_EXPORTER_OTLP_PROTOCOL=grpc",
            "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/json",
            "OTEL_EXPORTER_OTLP_COMPRESSION=gzip",
            "OTEL_EXPORTER_OTLP_HEADERS=authorization: secret",
            "OTEL_EXPORTER_OTLP_HEADERS=authorization=Basic secret\nsecret",
            "OTEL_EXPORTER_OTLP_HEADERS=authorization=Bearer%20secret%0A",
            "OTEL_EXPORTER_OTLP_TIMEOUT=10s",
            "OTEL_EXPORTER_OTLP_CLIENT_KEY=key.pem",
            "OTEL_TRACES_EXPORTER=zipkin",
            "OTEL_TRACES_SAMPLER=xray",
            "OTEL_TRACES_SAMPLER_ARG=10",
            "OTEL_PROPAGATORS=b3",
            "OTEL_BSP_MAX_QUEUE_SIZE=1000000",
        ] {
            let error = outcome(&[variable, ENDPOINT, "OTEL_TRACES_SAMPLER=traceidratio"]);
            let (name, _) = variable.split_once('=').unwrap();
            assert!(error.starts_with(name), "{variable}: {error}");
            assert!(!error.contains("secret"), "{error}");
            let is_about_trust = ["ENDPOINT", "HEADERS", "KEY"]
                .iter()
                .any(|end| name.ends_with(end));
            assert_eq!(error.ends_with("(ignored)"), !is_about_trust, "{error}");
        }
    }
}
