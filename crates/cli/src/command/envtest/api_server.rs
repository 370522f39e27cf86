//! The substitute for kube-apiserver: an in-memory cluster configured by kube-apiserver's flags.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle::cli::{CliOptions as _, Components, Substitute};
use coracle::{AuditOptions, Cluster, ClusterBuilder};
use coracle_api::Registry;

use super::admission::Admission;
use super::flags::{Flags, ignored, unsupported};
use super::{Options, etcd, tokens, warn};
use crate::descriptions;
use crate::terminal::interrupted;

/// Flags that are safe to ignore, such as those for logging, tuning and connecting to etcd. The
/// public key for tokens is derived from the private key.
const IGNORED: &[&str] = &[
    "advertise-address",
    "alsologtostderr",
    "audit-log-maxage",
    "audit-log-maxbackup",
    "audit-log-maxsize",
    "contention-profiling",
    "default-watch-cache-size",
    "enable-priority-and-fairness",
    "endpoint-reconciler-type",
    "etcd-",
    "external-hostname",
    "insecure-bind-address",
    "log-",
    "logging-format",
    "logtostderr",
    "max-mutating-requests-inflight",
    "max-requests-inflight",
    "profiling",
    "service-account-key-file",
    "shutdown-",
    "storage-backend",
    "storage-media-type",
    "v",
    "vmodule",
    "watch-cache",
    "watch-cache-sizes",
];

/// The cluster that the flags describe.
#[derive(Debug)]
struct Configuration {
    builder: ClusterBuilder,
    /// One warning for each setting that has no effect.
    warnings: Vec<String>,
}

pub(super) async fn run(mut flags: Flags, options: &Options) -> Result<()> {
    let stores = flags.list("etcd-servers");
    let Configuration { builder, warnings } = configure(flags, options, |path| {
        coracle_os::input::read_text(path)
            .with_context(|| format!("cannot read {}", path.display()))
    })?;
    for warning in &warnings {
        warn(warning);
    }
    if let Some(url) = stores.first() {
        etcd::claim(url).await?;
    }
    let cluster = builder.descriptions(descriptions::text).start().await?;
    tokio::select! {
        () = interrupted() => {}
        () = cluster.stopped() => {}
    }
    Ok(cluster.shutdown().await?)
}

fn configure(
    mut flags: Flags,
    options: &Options,
    read: impl Fn(&Path) -> Result<String>,
) -> Result<Configuration> {
    let address: Option<IpAddr> =
        flags.read("bind-address", "an IP address", |text| text.parse().ok())?;
    let port = flags.read("secure-port", "a port above 0", |text| {
        text.parse().ok().filter(|port| *port > 0)
    })?;
    let listen = SocketAddr::new(
        address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        port.unwrap_or(6443),
    );
    let mut builder = Cluster::builder()
        .nodes(0)
        .fake_nodes(options.fake_nodes.unwrap_or(0))
        .listen(listen);
    check_fixed(&mut flags)?;

    let mut warnings = check_api_versions(&mut flags)?;
    // Most suites name a gate that has since become the default, so this is not an error.
    let gates = flags.list("feature-gates");
    if !gates.is_empty() {
        let reason = "Coracle has no feature gates, and always acts as Kubernetes 1.36";
        warnings.push(ignored("feature-gates", &gates.join(","), reason));
    }

    let admission = Admission::read(&mut flags)?;
    if admission.denies_external_ips {
        builder = builder.deny_service_external_ips(true);
    }

    let policy = flags.one("audit-policy-file");
    // Like kube-apiserver, write no audit log without a policy.
    if let Some((file, policy)) = flags.one("audit-log-path").zip(policy) {
        if file == "-" {
            return Err(unsupported("audit-log-path", &file, "Coracle needs a file"));
        }
        let mut audit = AuditOptions::new(file);
        audit.policy = Some(read(policy.as_ref())?);
        builder = builder.audit(audit);
    }

    let directory = flags.one("cert-dir").map(PathBuf::from);
    let mut file = |flag: &str, usual: Option<&str>| {
        let path = flags
            .one(flag)
            .map(PathBuf::from)
            .or_else(|| Some(directory.as_ref()?.join(usual?)));
        path.map(|path| read(&path)).transpose()
    };
    let missing = "the server needs a certificate: pass --cert-dir, or --tls-cert-file and --tls-private-key-file";
    let substitute = Substitute {
        certificate: file("tls-cert-file", Some("apiserver.crt"))?.context(missing)?,
        key: file("tls-private-key-file", Some("apiserver.key"))?.context(missing)?,
        client_cas: file("client-ca-file", None)?,
        static_tokens: tokens::parse(&file("token-auth-file", None)?.unwrap_or_default())?,
        token_key: file("service-account-signing-key-file", None)?,
        // Only the first issuer signs tokens. The others are just for verification.
        issuer: flags.all("service-account-issuer").into_iter().next(),
        service_range: flags.read(
            "service-cluster-ip-range",
            "one IPv4 range of /12 to /27",
            service_range,
        )?,
        node_ports: flags.read(
            "service-node-port-range",
            "a range such as 30000-32767",
            node_ports,
        )?,
        components: Components {
            controllers: options.controllers,
            plugins: admission.plugins,
        },
    };
    flags.finish(IGNORED)?;
    Ok(Configuration {
        builder: builder.substitute(substitute),
        warnings,
    })
}

/// Consumes the flags for which Coracle supports only certain values.
fn check_fixed(flags: &mut Flags) -> Result<()> {
    for (name, value) in [
        ("allow-privileged", "true"),
        ("anonymous-auth", "true"),
        ("audit-log-format", "json"),
        ("insecure-port", "0"),
    ] {
        flags.read(name, value, |text| (text == value).then_some(()))?;
    }
    let modes = flags.list("authorization-mode");
    if !modes.is_empty() && !modes.iter().filter(|mode| *mode != "Node").eq(["RBAC"]) {
        return Err(unsupported(
            "authorization-mode",
            &modes.join(","),
            "Coracle needs RBAC or Node,RBAC",
        ));
    }
    Ok(())
}

/// Consumes `--runtime-config`, and returns a warning for each setting that asks for more APIs.
fn check_api_versions(flags: &mut Flags) -> Result<Vec<String>> {
    let reason = "Coracle serves a fixed set of API versions";
    let mut warnings = Vec::new();
    for setting in flags.list("runtime-config") {
        let (name, value) = setting.split_once('=').unwrap_or((&setting, "true"));
        let is_served = Registry::builtin()
            .group_versions()
            .into_iter()
            .any(|version| version.to_string() == name);
        // Names such as `api/all` or a single resource do not identify a version.
        let is_version = name
            .rsplit('/')
            .next()
            .is_some_and(|last| last.starts_with('v'))
            && !name.starts_with("api/");
        if is_version && value.parse() == Ok(is_served) {
            continue;
        }
        // A test that needs a missing API fails visibly. One that needs an API to be absent might
        // pass without testing anything.
        if value != "true" {
            return Err(unsupported("runtime-config", &setting, reason));
        }
        warnings.push(ignored("runtime-config", &setting, reason));
    }
    Ok(warnings)
}

fn service_range(text: &str) -> Option<(Ipv4Addr, u8)> {
    let (address, prefix) = text.split_once('/')?;
    let prefix = prefix
        .parse()
        .ok()
        .filter(|prefix| (12..=27).contains(prefix))?;
    Some((
        address.parse::<Ipv4Addr>().ok()? & Ipv4Addr::from(u32::MAX << (32 - prefix)),
        prefix,
    ))
}

fn node_ports(text: &str) -> Option<(u16, u16)> {
    let (low, high) = text.split_once('-')?;
    Some((low.parse().ok()?, high.parse().ok()?)).filter(|(low, high)| (1..=*high).contains(low))
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::flags;
    use super::*;

    fn configured(line: &str) -> Result<Configuration> {
        configure(
            flags(&format!("--cert-dir=. {line}")),
            &Options::default(),
            |_| Ok(String::new()),
        )
    }

    #[test]
    fn flags_that_ask_for_what_coracle_does_anyway_are_accepted() {
        for line in [
            "--authorization-mode=Node,RBAC --allow-privileged --insecure-port=0 --v=4 --feature-gates=",
            "--enable-admission-plugins=ValidatingAdmissionWebhook --disable-admission-plugins=AlwaysPullImages",
            "--runtime-config=apps/v1=true,batch/v2alpha1=false",
            "--audit-log-format=json --endpoint-reconciler-type=none",
        ] {
            assert!(configured(line).expect(line).warnings.is_empty(), "{line}");
        }
    }

    #[test]
    fn a_feature_gate_or_a_request_for_more_apis_is_ignored_with_a_warning() {
        for line in [
            "--feature-gates=SidecarContainers=true,WatchList=true",
            "--runtime-config=api/all=true",
            "--runtime-config=batch/v2alpha1",
        ] {
            let warnings = configured(line).expect(line).warnings;
            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert!(
                warnings[0].starts_with(&format!("{line} is ignored")),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn a_flag_that_would_change_the_results_is_refused_by_name() {
        for line in [
            "--oidc-client-id=anything",
            "--authorization-mode=AlwaysAllow",
            "--authorization-mode=Node",
            "--allow-privileged=false",
            "--insecure-port=8080",
            "--enable-admission-plugins=AlwaysPullImages",
            "--admission-control=AlwaysDeny",
            "--audit-log-format=legacy",
            "--runtime-config=api/beta=false",
            "--runtime-config=apps/v1=false",
            "--service-cluster-ip-range=10.0.0.0/24,fd00::/112",
            "--service-node-port-range=9-1",
        ] {
            let error = configured(line).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{line} is not supported")),
                "{error}"
            );
        }
    }
}
