//! `coracle user`: creates a kubeconfig with a client certificate, and optionally a namespace, for
//! another user. Also revokes that user's certificates.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::{Args as ClapArgs, Subcommand};
use coracle::PodSecurityLevel;
use coracle_api::typed::Namespace;
use coracle_routes::table::{GetSettings, RevokeUser, SignUser};
use coracle_routes::types::{RevocationParameters, UserRequest};
use http::Method;
use serde_json::{Value, json};

use crate::args::ClusterSelector;
use crate::connection::{self, Connection, Selected, encode};
use crate::kubeconfig::{self, Entry};
use crate::output::Destination;
use crate::terminal::{note, print_line};

/// The label that sets a namespace's Pod Security level.
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

#[derive(Debug, ClapArgs)]
pub(crate) struct User {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Write a kubeconfig with a client certificate for a user
    Add(UserAdd),
    /// Revoke all of a user's certificates. A later `user add` issues a valid one again
    Revoke {
        /// The user name, exactly as it appears in the certificates
        name: String,
        /// Revoke a name that the cluster has no record of, such as one that an earlier version has
        /// signed a certificate for
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct UserAdd {
    /// The user name that role bindings refer to
    pub(crate) name: String,
    /// The group that the user belongs to
    #[arg(short, long)]
    pub(crate) group: Option<String>,
    /// Make the user an admin of this namespace. It is created if needed and gets the baseline Pod
    /// Security level
    #[arg(short, long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// How many days the certificate is valid
    #[arg(long, value_name = "N", default_value_t = 365)]
    pub(crate) days: u32,
    /// The file to write, or - for stdout. Defaults to NAME.kubeconfig
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

pub(crate) async fn run(command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Add(add) => self::add(add).await,
        UserCommand::Revoke {
            name,
            force,
            selector,
        } => {
            let user = RevocationParameters {
                name: name.clone(),
                force: force.then_some(true),
            };
            connection::connect(&selector)
                .await?
                .call(RevokeUser, &user, &())
                .await?;
            print_line(&format!(
                "All certificates of {name:?} are revoked. The user's role bindings are kept."
            ));
            if force {
                note("With --force, a mistyped name is not detected.");
            }
            Ok(())
        }
    }
}

async fn add(add: UserAdd) -> Result<()> {
    if add.output.is_none() && add.name.contains(std::path::is_separator) {
        bail!(
            "{:?} cannot name a file; choose one with --output",
            add.name
        );
    }
    let file = add
        .output
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("{}.kubeconfig", add.name)));
    let output = Destination::replacing(&file)?;
    if matches!(output, Destination::File(path) if path.exists()) {
        bail!(
            "{} already exists; choose another file with --output",
            file.display()
        );
    }
    if add.namespace.is_some() && add.name.contains(['/', '%']) {
        bail!(
            "the name of a namespace's admin is part of a RoleBinding's name, and may not contain '/' or '%'"
        );
    }
    let Selected {
        mut entry,
        connection,
    } = connection::select(&add.selector).await?;
    prefer_shared_address(&connection, &mut entry).await?;
    // The private key is generated here and never sent to the server.
    let request = coracle::cli::CertificateRequest::generate()?;
    let body = UserRequest {
        days: Some(add.days.into()),
        user: Some(add.name.clone()),
        group: add.group.clone(),
        request: Some(request.text),
    };
    let signed = connection.call(SignUser, &(), &body).await?;
    let user = json!({
        "client-certificate-data": kubeconfig::base64(signed.certificate.as_bytes()),
        "client-key-data": kubeconfig::base64(request.key.as_bytes()),
    });
    if let Some(namespace) = &add.namespace {
        grant_namespace(&connection, &add.name, namespace, output).await?;
    }
    kubeconfig::write_new(output, &entry, &add.name, &user, add.namespace.as_deref())?;
    output.report(&format!(
        "{output} lets {} use the cluster until {}.",
        add.name, signed.expires
    ));
    if add.group.as_deref() != Some("system:masters") && add.namespace.is_none() {
        output.report(
            "Roles decide what the user may do: `kubectl create clusterrolebinding` grants one everywhere, and `kubectl create rolebinding` in one namespace.",
        );
    }
    Ok(())
}

/// Points a kubeconfig at the shared address, if there is one. kubectl tries only one server, and
/// that address outlives every machine.
async fn prefer_shared_address(connection: &Connection, entry: &mut Entry) -> Result<()> {
    let Some(address) = crate::address::of(connection).await.address else {
        return Ok(());
    };
    let members = crate::members::read(connection).await?;
    // Coracle's own commands fall back to these while nobody holds the address.
    entry.servers = crate::members::servers(&members);
    match crate::address::server_at(&address, &members) {
        Ok(server) => entry.server = server,
        Err(ports) => note(&format!("the kubeconfig names {}: {ports}", entry.server)),
    }
    Ok(())
}

/// Makes a user the admin of a namespace. The Pod Security level is set before the role is bound,
/// so that the user never has an unrestricted namespace.
async fn grant_namespace(
    connection: &Connection,
    user: &str,
    namespace: &str,
    output: Destination<'_>,
) -> Result<()> {
    if ["kube-system", "kube-public", "kube-node-lease"].contains(&namespace) {
        bail!("the namespace {namespace} is a system namespace; choose another one");
    }
    let path = format!("/api/v1/namespaces/{}", encode(namespace));
    let found = connection.find(&path).await?.unwrap_or_default();
    let before = match Namespace(&found).metadata().labels().get(ENFORCE) {
        // The server enforces the strictest level for an invalid label.
        Some(label) => label.parse().unwrap_or(PodSecurityLevel::Restricted),
        None => connection.call(GetSettings, &(), &()).await?.pod_security,
    };
    // Raise the level to baseline, but never lower a stricter one.
    let level = before.max(PodSecurityLevel::Baseline).as_str();
    let metadata = json!({"name": namespace, "labels": {ENFORCE: level}});
    apply(
        connection,
        &path,
        &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}),
    )
    .await?;

    let group = "rbac.authorization.k8s.io";
    let name = format!("coracle:admin:{user}");
    let binding = json!({
        "apiVersion": format!("{group}/v1"), "kind": "RoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "admin"},
        "subjects": [{"apiGroup": group, "kind": "User", "name": user}],
    });
    let bindings = format!(
        "/apis/{group}/v1/namespaces/{}/rolebindings",
        encode(namespace)
    );
    apply(
        connection,
        &format!("{bindings}/{}", encode(&name)),
        &binding,
    )
    .await?;
    output.report(&format!(
        "{user} is the admin of the namespace {namespace}, which enforces the Pod Security level {level}."
    ));
    if !found.is_null() && before == PodSecurityLevel::Privileged {
        note(&format!(
            "existing pods of {namespace} keep their privileges, and {user} can run commands in them"
        ));
    }
    Ok(())
}

async fn apply(connection: &Connection, path: &str, object: &Value) -> Result<()> {
    let path = format!("{path}?fieldManager=coracle-user&force=true");
    connection
        .json(Method::PATCH, &path, "application/apply-patch+yaml", object)
        .await
        .map(drop)
}
