//! Mounts of single files and host paths, for guests of each WASI version.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use coracle_base::Timestamp;
use coracle_runtime::{
    ContainerId, ContainerSpec, Mount, Propagation, RuntimeCommand, VolumeFile, VolumeSource,
};
use coracle_runtime_wasm::{Placement, WasmOptions};
use coracle_test_targets::needs_wasm_targets;

use crate::support::{POD, World, component, spec};

/// The programs that run steps: WASI 0.1, 0.2 and 0.3.
pub(crate) const PROGRAMS: [&str; 3] = ["wasi1", "wasi2", "wasi3"];

pub(crate) fn world() -> World {
    world_with(WasmOptions::default())
}

pub(crate) fn world_with(options: WasmOptions) -> World {
    let world = World::with(options);
    let programs = [
        crate::standard_library::everything().to_vec(),
        component("hostile"),
        crate::wasi3::guest("command"),
    ];
    for (name, program) in PROGRAMS.into_iter().zip(programs) {
        world.runtime.import(name, &program).unwrap();
    }
    world
}

pub(crate) fn write(world: &World, volume: &str, source: VolumeSource) {
    world.send(RuntimeCommand::WriteVolume {
        pod: POD.into(),
        volume: volume.to_owned(),
        source,
    });
}

pub(crate) fn host_path(path: &Path, protected: &[PathBuf]) -> VolumeSource {
    VolumeSource::HostPath {
        path: path.to_str().unwrap().into(),
        expects: String::new(),
        protected: protected.into(),
        fs_group: None,
        size_limit: None,
    }
}

/// Mounts `volume` or `volume/part` at a path.
pub(crate) fn mount(source: &str, path: &str) -> Mount {
    let (volume, part) = source
        .split_once('/')
        .map_or((source, None), |(volume, part)| (volume, Some(part.into())));
    Mount {
        volume: volume.into(),
        path: path.into(),
        sub_path: part,
        read_only: false,
        propagation: Propagation::None,
    }
}

/// Starts a container that runs steps.
pub(crate) fn launch(
    world: &World,
    id: &ContainerId,
    program: &str,
    mounts: &[Mount],
    steps: &[&str],
) {
    let args = ["steps"]
        .iter()
        .chain(steps)
        .map(|step| (*step).to_owned())
        .collect();
    world
        .create(ContainerSpec {
            id: id.clone(),
            args,
            mounts: mounts.into(),
            ..spec(program)
        })
        .unwrap();
    world.start(id).unwrap();
}

/// Runs steps in a new container, and compares the result of each.
#[track_caller]
pub(crate) fn check(
    world: &World,
    program: &str,
    container: &str,
    mounts: &[Mount],
    steps: &[(&str, &str)],
) {
    let id = ContainerId {
        pod: POD.into(),
        container: format!("{program}-{container}"),
        instance: 0,
    };
    let names: Vec<&str> = steps.iter().map(|(step, _)| *step).collect();
    launch(world, &id, program, mounts, &names);
    assert_eq!(
        world.exit(&id).code,
        0,
        "{program}: {}",
        world.log(&id, "stderr")
    );
    let said = world.log(&id, "stdout");
    assert_eq!(
        names.into_iter().zip(said.lines()).collect::<Vec<_>>(),
        steps,
        "{program}"
    );
}

#[needs_wasm_targets]
#[test]
fn a_write_to_a_mounted_file_reaches_its_volume_or_fails() {
    let world = world();
    for program in PROGRAMS {
        let node = tempfile::tempdir().unwrap();
        fs::write(node.path().join("single"), "").unwrap();
        let own = format!("own-{program}");
        let word = VolumeFile {
            path: "a".into(),
            contents: "blue".into(),
            mode: 0o644,
            owner: None,
        };
        write(
            &world,
            &own,
            VolumeSource::EmptyDir {
                size_limit: None,
                in_memory: false,
            },
        );
        write(&world, "given", VolumeSource::Files(vec![word]));
        write(&world, "claim", host_path(&node.path().join("claim"), &[]));
        write(
            &world,
            "single",
            host_path(&node.path().join("single"), &[node.path().join("data")]),
        );
        let whole = [
            mount(&own, "/own"),
            mount("claim", "/claim"),
            mount("given/a", "/claim/app.conf"),
        ];
        check(
            &world,
            program,
            "makes",
            &whole,
            &[("append:/own/db", "ok"), ("append:/claim/db", "ok")],
        );
        let parts = [
            mount(&format!("{own}/db"), "/srv/own"),
            mount("claim/db", "/srv/claim"),
            mount("single", "/srv/single"),
            mount("given/a", "/srv/given"),
            Mount {
                read_only: true,
                ..mount("claim/db", "/srv/view")
            },
        ];
        let steps = [
            ("append:/srv/own", "ok"),
            ("append:/srv/claim", "ok"),
            ("append:/srv/single", "ok"),
            ("symlink:../srv/claim:/tmp/link", "ok"),
            ("append:/tmp/link", "ok"),
            ("readlink:/tmp/link", "../srv/claim"),
            ("size:/srv/view", "3"),
            ("append:/srv/view", "fails"),
            ("append:/srv/given", "fails"),
            ("append:/srv/new", "ok"),
            ("rename:/srv/new:/srv/claim", "fails"),
            ("rename:/srv/claim:/srv/old", "fails"),
            ("link:/srv/claim:/srv/old", "fails"),
            ("remove:/srv/claim", "fails"),
            ("list:/srv", "claim given new own single view"),
        ];
        check(&world, program, "writes", &parts, &steps);
        let steps = [
            ("read:/own/db", "++"),
            ("read:/claim/db", "+++"),
            ("read:/claim/app.conf", "blue"),
            ("list:/claim", "app.conf db"),
        ];
        check(&world, program, "reads", &whole, &steps);
        assert_eq!(fs::read_to_string(node.path().join("single")).unwrap(), "+");
    }
}

#[needs_wasm_targets]
#[test]
fn a_guest_neither_creates_nor_moves_a_link_in_a_directory_of_the_node() {
    let world = world();
    for program in PROGRAMS {
        let node = tempfile::tempdir().unwrap();
        let shared = node.path().join("shared");
        fs::create_dir_all(shared.join("a/b/c")).unwrap();
        fs::create_dir_all(shared.join("plain/inner")).unwrap();
        fs::write(shared.join("note"), "marker").unwrap();
        symlink("../../../note", shared.join("a/b/c/link")).unwrap();
        write(
            &world,
            "shared",
            host_path(&shared, &[node.path().join("data")]),
        );
        let steps = [
            ("symlink:..:/shared/new", "fails"),
            ("symlink:a:/shared/new", "fails"),
            ("rename:/shared/a/b/c/link:/shared/new", "fails"),
            ("link:/shared/a/b/c/link:/shared/new", "fails"),
            ("rename:/shared/a/b:/shared/new", "fails"),
            ("symlink:..:/tmp/own/", "fails"),
            ("symlink:..:/tmp/own", "ok"),
            ("rename:/tmp/own:/shared/new", "cross-device"),
            ("read:/shared/a/b/c/link", "marker"),
            ("rename:/shared/plain:/shared/a/plain", "ok"),
            ("remove:/shared/a/b/c/link", "ok"),
        ];
        check(
            &world,
            program,
            "plants",
            &[mount("shared", "/shared")],
            &steps,
        );
    }
}

#[needs_wasm_targets]
#[test]
fn a_mount_of_the_nodes_root_shows_everything_but_the_protected_paths() {
    let world = world();
    for program in PROGRAMS {
        let node = tempfile::tempdir().unwrap();
        let home = node.path().canonicalize().unwrap();
        fs::create_dir_all(home.join("share/data/empty")).unwrap();
        for file in ["share/data/token", "config", "note"] {
            fs::write(home.join(file), "marker").unwrap();
        }
        symlink("share/data", home.join("directory")).unwrap();
        symlink("share/data/token", home.join("file")).unwrap();
        let protected = ["share/data", "config", "later"].map(|name| home.join(name));
        write(&world, "root", host_path(Path::new("/"), &protected));
        let steps = [
            ("read:~/note", "marker"),
            ("mkdir:~/share/mine", "ok"),
            ("append:~/share/mine/../mine/file", "ok"),
            ("rename:~/share/mine:~/mine", "ok"),
            ("link:~/mine/file:~/mine/again", "ok"),
            ("remove:~/mine/file", "ok"),
            ("read:~/share/data/token", "fails"),
            ("read:~/mine/../share/data/token", "fails"),
            ("read:~/directory/token", "fails"),
            ("read:~/file", "fails"),
            ("size:~/file", "fails"),
            ("list:~/directory/", "fails"),
            ("read:~/config", "fails"),
            ("append:~/later", "fails"),
            ("append:~/share/data/new", "fails"),
            ("mkdir:~/share/data/new", "fails"),
            ("symlink:x:~/share/data/new", "fails"),
            ("rmdir:~/share/data/empty", "fails"),
            ("link:~/config:~/copy", "fails"),
            ("remove:~/config", "fails"),
            ("rename:~/note:~/config", "fails"),
            ("rename:~/share/data:~/moved", "fails"),
            ("rename:~/share:~/moved", "fails"),
            ("read:/host/proc/self/comm", "fails"),
            ("read:/host/dev/null", "fails"),
        ];
        let steps = steps.map(|(step, result)| {
            (
                step.replace('~', &format!("/host{}", home.display())),
                result,
            )
        });
        let steps: Vec<_> = steps
            .iter()
            .map(|(step, result)| (step.as_str(), *result))
            .collect();
        check(&world, program, "looks", &[mount("root", "/host")], &steps);
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_program_that_swaps_links_gets_no_guest_into_a_protected_directory() {
    let world = world();
    let node = tempfile::tempdir().unwrap();
    fs::create_dir(node.path().join("data")).unwrap();
    fs::write(node.path().join("data/secret"), "marker").unwrap();
    write(
        &world,
        "home",
        host_path(node.path(), &[node.path().join("data")]),
    );
    fs::create_dir(node.path().join("inside")).unwrap();
    fs::write(node.path().join("inside/secret"), "inside").unwrap();
    symlink("data", node.path().join("outside")).unwrap();
    let mut looks = ContainerSpec {
        args: vec!["look".to_owned(), "10000".to_owned()],
        mounts: vec![mount("home", "/data")],
        ..spec("wasi2")
    };
    // Without a CPU request, the guest would give way to the thread below.
    looks.limits.cpu_weight = 1_000;
    let id = looks.id.clone();
    world.create(looks).unwrap();

    // The thread ends when the sender is dropped, also after a panic.
    let (running, stop) = mpsc::channel::<()>();
    let swapping = std::thread::spawn(move || {
        let spot = node.path().join("spot");
        while stop.try_recv() == Err(mpsc::TryRecvError::Empty) {
            for name in ["inside", "outside"] {
                fs::rename(node.path().join(name), &spot).unwrap();
                fs::rename(&spot, node.path().join(name)).unwrap();
            }
        }
    });
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(world.log(&id, "stdout"), "some inside, 0 outside\n");
    drop(running);
    swapping.join().unwrap();
}

#[needs_wasm_targets]
#[test]
fn a_module_lists_a_directory_that_fills_many_buffers_and_sees_a_change_the_next_time() {
    let world = world();
    let node = tempfile::tempdir().unwrap();
    let names: Vec<String> = (0..1_000).map(|number| format!("f{number:04}")).collect();
    for name in &names {
        fs::write(node.path().join(name), "").unwrap();
    }
    write(&world, "many", host_path(node.path(), &[]));
    let before = names.join(" ");
    let after = names[1..].join(" ");
    let steps = [
        ("list:/many", &*before),
        ("remove:/many/f0000", "ok"),
        ("list:/many", &*after),
    ];
    check(&world, "wasi1", "lists", &[mount("many", "/many")], &steps);
}

/// Reads its first volume one entry at a time, and removes each file that it finds. The names may
/// have up to three letters.
const REMOVES_WHILE_LISTING: &str = r#"(module
    (import "wasi_snapshot_preview1" "fd_readdir" (func $list (param i32 i32 i32 i64 i32) (result i32)))
    (import "wasi_snapshot_preview1" "path_unlink_file" (func $remove (param i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (func (export "_start")
        (loop $next
            (if (call $list (i32.const 4) (i32.const 0) (i32.const 27) (i64.load (i32.const 0)) (i32.const 64))
                (then unreachable))
            (if (i32.load (i32.const 64)) (then
                (drop (call $remove (i32.const 4) (i32.const 24) (i32.load (i32.const 16))))
                (br $next))))))"#;

/// A directory that was listed again for each buffer would seem to lack every other file.
#[tokio::test(start_paused = true)]
async fn under_virtual_time_a_module_gets_one_listing_however_many_buffers_it_fills() {
    let node = tempfile::tempdir().unwrap();
    for number in 0..100 {
        fs::write(node.path().join(number.to_string()), "").unwrap();
    }
    let mut options = WasmOptions::default();
    options.placement = Placement::Inline {
        wall: Timestamp::EPOCH,
        seed: 1,
    };
    let world = World::with(options);
    let program = REMOVES_WHILE_LISTING.as_bytes();
    world.runtime.import("guest", program).unwrap();
    write(&world, "many", host_path(node.path(), &[]));
    let mut container = spec("guest");
    container.mounts = vec![mount("many", "/many")];
    let id = container.id.clone();
    world.send(RuntimeCommand::CreateContainer(Box::new(container)));
    world.send(RuntimeCommand::StartContainer(id.clone()));
    // The paused clock advances only once the guest has nothing left to do.
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(fs::read_dir(node.path()).unwrap().count(), 0);
}
