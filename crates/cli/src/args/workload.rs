//! The arguments of the commands that run programs without a manifest, and list them.

use clap::Args;
use coracle_api::Quantity;

use super::{NamespaceOption, ParseError, bytes};

/// How `run` and `dev` run a program.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct WorkloadOptions {
    /// Arguments to pass to the program
    #[arg(last = true)]
    pub(crate) arguments: Vec<String>,
    /// The name of the objects. Defaults to the name of the file, application or image, to which
    /// `dev` adds -dev
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The TCP port that the program listens on. Defaults to the image's EXPOSE, or 8080
    #[arg(short, long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Keep the Service inside the cluster, instead of opening a port on every machine
    #[arg(long, conflicts_with = "no_service")]
    pub(crate) internal: bool,
    /// Open a port on every machine, even beside --host, for an image without --port, or for a
    /// Service that is internal
    #[arg(long, conflicts_with_all = ["no_service", "internal"])]
    pub(crate) publish: bool,
    /// Do not create a Service or a probe, for a program that listens on no port
    #[arg(long, conflicts_with_all = ["port", "host"])]
    pub(crate) no_service: bool,
    /// Create an Ingress that sends the requests for this host name to the program
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// The number of pods to run. Defaults to the current number, or 1
    #[arg(long, value_name = "N")]
    pub(crate) replicas: Option<u16>,
    /// Set an environment variable for the program. Can be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    pub(crate) env: Vec<Variable>,
    /// Give the program the keys of a Secret as environment variables, or as files in DIR. Can be
    /// repeated
    #[arg(long, value_name = "NAME[:DIR]")]
    pub(crate) secret: Vec<String>,
    /// The memory limit of each pod, such as 128Mi
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) memory: Option<String>,
    /// The CPU limit of each pod, such as 0.5 or 500m
    #[arg(long, value_name = "CORES", value_parser = amount)]
    pub(crate) cpu: Option<String>,
    /// Stop a WebAssembly program after this many instructions in total, such as 500M or 10G
    #[arg(long, value_name = "COUNT", value_parser = amount)]
    pub(crate) fuel: Option<String>,
    /// Call this export of an HTTP component once in each pod, and start every request from the
    /// memory that it leaves
    #[arg(long, value_name = "FUNCTION")]
    pub(crate) initialize: Option<String>,
    /// Which instance of an HTTP component handles a request: a new one, an idle one, or always the
    /// same. Defaults to fresh for WASI 0.2, and to pooled for WASI 0.3
    #[arg(long, value_name = "REUSE", value_parser = ["fresh", "pooled", "shared"])]
    pub(crate) instances: Option<String>,
    /// Keep the files in this directory of the program on a PersistentVolumeClaim
    #[arg(long, value_name = "DIR")]
    pub(crate) volume: Option<String>,
    /// The size that each claim requests. Defaults to the current size, or 1Gi
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) volume_size: Option<String>,
    /// The StorageClass of a new claim. Defaults to replicated
    #[arg(long, value_name = "NAME")]
    pub(crate) volume_class: Option<String>,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
}

/// Which of a program's settings a run removes. It keeps the others.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Removals {
    /// Remove a setting of an earlier run: args, env, env=NAME, secret, secret=NAME, volume, host,
    /// port, no-service, memory, cpu, fuel, initialize or instances. Can be repeated
    #[arg(long, value_name = "SETTING", value_parser = setting)]
    pub(crate) unset: Vec<Setting>,
    /// Keep no setting of an earlier run. Claims keep their files, and an internal Service stays so
    #[arg(long, conflicts_with = "unset")]
    pub(crate) reset: bool,
}

/// The value of `--unset`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Setting {
    Arguments,
    /// One variable, or all.
    Env(Option<String>),
    /// One Secret, or all.
    Secret(Option<String>),
    Volume,
    Host,
    Port,
    NoService,
    Memory,
    Cpu,
    Fuel,
    Initialize,
    Instances,
}

fn setting(text: &str) -> Result<Setting, ParseError> {
    let (kind, name) = match text.split_once('=') {
        Some((kind, name)) => (kind, Some(name.to_owned())),
        None => (text, None),
    };
    Ok(match (kind, name) {
        ("env", name) => Setting::Env(name),
        ("secret", name) => Setting::Secret(name),
        ("args", None) => Setting::Arguments,
        ("volume", None) => Setting::Volume,
        ("host", None) => Setting::Host,
        ("port", None) => Setting::Port,
        ("no-service", None) => Setting::NoService,
        ("memory", None) => Setting::Memory,
        ("cpu", None) => Setting::Cpu,
        ("fuel", None) => Setting::Fuel,
        ("initialize", None) => Setting::Initialize,
        ("instances", None) => Setting::Instances,
        _ => return Err(ParseError::Setting),
    })
}

/// An environment variable.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) value: String,
}

fn variable(text: &str) -> Result<Variable, ParseError> {
    let (name, value) = text.split_once('=').ok_or(ParseError::Variable)?;
    Ok(Variable {
        name: name.into(),
        value: value.into(),
    })
}

/// Checks a size, and keeps it as the user wrote it.
fn size(text: &str) -> Result<String, ParseError> {
    bytes(text).map(|_| text.to_owned())
}

/// Checks that a quantity is positive, and keeps it as the user wrote it.
fn amount(text: &str) -> Result<String, ParseError> {
    match text.parse::<Quantity>() {
        Ok(amount) if amount.units() > 0 => Ok(text.to_owned()),
        _ => Err(ParseError::Amount),
    }
}
