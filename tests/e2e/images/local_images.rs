//! Container images that are in no registry, because they were built on the node or loaded from a
//! file.

use serde_json::json;

use crate::docker::container_data::cluster_on;
use crate::docker::containers::{container, create, event, logs, phase, pod, wait};
use crate::harness::{Cluster, Docker, Options, eventually, unique};
use crate::tests;

tests! {
    run_builds_a_dockerfile_and_rolls_out_a_rebuilt_image: [Docker],
    an_image_that_was_built_on_the_node_runs_by_its_name_alone: [Docker],
    a_docker_save_archive_can_be_imported: [Docker],
    an_imported_image_survives_its_removal_from_the_engine: [Docker],
}

#[track_caller]
fn up(docker: &Docker) -> Cluster {
    let arguments = ["--name", &docker.node, "--docker", docker.socket()];
    Cluster::with(&Options {
        arguments: &arguments,
        memory: true,
        ..Options::default()
    })
}

/// An image in the Engine, which is removed on drop.
struct Image<'docker> {
    docker: &'docker Docker,
    name: String,
}

impl<'docker> Image<'docker> {
    fn built(docker: &'docker Docker) -> Self {
        let name = format!("coracle-test-{}", unique());
        docker.image(&name, "echo built here");
        Self { docker, name }
    }
}

impl Drop for Image<'_> {
    fn drop(&mut self) {
        self.docker.run(&["image", "rm", "-f", &self.name]);
    }
}

fn an_image_that_was_built_on_the_node_runs_by_its_name_alone() {
    let docker = Docker::new();
    let cluster = up(&docker);
    let image = Image::built(&docker);
    let never = json!({"restartPolicy": "Never"});
    let of = |image: &str| json!({"image": image, "command": null});
    create(&cluster, &pod("built", "", &never, &of(&image.name)));
    let built = wait(&cluster, "built", "has succeeded", |status| {
        phase(status, "Succeeded")
    });
    assert_eq!(
        built["spec"]["containers"][0]["imagePullPolicy"], "Always",
        "Kubernetes' default for an image without a tag"
    );
    logs(&cluster, "built", |text| text == "built here\n");
    event(
        &cluster,
        "built",
        &format!(
            "Container image \"{}\" already present on machine",
            image.name
        ),
    );

    create(
        &cluster,
        &pod("absent", "", &never, &of("localhost:1/absent")),
    );
    wait(&cluster, "absent", "has no image", |status| {
        container(status)["state"]["waiting"]["reason"] == "ImagePullBackOff"
    });
    event(&cluster, "absent", "`docker build -t localhost:1/absent .`");
}

fn run_builds_a_dockerfile_and_rolls_out_a_rebuilt_image() {
    let docker = Docker::new();
    let cluster = up(&docker);
    let base = Image::built(&docker);
    let name = format!("{}-web", base.name);
    let _built = Image {
        docker: &docker,
        name: name.clone(),
    };
    let project = cluster.path(&name).to_string_lossy().into_owned();
    std::fs::create_dir(&project).expect("a directory is created");
    let dockerfile = format!(
        "FROM {}\nEXPOSE 3000\nSTOPSIGNAL SIGKILL\nCOPY index.html /www/\nCMD httpd -f -p 3000 -h /www",
        base.name
    );
    cluster.write(&format!("{name}/Dockerfile"), &dockerfile);

    for (source, text) in [(&name, "first"), (&name, "second"), (&project, "third")] {
        cluster.write(&format!("{name}/index.html"), text);
        if *source == name {
            docker.run(&["build", "-t", &name, &project]).ok();
        }
        cluster.coracle(&["run", source]).ok();
        eventually("the new version answers on its exposed port", || {
            let path = format!("/api/v1/namespaces/default/services/{name}:3000/proxy/");
            let response = cluster.http().get(&path);
            (response.text == text).then_some(()).ok_or(response)
        });
    }
    let service = cluster.get(&format!("/api/v1/namespaces/default/services/{name}"));
    assert_eq!(
        service["spec"]["type"], "ClusterIP",
        "nobody asked for a port"
    );
    let again = cluster.coracle(&["run", &project]).ok();
    assert!(
        again.contains(&format!("deployment.apps/{name} unchanged")),
        "{again}"
    );
    cluster.coracle(&["delete", &name]).ok();
    assert_eq!(
        docker
            .run(&["images", "-q", &format!("coracle.local/{name}")])
            .ok(),
        ""
    );
}

fn a_docker_save_archive_can_be_imported() {
    let docker = Docker::new();
    let cluster = up(&docker);
    let saved = Image::built(&docker);
    let file = cluster.path("saved.tar").to_string_lossy().into_owned();
    docker.run(&["save", "-o", &file, &saved.name]).ok();
    docker.run(&["image", "rm", "-f", &saved.name]).ok();
    let imported = Image {
        docker: &docker,
        name: format!("example.com/{}:v2", saved.name),
    };
    let output = cluster
        .coracle(&["image", "import", &imported.name, &file])
        .ok();
    assert!(
        output.starts_with(&format!("image {} imported (sha256:", imported.name)),
        "{output}"
    );
    create(
        &cluster,
        &pod(
            "imported",
            "",
            &json!({"restartPolicy": "Never"}),
            &json!({"image": imported.name, "imagePullPolicy": "Always", "command": null}),
        ),
    );
    wait(&cluster, "imported", "has succeeded", |status| {
        phase(status, "Succeeded")
    });
    logs(&cluster, "imported", |text| text == "built here\n");

    let name = "example.com/damaged:v1";
    cluster.write("damaged.tar", &format!("{:257}ustar{:250}", "", ""));
    let reason = cluster
        .coracle(&["image", "import", name, "damaged.tar"])
        .fails();
    assert!(reason.contains("cannot import damaged.tar: "), "{reason}");
}

fn an_imported_image_survives_its_removal_from_the_engine() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    let image = Image::built(&docker);
    let name = image.name.as_str();
    let file = cluster.path("saved.tar").to_string_lossy().into_owned();
    docker.run(&["save", "-o", &file, name]).ok();
    docker.run(&["image", "rm", "-f", name]).ok();
    cluster.coracle(&["image", "import", name, &file]).ok();
    // A prune would also take the images of other tests.
    docker.run(&["image", "rm", "-f", name]).ok();

    let never = json!({"restartPolicy": "Never"});
    let main = json!({"image": name, "command": null});
    create(&cluster, &pod("nightly", "", &never, &main));
    logs(&cluster, "nightly", |text| text == "built here\n");

    cluster.delete("pod/nightly");
    cluster.until_gone("pod/nightly");
    cluster.coracle(&["image", "remove", name]).ok();
    eventually("the archive goes with the image", || {
        let archives = std::fs::read_dir(cluster.data_dir().join("restored-images"));
        match archives.unwrap().count() {
            0 => Ok(()),
            count => Err(count),
        }
    });
}
