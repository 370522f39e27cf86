use coracle_runtime::{ContainerId, RuntimeKind};

use super::*;

fn file(path: &str, contents: &'static str) -> VolumeFile {
    VolumeFile {
        path: path.into(),
        contents: contents.as_bytes().into(),
        mode: 0o644,
        owner: None,
    }
}

fn pod() -> (tempfile::TempDir, PodDir) {
    let dir = tempfile::tempdir().unwrap();
    let pod = PodDir {
        path: dir.path().join("uid"),
        memory: dir.path().join("memory"),
    };
    pod.create(&Sandbox::new(
        RuntimeKind::Container,
        "uid".into(),
        [10, 42, 0, 2].into(),
    ))
    .unwrap();
    (dir, pod)
}

fn write(pod: &PodDir, files: Vec<VolumeFile>) -> PathBuf {
    match pod
        .write_volume("config", &VolumeSource::Files(files), None)
        .unwrap()
    {
        Backing::Projected(directory) => directory,
        other => panic!("{other:?}"),
    }
}

fn spec() -> ContainerSpec {
    ContainerSpec::new(
        ContainerId {
            pod: "uid".into(),
            container: "web".into(),
            instance: 0,
        },
        "web",
    )
}

fn mount(volume: &str, sub_path: Option<&str>) -> Mount {
    Mount {
        volume: volume.into(),
        path: "/mnt".into(),
        sub_path: sub_path.map(str::to_owned),
        read_only: false,
        propagation: Propagation::None,
    }
}

#[test]
fn a_rewritten_volume_shows_exactly_its_new_files_in_the_same_directory() {
    let (_dir, pod) = pod();
    let directory = write(&pod, vec![file("a", "1"), file("sub/b", "2")]);
    assert_eq!(fs::read_to_string(directory.join("sub/b")).unwrap(), "2");
    let open = fs::File::open(&directory).unwrap();
    write(&pod, vec![file("a", "3"), file("c", "4")]);
    assert_eq!(fs::read_to_string(directory.join("a")).unwrap(), "3");
    assert_eq!(fs::read_to_string(directory.join("c")).unwrap(), "4");
    assert!(!directory.join("sub").exists());
    let inode = |directory: fs::Metadata| std::os::unix::fs::MetadataExt::ino(&directory);
    assert_eq!(
        inode(open.metadata().unwrap()),
        inode(fs::metadata(&directory).unwrap())
    );
}

#[test]
fn the_files_of_a_volume_change_together() {
    let (_dir, pod) = pod();
    let directory = write(&pod, vec![file("a", "1"), file("b", "1")]);
    let before = fs::read_link(directory.join(DATA)).unwrap();
    write(&pod, vec![file("a", "1"), file("b", "1")]);
    assert_eq!(
        fs::read_link(directory.join(DATA)).unwrap(),
        before,
        "what is the same stays"
    );
    write(&pod, vec![file("a", "2"), file("b", "2")]);
    assert_ne!(fs::read_link(directory.join(DATA)).unwrap(), before);
    assert!(!directory.join(before).exists());
}

#[test]
fn a_projected_file_gets_a_new_mode_even_if_its_contents_stay() {
    let (_dir, pod) = pod();
    write(&pod, vec![file("a", "1")]);
    let private = VolumeFile {
        mode: 0o400,
        ..file("a", "1")
    };
    let directory = write(&pod, vec![private]);
    assert_eq!(mode_of(&directory.join("a")).unwrap() & 0o777, 0o400);
}

#[test]
fn projected_files_are_read_only_and_a_sub_path_is_the_file_itself() {
    let (_dir, pod) = pod();
    let directory = write(&pod, vec![file("a", "1")]);
    let mounted = |sub_path| {
        resolve(
            &mount("config", sub_path),
            Backing::Projected(directory.clone()),
            None,
        )
    };
    let Ok(Mounted::Path {
        read_only: true,
        host,
        ..
    }) = mounted(Some("a"))
    else {
        panic!()
    };
    assert!(host.is_file());
    assert!(mounted(Some("missing")).is_err());
    assert!(mounted(Some("../../hosts")).is_err());
}

#[test]
fn a_link_of_a_container_does_not_lead_out_of_its_volume() {
    let (_dir, pod) = pod();
    let source = VolumeSource::EmptyDir {
        size_limit: None,
        in_memory: false,
    };
    let Backing::Directory(directory) = pod.write_volume("own", &source, None).unwrap() else {
        panic!()
    };
    symlink("/etc", directory.join("out")).unwrap();
    let shared = || Backing::Shared {
        directory: directory.clone(),
        name: "v".into(),
    };
    let error = resolve(&mount("own", Some("out/ssh")), shared(), None)
        .unwrap_err()
        .to_string();
    assert!(error.contains("outside of its volume"), "{error}");
    let part = Some("made/here".to_owned());
    let path = "/mnt".to_owned();
    let made = resolve(&mount("own", Some("made/here")), shared(), None).unwrap();
    assert_eq!(
        made,
        Mounted::Volume {
            name: "v".into(),
            part,
            path,
            read_only: false
        },
        "the Engine finds the part itself"
    );
    assert!(directory.join("made/here").is_dir());
    let refused = resolve(
        &mount("own", Some("made")),
        Backing::Directory(directory),
        None,
    )
    .unwrap_err()
    .to_string();
    assert!(refused.contains("Docker Engine 26"), "{refused}");
}

#[test]
fn a_container_gets_hosts_resolv_conf_and_a_termination_message_file() {
    let (_dir, pod) = pod();
    let mounted = pod.prepare(&spec(), |_| None, None).unwrap();
    let paths: Vec<&str> = mounted
        .iter()
        .map(|mounted| match mounted {
            Mounted::Path { path, .. } | Mounted::Volume { path, .. } | Mounted::Empty { path } => {
                path.as_str()
            }
        })
        .collect();
    assert_eq!(
        paths,
        ["/etc/hosts", "/etc/resolv.conf", "/dev/termination-log"]
    );
    assert!(
        fs::read_to_string(pod.path.join("hosts"))
            .unwrap()
            .contains("10.42.0.2\tuid\n")
    );
    assert_eq!(pod.termination_message("web", 0), None);
    fs::write(
        pod.path.join("containers/web-0/termination-message"),
        "goodbye",
    )
    .unwrap();
    assert_eq!(
        pod.termination_message("web", 0).as_deref(),
        Some("goodbye")
    );
    pod.remove_container("web", 0);
    assert_eq!(pod.termination_message("web", 0), None);
}

#[test]
fn a_host_path_must_match_its_type() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, b"").unwrap();
    assert!(host_path(&file, "File").is_ok());
    let error = host_path(&file, "Directory").unwrap_err().to_string();
    assert!(error.starts_with("hostPath type check failed"), "{error}");
    assert!(host_path(&dir.path().join("made"), "DirectoryOrCreate").is_ok());
    assert!(dir.path().join("made").is_dir());
}

#[test]
fn a_sub_path_of_a_memory_volume_is_left_to_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().canonicalize().unwrap();
    let memory = |directory, supports_sub_path| {
        Backing::Memory(Memory {
            name: "v".into(),
            directory,
            supports_sub_path,
        })
    };
    let whole = resolve(
        &mount("m", None),
        memory(Some(directory.clone()), true),
        None,
    )
    .unwrap();
    let volume = |part: Option<&str>| Mounted::Volume {
        name: "v".into(),
        part: part.map(str::to_owned),
        path: "/mnt".into(),
        read_only: false,
    };
    assert_eq!(whole, volume(None));
    let part = resolve(
        &mount("m", Some("a/b")),
        memory(Some(directory.clone()), true),
        None,
    )
    .unwrap();
    assert_eq!(part, volume(Some("a/b")));
    assert!(
        directory.join("a/b").is_dir(),
        "it is made where this process sees the volume"
    );
    symlink("/etc", directory.join("out")).unwrap();
    for wrong in ["out", "../x"] {
        assert!(
            resolve(
                &mount("m", Some(wrong)),
                memory(Some(directory.clone()), true),
                None
            )
            .is_err(),
            "{wrong}"
        );
    }
    assert_eq!(
        resolve(&mount("m", Some("a/b")), memory(None, true), None).unwrap(),
        volume(Some("a/b"))
    );
    assert!(resolve(&mount("m", Some("../b")), memory(None, true), None).is_err());
    let refused = resolve(&mount("m", Some("a")), memory(None, false), None)
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("\"m\"") && refused.contains("Docker Engine 26"),
        "{refused}"
    );
}

#[test]
fn a_link_in_an_image_does_not_mount_files_of_the_node() {
    let volume = tempfile::tempdir().unwrap();
    symlink("/etc", volume.path().join("link")).unwrap();
    assert_eq!(
        projected_file(volume.path(), "link")
            .unwrap_err()
            .to_string(),
        "subPath \"link\" is outside of its volume"
    );
}

/// Returns the masks for a container that mounts a path under `home` at `/mnt`. The node protects
/// `a/data` and `config` in `home`.
fn masks(home: &Path, path: &str, mount: Mount) -> Result<Vec<String>, String> {
    let protected = ["a/data", "a/data/key", "config", "missing"]
        .map(|name| home.join(name))
        .into();
    let host = HostPath {
        path: home.join(path),
        expects: String::new(),
        protected,
    };
    let spec = ContainerSpec {
        mounts: vec![mount],
        ..spec()
    };
    let masks = protected::masks(
        &spec,
        &mut [("host".to_owned(), Backing::Host(host))].into(),
        false,
    );
    let masks = masks.map_err(|error| error.message().to_owned())?;
    let shown = |mask| match mask {
        Mounted::Path { host, path, .. } => format!(
            "{path}={}",
            host.strip_prefix(home).unwrap_or(&host).display()
        ),
        Mounted::Empty { path } | Mounted::Volume { path, .. } => path,
    };
    Ok(masks.into_iter().map(shown).collect())
}

#[test]
fn a_protected_path_is_refused_under_any_name_and_covered_below_a_mount() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path().canonicalize().unwrap();
    fs::create_dir_all(home.join("a/data/key")).unwrap();
    fs::write(home.join("config"), "").unwrap();
    symlink(home.join("a/data"), home.join("link")).unwrap();
    let through_proc = format!("/proc/self/root{}/config", home.display());
    let refused = [
        ("a/data", None),
        ("link/new", None),
        ("a", Some("data")),
        ("", Some("link")),
        (&through_proc, None),
    ];
    for (path, sub_path) in refused {
        let error = masks(&home, path, mount("host", sub_path)).unwrap_err();
        assert!(error.contains("the node hides its data"), "{path}: {error}");
    }
    assert_eq!(
        masks(&home, "", mount("host", None)).unwrap(),
        ["/mnt/a=a", "/mnt/a/data", "/mnt/config=/dev/null"]
    );
    assert_eq!(
        masks(&home, "", mount("host", Some("a"))).unwrap(),
        ["/mnt/data"]
    );
    assert!(
        masks(&home, "a/other", mount("host", None))
            .unwrap()
            .is_empty()
    );
    assert!(
        masks(&home, "/", mount("host", None))
            .unwrap()
            .contains(&"/mnt/proc".to_owned())
    );
    assert!(
        masks(&home, "/proc/1", mount("host", None))
            .unwrap_err()
            .contains("hostPID")
    );
    let shared = Mount {
        propagation: Propagation::Bidirectional,
        ..mount("host", None)
    };
    assert!(
        masks(&home, "a", shared)
            .unwrap_err()
            .contains("Bidirectional")
    );
}

#[test]
fn a_secret_is_in_memory_unless_a_container_may_already_have_it_from_the_disk() {
    let (_dir, pod) = pod();
    let secret = VolumeSource::SecretFiles(vec![file("password", "new")]);
    let earlier = write(&pod, vec![file("password", "old")]);
    for (name, directory) in [("config", earlier), ("other", pod.memory.join("other"))] {
        let backing = pod.write_volume(name, &secret, None).unwrap();
        assert_eq!(fs::read(directory.join("password")).unwrap(), b"new");
        assert_eq!(backing, Backing::Projected(directory));
    }
}
