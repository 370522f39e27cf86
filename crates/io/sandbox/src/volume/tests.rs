use bytes::Bytes;
use coracle_runtime::{ContainerId, Propagation};

use super::*;

fn file(path: &str, contents: &'static str) -> VolumeFile {
    VolumeFile {
        path: path.to_owned(),
        contents: Bytes::from_static(contents.as_bytes()),
        mode: 0o644,
        owner: None,
    }
}

fn spec(mounts: Vec<Mount>) -> ContainerSpec {
    let id = ContainerId {
        pod: "uid".into(),
        container: "web".to_owned(),
        instance: 0,
    };
    ContainerSpec {
        mounts,
        ..ContainerSpec::new(id, "web")
    }
}

fn mount(path: &str, sub_path: Option<&str>) -> Mount {
    Mount {
        volume: "config".to_owned(),
        path: path.to_owned(),
        sub_path: sub_path.map(str::to_owned),
        read_only: true,
        propagation: Propagation::None,
    }
}

fn prepare(pod: &PodDir, spec: &ContainerSpec) -> Result<Prepared, String> {
    pod.prepare(spec, &NodeFiles::default())
        .map_err(|error| error.message().to_owned())
}

fn read(prepared: &Prepared, path: &str) -> io::Result<String> {
    io::read_to_string(
        prepared
            .mounts
            .locate(Path::new(path), Access::Follow)?
            .open_file()?,
    )
}

#[test]
fn rewriting_a_volume_replaces_exactly_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    let volume = dir.path().join("files/config");
    pod.write_volume(
        "config",
        &VolumeSource::Files(vec![file("a", "1"), file("sub/b", "2")]),
    )
    .unwrap();
    assert_eq!(fs::read_to_string(volume.join("sub/b")).unwrap(), "2");
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "3")]))
        .unwrap();
    assert_eq!(fs::read_to_string(volume.join("a")).unwrap(), "3");
    let left: Vec<_> = fs::read_dir(&volume)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(left, ["a"]);
}

#[cfg(unix)]
#[test]
fn a_projected_file_gets_a_new_mode_even_if_its_contents_stay() {
    use std::os::unix::fs::PermissionsExt as _;

    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    for mode in [0o644, 0o400] {
        let files = vec![VolumeFile {
            mode,
            ..file("a", "1")
        }];
        pod.write_volume("config", &VolumeSource::Files(files))
            .unwrap();
        let found = fs::metadata(dir.path().join("files/config/a")).unwrap();
        assert_eq!(found.permissions().mode() & 0o777, mode);
    }
}

#[test]
fn paths_that_lead_out_of_a_volume_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    for path in ["../a", "/etc/passwd", "", "a/../../b"] {
        let error = pod
            .write_volume("config", &VolumeSource::Files(vec![file(path, "1")]))
            .unwrap_err()
            .to_string();
        assert!(error.contains("is not a path inside a volume"), "{error}");
    }
    assert!(
        pod.write_volume(
            "../config",
            &VolumeSource::EmptyDir {
                size_limit: None,
                in_memory: false
            }
        )
        .is_err()
    );
    pod.write_volume(
        "config",
        &VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        },
    )
    .unwrap();
    assert!(prepare(&pod, &spec(vec![mount("/config", Some("../.."))])).is_err());
}

#[test]
fn a_mounted_file_and_the_termination_message_lie_in_the_root() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    pod.write_volume("config", &VolumeSource::Files(vec![file("app.yaml", "1")]))
        .unwrap();
    let prepared = prepare(
        &pod,
        &spec(vec![mount("/etc/app/config.yaml", Some("app.yaml"))]),
    )
    .unwrap();
    let seen: Vec<_> = prepared
        .mounts
        .preopens
        .iter()
        .map(|preopen| preopen.guest.as_str())
        .collect();
    assert_eq!(seen, ["/"]);
    assert_eq!(read(&prepared, "/etc/app/config.yaml").unwrap(), "1");
    assert_eq!(termination_message(&prepared.termination_message), None);
    fs::write(
        prepared.mounts.preopens[0]
            .directory
            .host
            .join("dev/termination-log"),
        "x".repeat(5_000),
    )
    .unwrap();
    assert_eq!(
        termination_message(&prepared.termination_message)
            .unwrap()
            .len(),
        4_096
    );
}

#[test]
fn the_working_directory_comes_first_and_a_read_only_root_leaves_the_termination_message_writable()
{
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    pod.write_volume("config", &VolumeSource::Files(vec![file("sub/a", "1")]))
        .unwrap();
    let mut spec = spec(vec![mount("/config", None)]);
    let mut seen = |working_dir: &str, read_only_root| {
        spec.working_dir = Some(working_dir.to_owned());
        spec.security.read_only_root = read_only_root;
        let shown = |preopen: &Preopen| {
            format!(
                "{}{}",
                preopen.guest,
                if preopen.read_only { ":ro" } else { "" }
            )
        };
        prepare(&pod, &spec).map(|prepared| {
            prepared
                .mounts
                .preopens
                .iter()
                .map(shown)
                .collect::<Vec<_>>()
                .join(" ")
        })
    };
    assert_eq!(seen("/app", false).unwrap(), "/app /config:ro /");
    assert_eq!(seen("/app", true).unwrap(), "/app:ro /config:ro /dev /:ro");
    assert_eq!(
        seen("/config/sub", false).unwrap(),
        "/config/sub:ro /config:ro /"
    );
    assert!(
        seen("/config/none", false)
            .unwrap_err()
            .starts_with("enter the working directory /config/none")
    );
    assert!(
        seen(&"/a".repeat(100_000), false)
            .unwrap_err()
            .contains("levels")
    );
}

#[test]
fn the_files_of_a_root_count_as_the_containers_storage_until_it_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    let mut spec = spec(Vec::new());
    for instance in [0, 0, 1] {
        spec.id.instance = instance;
        let root = prepare(&pod, &spec).unwrap().mounts.preopens[0]
            .directory
            .host
            .clone();
        assert!(pod.used().containers["web"] < 1 << 20);
        fs::write(root.join("tmp/large"), vec![1; 1 << 20]).unwrap();
        assert!(pod.used().containers["web"] >= 1 << 20);
    }
}

#[test]
fn a_missing_volume_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let error = prepare(
        &PodDir::from(dir.path().to_owned()),
        &spec(vec![mount("/config", None)]),
    )
    .unwrap_err();
    assert_eq!(error, "volume \"config\" is not there");
}

#[cfg(unix)]
#[test]
fn links_of_a_guest_lead_nowhere() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().join("pod"));
    fs::write(dir.path().join("secret"), "secret").unwrap();
    pod.write_volume(
        "config",
        &VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        },
    )
    .unwrap();
    std::os::unix::fs::symlink("../../..", dir.path().join("pod/volumes/config/out")).unwrap();
    let error = prepare(&pod, &spec(vec![mount("/config", Some("out/made"))])).unwrap_err();
    assert_eq!(error, "subPath \"out/made\" is outside of its volume");
    assert!(!dir.path().join("made").exists());
    let mut spec = spec(vec![mount("/config", None)]);
    spec.termination_message_path = "/config/out/secret".to_owned();
    let prepared = prepare(&pod, &spec).unwrap();
    assert!(
        dir.path().join("pod/volumes/config/out/secret").exists(),
        "through the link, it is there"
    );
    assert_eq!(termination_message(&prepared.termination_message), None);
}

#[test]
fn projected_files_are_read_only_regardless_of_the_mount() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "1")]))
        .unwrap();
    let prepared = prepare(
        &pod,
        &spec(vec![Mount {
            read_only: false,
            ..mount("/config", None)
        }]),
    )
    .unwrap();
    assert!(prepared.mounts.preopens[1].read_only);
}

/// If a directory that is mounted on its own is replaced by a link, no later instance may follow
/// that link.
#[cfg(unix)]
#[test]
fn a_mounted_directory_stays_the_same_whatever_a_guest_puts_in_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().join("pod"));
    let volume = dir.path().join("pod/volumes/config");
    pod.write_volume(
        "config",
        &VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        },
    )
    .unwrap();
    let prepared = prepare(&pod, &spec(vec![mount("/own", Some("a/b"))])).unwrap();
    fs::write(volume.join("a/b/file"), "inside").unwrap();
    fs::write(dir.path().join("file"), "outside").unwrap();
    fs::rename(volume.join("a/b"), volume.join("moved")).unwrap();
    std::os::unix::fs::symlink("../../../..", volume.join("a/b")).unwrap();
    assert_eq!(
        fs::read_to_string(volume.join("a/b/file")).unwrap(),
        "outside"
    );
    let seen = &prepared.mounts.preopens[1].directory;
    assert_eq!(
        fs::read_to_string(seen.host.join("file")).unwrap(),
        "inside"
    );
    assert_eq!(
        seen.open().unwrap().read_to_string("file").unwrap(),
        "inside"
    );
    assert!(prepare(&pod, &spec(vec![mount("/own", Some("a/b"))])).is_err());
}

#[test]
fn a_volume_may_be_the_root() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "1")]))
        .unwrap();
    let prepared = prepare(&pod, &spec(vec![mount("/", None)])).unwrap();
    assert_eq!(
        prepared.mounts.preopens[0]
            .directory
            .open()
            .unwrap()
            .read_to_string("a")
            .unwrap(),
        "1"
    );
}

#[test]
fn a_file_from_the_cluster_is_mounted_in_any_directory_and_keeps_its_contents() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().to_owned());
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "1")]))
        .unwrap();
    let paths = ["/config/b", "/config/missing/b", "/b", "/etc/b"];
    let mut spec = spec(paths.map(|path| mount(path, Some("a"))).into());
    spec.mounts.push(mount("/config", None));
    spec.security.read_only_root = true;
    let prepared = prepare(&pod, &spec).unwrap();
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "2")]))
        .unwrap();
    assert_eq!(paths.map(|path| read(&prepared, path).unwrap()), ["1"; 4]);
    assert_eq!(read(&prepared, "/config/a").unwrap(), "2");
}

#[cfg(unix)]
#[test]
fn no_link_leads_a_writable_host_path_out_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let top = dir.path().join("top");
    fs::create_dir_all(top.join("outer/sibling")).unwrap();
    let pod = PodDir::from(dir.path().join("pod"));
    let mut node = NodeFiles::default();
    let mut mounts = Vec::new();
    for (volume, path) in [("outer", "outer"), ("inner", "outer/inner")] {
        let source = VolumeSource::HostPath {
            path: top.join(path).to_str().unwrap().to_owned(),
            expects: String::new(),
            protected: vec![pod.path.clone()],
            fs_group: None,
            size_limit: None,
        };
        node.note(volume, &source);
        mounts.push(Mount {
            volume: volume.to_owned(),
            read_only: false,
            ..mount(&format!("/{volume}"), None)
        });
    }
    let prepare_with_link_to = |target| {
        let link = top.join("outer/inner");
        std::os::unix::fs::symlink(target, &link).unwrap();
        let prepared = pod.prepare(&spec(mounts.clone()), &node);
        fs::remove_file(link).unwrap();
        prepared
    };
    prepare_with_link_to("sibling").unwrap();
    for target in ["..", "/"] {
        let error = prepare_with_link_to(target).unwrap_err();
        assert!(error.message().contains("a link leads out"), "{error:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn no_field_of_a_pod_leads_to_a_protected_path() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    let pod = PodDir::from(dir.path().join("data/pod"));
    pod.create().unwrap();
    fs::write(home.join("data/token"), "marker").unwrap();
    std::os::unix::fs::symlink("data", home.join("link")).unwrap();
    let source = |path: PathBuf| {
        let path = path.to_str().unwrap().to_owned();
        let protected = vec![home.join("data")];
        VolumeSource::HostPath {
            path,
            expects: String::new(),
            protected,
            fs_group: None,
            size_limit: None,
        }
    };
    let through_proc = format!("/proc/self/root{}/data", home.display());
    for path in [
        "data",
        "data/token",
        "link",
        "link/made",
        &through_proc,
        "/proc/self",
        "/dev/null",
    ] {
        let error = pod
            .write_volume("config", &source(home.join(path)))
            .unwrap_err()
            .to_string();
        assert!(error.contains("the node hides"), "{path}: {error}");
    }
    let mut node = NodeFiles::default();
    node.note("config", &source(home.into()));
    let resolved = || {
        spec(vec![Mount {
            read_only: false,
            ..mount("/host", None)
        }])
    };
    let mut file_inside = resolved();
    fs::write(home.join("file"), "").unwrap();
    file_inside
        .mounts
        .push(mount("/host/data/made", Some("file")));
    let parts =
        ["data", "link/token", "data/made"].map(|part| spec(vec![mount("/host", Some(part))]));
    for spec in parts.into_iter().chain([
        ContainerSpec {
            working_dir: Some("/host/link".into()),
            ..resolved()
        },
        file_inside,
    ]) {
        assert!(
            pod.prepare(&spec, &node)
                .unwrap_err()
                .message()
                .contains("the node hides"),
            "{spec:?}"
        );
    }
    assert!(!home.join("data/made").exists());
    let spec = ContainerSpec {
        termination_message_path: "/host/data/token".into(),
        ..resolved()
    };
    let prepared = pod.prepare(&spec, &node).unwrap();
    assert_eq!(termination_message(&prepared.termination_message), None);
    for path in ["/host/link/token", "/host/data"] {
        assert_eq!(
            prepared
                .mounts
                .host_path(Path::new(path))
                .unwrap_err()
                .kind(),
            io::ErrorKind::PermissionDenied
        );
    }
}

#[test]
fn a_backslash_in_a_manifest_makes_no_file_outside_the_root() {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir::from(dir.path().join("pod"));
    let path = r"/..\..\..\..\out";
    pod.write_volume("config", &VolumeSource::Files(vec![file("a", "1")]))
        .unwrap();
    for spec in [
        spec(vec![mount(path, None)]),
        spec(vec![mount(path, Some("a"))]),
        ContainerSpec {
            working_dir: Some(path.into()),
            ..spec(Vec::new())
        },
        ContainerSpec {
            termination_message_path: path.into(),
            ..spec(Vec::new())
        },
    ] {
        let prepared = prepare(&pod, &spec);
        assert!(!dir.path().join("out").exists());
        assert_eq!(prepared.is_err(), cfg!(windows), "{prepared:?}");
    }
}

#[test]
fn a_key_that_differs_only_in_case_never_takes_the_place_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let write = |files| {
        PodDir::from(dir.path().to_owned()).write_volume("config", &VolumeSource::Files(files))
    };
    assert_eq!(
        write(vec![file("a", "1"), file("A", "2")]).is_ok(),
        cfg!(target_os = "linux")
    );
    write(vec![file("b", "3")])
        .and_then(|()| write(vec![file("B", "3")]))
        .unwrap();
    assert_eq!(
        fs::read_to_string(dir.path().join("files/config/B")).unwrap(),
        "3"
    );
}

#[test]
fn a_host_path_shows_its_files_but_no_protected_one_under_any_spelling() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    let mut node = NodeFiles::default();
    fs::write(home.join("key"), "secret")
        .and_then(|()| fs::write(home.join("open"), "1"))
        .unwrap();
    fs::hard_link(home.join("key"), home.join("alias")).unwrap();
    let path = home.to_str().unwrap().into();
    let protected = vec![home.join("key"), home.join("later")];
    node.note(
        "config",
        &VolumeSource::HostPath {
            path,
            expects: String::new(),
            protected,
            fs_group: None,
            size_limit: None,
        },
    );
    let prepared = PodDir::from(home.join("pod"))
        .prepare(&spec(vec![mount("/host", None)]), &node)
        .unwrap();
    assert_eq!(read(&prepared, "/host/open").unwrap(), "1");
    for name in ["key", "KEY", "key.", "key::$DATA", "alias"] {
        assert!(read(&prepared, &format!("/host/{name}")).is_err(), "{name}");
    }
    let later = prepared
        .mounts
        .locate(Path::new("/host/LATER"), Access::Follow);
    assert_eq!(later.is_ok(), cfg!(target_os = "linux"));
}
