//! Reads manifests and the images that their directories list, and sends them to the server.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle::cli::{self, Report, UPDATES, Update, Verb};
use coracle::{Applied, ApplyOptions, ClusterResult, Manifest};
use coracle_api::cluster::images::namespace_of_image;
use coracle_client::{Body, request_for};
use coracle_os::input;
use coracle_routes::table::{Apply, Delete, Wait};
use futures_util::TryStreamExt as _;
use http::header::{ACCEPT, CONTENT_TYPE};

use crate::args::{ComposeOptions, Files};
use crate::compose::project::{Project, is_compose};
use crate::connection::{self, Connection, JSON, json_lines};
use crate::image::{self, ImageScope};
use crate::object::Object;
use crate::terminal::{note, print_lines};

/// The objects and images read from the manifests.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    pub(crate) objects: Manifest,
    /// Names and files of images to import first.
    pub(crate) images: Vec<(String, PathBuf)>,
    pub(crate) compose: Option<Project>,
}

impl Manifests {
    /// Adds the images that a directory's `images.txt` lists, if it has that file.
    pub(crate) fn add_images_of(&mut self, directory: &Path) -> Result<()> {
        let list = directory.join("images.txt");
        if list.exists() {
            read_images(directory, &list, self)?;
        }
        Ok(())
    }

    /// Connects to a command's cluster, whose context may name the objects' namespace.
    pub(crate) async fn connect(&mut self, files: &Files) -> Result<Connection> {
        let has_any = self.compose.is_some() || !self.objects.is_empty();
        ensure!(has_any, "the manifest has no objects");
        let connection = connection::connect(&files.selector).await?;
        let namespace = connection.default_namespace();
        if files.namespace.is_none() && namespace != connection::DEFAULT_NAMESPACE {
            self.set_default_namespace(namespace)?;
        }
        Ok(connection)
    }

    /// Gives a namespace to the objects that specify none. The server ignores it for cluster-scoped
    /// kinds. Unlike [`ApplyOptions::namespace`], this allows objects in other namespaces.
    pub(crate) fn set_default_namespace(&mut self, namespace: &str) -> Result<()> {
        let entries = self.objects.entries.iter_mut();
        for entry in entries.filter(|entry| entry.namespace.is_empty()) {
            let mut object: serde_json::Value = serde_json::from_slice(&entry.json)?;
            object["metadata"]["namespace"] = namespace.into();
            entry.json = object.to_string().into();
            entry.namespace = namespace.into();
        }
        Ok(())
    }
}

/// Reads every path. `-` means stdin.
pub(crate) fn read(paths: &[PathBuf]) -> Result<Manifests> {
    let mut manifests = Manifests::default();
    for path in paths {
        let more = if path == Path::new("-") {
            let bytes = input::read_stream(std::io::stdin(), input::TEXT_BYTES_MAX)
                .context("cannot read standard input")?;
            Manifest::parse(bytes)?
        } else {
            Manifest::read(path)?
        };
        manifests.objects = manifests.objects.and(more)?;
        manifests.add_images_of(path)?;
    }
    // Report unusable objects before a cluster starts.
    cli::check_kinds(&manifests.objects)?;
    Ok(manifests)
}

/// Like [`read`], but merges the Compose files among the paths into a project.
pub(crate) async fn read_with_compose(
    paths: &[PathBuf],
    options: &ComposeOptions,
) -> Result<Manifests> {
    let (compose, plain): (Vec<_>, Vec<_>) =
        paths.iter().cloned().partition(|path| is_compose(path));
    let mut manifests = read(&plain)?;
    if compose.is_empty() {
        ensure!(
            options.profile.is_empty() && options.env_file.is_empty(),
            "--profile and --env-file need a Compose file"
        );
    } else {
        manifests.compose = Some(Project::load(&compose, options).await?);
    }
    Ok(manifests)
}

fn read_images(directory: &Path, path: &Path, manifests: &mut Manifests) -> Result<()> {
    let text = input::read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let parts: Vec<&str> = line.split_whitespace().collect();
        let [name, file] = parts.as_slice() else {
            bail!("{}: line {} is not NAME FILE", path.display(), number + 1);
        };
        manifests
            .images
            .push(((*name).to_owned(), directory.join(file)));
    }
    Ok(())
}

/// Asks the server to apply or delete the objects, if there are any, and prints a line for each.
pub(crate) async fn send(
    connection: &Connection,
    verb: Verb,
    manifest: &Manifest,
    options: &ApplyOptions,
) -> Result<Vec<Applied>> {
    if manifest.is_empty() {
        return Ok(Vec::new());
    }
    let report = request(connection, verb, manifest, options, note_waiting).await?;
    print_lines(report.lines());
    if report.code != 200 {
        bail!(report.message);
    }
    Ok(report.objects)
}

/// Prints why an object is not ready.
pub(crate) fn note_waiting(update: Update) {
    if let Update::Waiting(state) = update {
        note(&format!("Waiting for {}: {}", state.subject, state.text));
    }
}

/// Like [`send`], but returns the report, which may be that of a failure, and passes the progress of
/// the server's wait to `show`.
async fn request(
    connection: &Connection,
    verb: Verb,
    manifest: &Manifest,
    options: &ApplyOptions,
    show: fn(Update),
) -> Result<Report> {
    let (parameters, body) = cli::request(manifest, options);
    let mut request = match verb {
        Verb::Apply => request_for(Apply, &parameters, &body),
        Verb::Delete => request_for(Delete, &parameters, &body),
        Verb::Wait => request_for(Wait, &parameters, &body),
    }?;
    let accept = format!("{UPDATES}, {JSON}").parse()?;
    request.headers_mut().insert(ACCEPT, accept);
    let response = connection.send(request.map(Body::from)).await?;
    let media = response.headers().get(CONTENT_TYPE);
    let mut report = if media.is_some_and(|it| it == UPDATES) {
        let mut updates = json_lines(response.into_body());
        loop {
            let update = updates.try_next().await?;
            match update.context("the member stopped during the wait")? {
                Update::Report(report) => break *report,
                update => show(update),
            }
        }
    } else {
        let response = connection.collect(response).await?;
        // A failed request also returns a report, unless the server rejected it as a whole.
        let Ok(report) = serde_json::from_slice::<Report>(response.body()) else {
            connection::check(&response)?;
            bail!("the server's response is not a list of objects");
        };
        report
    };
    cli::relocate(&mut report, manifest);
    Ok(report)
}

/// Like [`send`], but prints only through `show`, and returns the server's verdict. Its error has
/// the lines of the objects that have caused it.
pub(crate) async fn verdict(
    connection: &Connection,
    verb: Verb,
    objects: impl IntoIterator<Item = impl serde::Serialize>,
    options: &ApplyOptions,
    show: fn(Update),
) -> Result<ClusterResult<()>> {
    let objects = Manifest::from_objects(objects)?;
    let report = request(connection, verb, &objects, options, show).await?;
    Ok(report.into_result().map(drop))
}

/// Has the server wait for an object that exists, and prints why it is not ready.
pub(crate) async fn wait(
    connection: &Connection,
    object: &Object,
    options: &ApplyOptions,
) -> Result<ClusterResult<()>> {
    let objects = [object.reference()];
    verdict(connection, Verb::Wait, objects, options, note_waiting).await
}

/// Deletes objects with [`send`].
pub(crate) async fn delete(
    connection: &Connection,
    objects: &[Object],
    options: &ApplyOptions,
) -> Result<()> {
    let objects = Manifest::from_objects(objects.iter().map(Object::reference))?;
    send(connection, Verb::Delete, &objects, options)
        .await
        .map(drop)
}

pub(crate) async fn import_images(connection: &Connection, manifests: &Manifests) -> Result<()> {
    for (name, file) in &manifests.images {
        // The manifests name the image, so it must not get another name.
        let scope = match namespace_of_image(name) {
            Some(namespace) => ImageScope::for_imports(connection, namespace).await?,
            None => ImageScope::Cluster,
        };
        image::import(connection, &scope, name, file).await?;
    }
    Ok(())
}

/// Applies the objects with [`send`], and takes over the fields of other managers.
pub(crate) async fn apply(connection: &Connection, objects: &Manifest) -> Result<Vec<Applied>> {
    let options = ApplyOptions::new().force(true);
    send(connection, Verb::Apply, objects, &options).await
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_directory_is_read_in_the_order_of_names_with_its_images() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        let object =
            |name: &str| format!("{{kind: Secret, apiVersion: v1, metadata: {{name: {name}}}}}");
        file(
            "b.yml",
            &format!("{}\n---\n{}\n---\n", object("b"), object("c")),
        );
        file(
            "a.yaml",
            &format!("kind: List\nitems: [{}, {}]\n", object("a1"), object("a2")),
        );
        file("notes.txt", "kind: [");
        file("images.txt", "# guests\nweb:1 web.wasm\n");
        let manifests = read(&[directory.path().to_owned()]).unwrap();
        assert_eq!(
            format!("{:?}", manifests.objects),
            r#"["Secret/a1", "Secret/a2", "Secret/b", "Secret/c"]"#
        );
        assert_eq!(
            manifests.images,
            [("web:1".into(), directory.path().join("web.wasm"))]
        );
        file("images.txt", "web:1\n");
        assert!(
            read(&[directory.path().to_owned()])
                .unwrap_err()
                .to_string()
                .ends_with("line 1 is not NAME FILE")
        );
    }

    #[test]
    fn an_invalid_object_is_rejected_with_its_location() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bad.yaml");
        for (text, reason) in [
            (
                "kind: Secret\napiVersion: v1\n",
                "column 1: the object has no metadata.name",
            ),
            (
                "{kind: Gadget, apiVersion: v1, metadata: {name: x}}",
                "column 2: no matches for kind \"Gadget\" in version \"v1\"; Coracle does not serve Gadget",
            ),
        ] {
            fs::write(&path, text).unwrap();
            let error = read(std::slice::from_ref(&path)).unwrap_err();
            assert_eq!(
                format!("{error:#}"),
                format!("{}, document 1, line 1, {reason}", path.display())
            );
        }
    }
}
