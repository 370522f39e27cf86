//! `coracle run`: serves a file or an image by creating a Deployment and a Service.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail};
use coracle::api::name::dns_1035_label;
use coracle::why::Verdict;
use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{image, status, up, why};
use crate::args::{ClusterSelector, Run};
use crate::background;
use crate::connection::{self, Connection, Selected};
use crate::manifest::fingerprint;
use crate::terminal::{note, print_documents, print_line};

/// The label that marks this command's objects. The command never replaces objects without it.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "coracle-run";
/// How many earlier versions `kubectl rollout undo` can reach. Each keeps its image and its
/// compiled code.
const REVISION_HISTORY_LIMIT: u32 = 2;
/// The collections whose objects may refer to an image.
const WORKLOADS: [&str; 9] = [
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/replicasets",
    "/apis/apps/v1/statefulsets",
    "/apis/apps/v1/daemonsets",
    "/apis/apps/v1/controllerrevisions",
    "/apis/batch/v1/cronjobs",
    "/apis/batch/v1/jobs",
    "/api/v1/replicationcontrollers",
    "/api/v1/pods",
];
/// How often the Deployment is polled.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long a state must last before it is reported to the user.
const QUIET: Duration = Duration::from_secs(3);
/// How long the pods may be failing in total.
const FAILING_MAX: Duration = Duration::from_secs(15);
/// How long a pull or compilation may take.
const WAITING_MAX: Duration = Duration::from_mins(10);

pub(crate) async fn run(run: Run) -> Result<()> {
    let is_file = |path: &&Path| {
        path.extension()
            .is_some_and(|end| end == "wasm" || end == "wat" || end == "toml")
    };
    let file = Some(Path::new(&run.source)).filter(is_file);
    let application = file.map(image::packed).transpose()?.flatten();
    let name = run
        .name
        .clone()
        .unwrap_or_else(|| name_of(application.as_ref().map_or(&run.source, |one| &one.name)));
    application
        .into_iter()
        .flat_map(|one| one.ignored)
        .for_each(|sentence| note(&sentence));
    if !dns_1035_label(&name).is_empty() {
        bail!(
            "{name:?} is not a valid Service name; pass --name with lowercase letters, digits and dashes"
        );
    }
    // The tag is a content hash, so a changed file triggers a rollout and an unchanged one does
    // not.
    let image = match file {
        Some(file) => format!("{}{}", before_tag(&name), fingerprint(&image::read(file)?)),
        None => run.source.clone(),
    };
    let objects = objects(&run, &name, &image, file.is_some());
    if let Some(output) = run.output {
        print_documents(output, &objects);
        if let Some(file) = file {
            note(&format!(
                "The cluster needs the image first: coracle image import {image} {}",
                file.display()
            ));
        }
        return Ok(());
    }
    let connection = running_cluster(&run.selector).await?;
    for object in &objects {
        check_is_ours(&connection, object, &run.namespace, &name).await?;
    }
    let manifest = coracle::Manifest::from_objects(objects)?;
    let is_new_image = file.is_some() && !is_stored(&connection, &image).await;
    if let Some(file) = file {
        image::import(&connection, &image, file).await?;
    }
    if let Err(error) = up::apply(&connection, &manifest).await {
        if is_new_image {
            undo_import(&connection, &image).await;
        }
        return Err(error);
    }
    let kinds = if run.no_service {
        "deployment"
    } else {
        "deployment,service"
    };
    let removal = format!(
        "kubectl delete {kinds} {name}{}",
        status::scope(Some(&run.namespace))
    );
    let is_ready = becomes_ready(&connection, &run.namespace, &name).await?;
    if file.is_some()
        && let Err(error) = remove_unused_images(&connection, &name).await
    {
        note(&format!(
            "Earlier images of {name} stay until you run this command again: {error}"
        ));
    }
    if !is_ready {
        bail!(
            "{name} is not ready, and the cluster keeps trying; run the command again with other options, or: {removal}"
        );
    }
    if !run.no_service {
        let service = connection
            .get(&format!(
                "/api/v1/namespaces/{}/services/{name}",
                run.namespace
            ))
            .await?;
        up::print_addresses(&connection, connection.host(), &service).await?;
    }
    print_line(&format!("Remove it with: {removal}"));
    Ok(())
}

/// Returns the part of a program's image names that precedes the tag.
fn before_tag(name: &str) -> String {
    format!("coracle.local/{name}:")
}

/// Derives a name such as `hello-world` from `target/Hello_World.wasm` or
/// `example.com/hello-world:1`.
fn name_of(source: &str) -> String {
    let last = source
        .rsplit(std::path::is_separator)
        .next()
        .unwrap_or(source);
    let stem = last.split(['.', ':', '@']).next().unwrap_or(last);
    stem.to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}

fn objects(run: &Run, name: &str, image: &str, is_imported: bool) -> Vec<Value> {
    let mut container = json!({"name": name, "image": image});
    if is_imported {
        container["imagePullPolicy"] = "Never".into();
    }
    if !run.arguments.is_empty() {
        container["args"] = json!(run.arguments);
    }
    if !run.env.is_empty() {
        container["env"] = run
            .env
            .iter()
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect();
    }
    if !run.no_service {
        container["ports"] = json!([{"name": "main", "containerPort": run.port}]);
        container["readinessProbe"] = json!({"tcpSocket": {"port": run.port}, "periodSeconds": 2});
    }
    let labels = json!({"app": name, MANAGED_BY: MANAGER});
    let metadata = json!({"name": name, "namespace": run.namespace, "labels": labels});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let mut spec = json!({"replicas": run.replicas, "selector": {"matchLabels": labels}, "template": template});
    if is_imported {
        spec["revisionHistoryLimit"] = REVISION_HISTORY_LIMIT.into();
    }
    let mut objects = vec![
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}),
    ];
    if !run.no_service {
        // Target the port by name, so that old pods keep serving while a new port rolls out.
        let spec = json!({"type": "NodePort", "selector": labels, "ports": [{"port": run.port, "targetPort": "main"}]});
        objects.push(
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
        );
    }
    objects
}

/// Returns the running cluster, and starts one only if none is known. A known cluster that does not
/// respond is an error, not a reason to start a second one.
async fn running_cluster(selector: &ClusterSelector) -> Result<Connection> {
    if let Some(Selected { entry, connection }) = connection::select_known(selector).await? {
        if !connection.is_alive().await {
            bail!(
                "the cluster at {} is not responding; start it with `coracle up -d`",
                entry.server
            );
        }
        return Ok(connection);
    }
    print_line("No cluster is running; starting one.");
    let data_dir = selector
        .data_dir
        .clone()
        .map_or_else(connection::default_data_dir, Ok)?;
    let mut arguments: Vec<OsString> = vec![
        "up".into(),
        "--detach".into(),
        "--data-dir".into(),
        data_dir.clone().into(),
    ];
    if let Some(file) = &selector.kubeconfig {
        arguments.extend(["--kubeconfig".into(), file.into()]);
    }
    background::start(arguments, &data_dir, Stdio::null()).await?;
    connection::connect(selector).await
}

async fn check_is_ours(
    connection: &Connection,
    object: &Value,
    namespace: &str,
    name: &str,
) -> Result<()> {
    let (kind, root) = if object["kind"] == "Service" {
        ("service", "/api/v1")
    } else {
        ("deployment", "/apis/apps/v1")
    };
    let path = format!(
        "{root}/namespaces/{}/{kind}s/{name}",
        connection::encode(namespace)
    );
    let (code, body) = connection
        .send(Method::GET, &path, None, Vec::new())
        .await?;
    if code != 404
        && connection::parse_json(code, &body)?["metadata"]["labels"][MANAGED_BY] != MANAGER
    {
        bail!("{kind}/{name} exists, and `coracle run` did not create it; choose another --name");
    }
    Ok(())
}

async fn is_stored(connection: &Connection, name: &str) -> bool {
    let images = image::stored(connection).await;
    images.is_ok_and(|images| images.iter().any(|image| image.name == name))
}

/// Removes the image of a rejected program. It stays if the server has accepted the Deployment.
async fn undo_import(connection: &Connection, name: &str) {
    match remove_if_unused(connection, vec![name.to_owned()]).await {
        Ok(removed) if removed.is_empty() => {}
        Ok(_) => print_line(&format!("image {name} removed")),
        Err(error) => note(&format!(
            "The image stays ({error}); remove it with: coracle image rm {name}"
        )),
    }
}

/// Removes the program's earlier images that no workload refers to. Nodes never garbage-collect
/// imported images.
async fn remove_unused_images(connection: &Connection, name: &str) -> Result<()> {
    let images = image::stored(connection)
        .await?
        .into_iter()
        .map(|image| image.name);
    let own = images.filter(|image| image.starts_with(&before_tag(name)));
    remove_if_unused(connection, own.collect()).await.map(drop)
}

/// Removes those of the images that no workload refers to, and returns their names.
async fn remove_if_unused(connection: &Connection, images: Vec<String>) -> Result<Vec<String>> {
    let mut unused = images;
    for path in WORKLOADS {
        if unused.is_empty() {
            break;
        }
        // Each kind nests its images differently, so search the JSON text. A false match only keeps
        // an image.
        let objects = connection.get(path).await?.to_string();
        unused.retain(|image| !objects.contains(image));
    }
    for image in &unused {
        image::remove(connection, image).await?;
    }
    Ok(unused)
}

/// Waits for the Deployment to become ready, and prints an explanation if it does not.
async fn becomes_ready(connection: &Connection, namespace: &str, name: &str) -> Result<bool> {
    let start_time = Instant::now();
    let mut failing = Duration::ZERO;
    let mut cause = String::new();
    let mut unreported_since = None;
    loop {
        let explanation = connection.why("deployment", namespace, name).await?;
        match explanation.verdict {
            Verdict::Healthy => return Ok(true),
            Verdict::Waiting => {}
            Verdict::Failing | Verdict::Unknown => failing += INTERVAL,
        }
        if failing > FAILING_MAX || start_time.elapsed() > WAITING_MAX {
            why::print(&explanation);
            return Ok(false);
        }
        if explanation.cause != cause {
            cause = explanation.cause;
            unreported_since = Some(Instant::now());
        } else if unreported_since
            .take_if(|since| since.elapsed() > QUIET)
            .is_some()
        {
            print_line(&format!("Waiting: {cause}"));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_comes_from_the_file_or_the_image() {
        for source in [
            "../out/My_App.wasm",
            "localhost:5000/team/my-app:1.2",
            "my-app@sha256:00",
        ] {
            assert_eq!(name_of(source), "my-app");
        }
    }

    #[tokio::test]
    async fn a_damaged_kubeconfig_is_an_error_and_starts_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let selector = ClusterSelector {
            data_dir: None,
            kubeconfig: Some(path.clone()),
        };
        assert_eq!(connection::known_entry(&selector).await.unwrap(), None);
        std::fs::write(path, "- a list").unwrap();
        let error = running_cluster(&selector).await.err().unwrap().to_string();
        let expected = "config is not a kubeconfig: it is not a YAML mapping; \
            repair the file, or choose another with --kubeconfig";
        assert!(error.ends_with(expected), "{error}");
    }
}
