//! Tests of how clusters share a kubeconfig.

use std::fs;

use super::*;
use crate::server_file::ServerLock;

fn entry() -> Entry {
    let servers = vec![
        "https://127.0.0.1:6443".into(),
        "https://127.0.0.1:7443".into(),
    ];
    Entry {
        server: "https://127.0.0.1:6443".into(),
        ca_certificate: "CA".into(),
        token: "t".into(),
        servers,
    }
}

fn current(path: &Path) -> String {
    current_context(&read_file(path).unwrap()).to_owned()
}

/// Creates a cluster with a data directory, either running or stopped.
fn persistent_cluster(parent: &Path, name: &str, is_running: bool) -> Owner {
    let directory = parent.join(name);
    fs::create_dir_all(&directory).unwrap();
    if is_running {
        // Leak the lock, so that it stays held like a running member's.
        std::mem::forget(
            ServerLock::take(
                &directory,
                &["https://127.0.0.1:6443".into()],
                crate::server_file::StartOptions::default(),
            )
            .unwrap(),
        );
    }
    Owner::new(Some(&directory))
}

fn other() -> Entry {
    Entry {
        token: "other".into(),
        ..entry()
    }
}

#[test]
fn a_new_kubeconfig_has_coracle_as_its_current_context() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("sub/config");
    let written = write(
        &Files::one(&path),
        &entry(),
        &persistent_cluster(directory.path(), "coracle", true),
    )
    .unwrap();
    assert_eq!(
        written,
        Written {
            context: CONTEXT.into(),
            current: None
        }
    );
    assert_eq!(
        find(&Files::one(&path)).unwrap(),
        [(CONTEXT.into(), entry())]
    );
    let config = read_file(&path).unwrap();
    assert_eq!(config["current-context"], CONTEXT);
    assert_eq!(
        config["clusters"][0]["cluster"]["disable-compression"],
        true
    );
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}

#[test]
fn a_link_in_the_place_of_an_unfinished_file_is_not_written_to() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    let other = directory.path().join("other");
    fs::write(&other, "of somebody else").unwrap();
    #[cfg(unix)]
    std::os::unix::fs::symlink(&other, directory.path().join("config.coracle-unfinished")).unwrap();
    write_private(&path, "text").unwrap();
    assert_eq!(fs::read_to_string(&other).unwrap(), "of somebody else");
    assert_eq!(fs::read_to_string(&path).unwrap(), "text");
}

#[test]
fn other_kubeconfig_entries_are_preserved() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    let other = "apiVersion: v1\nkind: Config\ncurrent-context: work\nclusters:\n- name: work\n  cluster: {server: https://work}\n\
        contexts:\n- name: work\n  context: {cluster: work, user: me}\nusers:\n- name: me\n  user: {token: secret}\n";
    fs::write(&path, other).unwrap();
    let owner = persistent_cluster(directory.path(), "coracle", true);
    assert_eq!(
        write(&Files::one(&path), &entry(), &owner).unwrap().current,
        Some("work".into())
    );
    write(&Files::one(&path), &entry(), &owner).unwrap();
    let config = read_file(&path).unwrap();
    assert_eq!(config["clusters"].as_array().unwrap().len(), 2);
    remove(&Files::one(&path), CONTEXT).unwrap();
    let config = read_file(&path).unwrap();
    assert_eq!(
        config["clusters"],
        json!([{"name": "work", "cluster": {"server": "https://work"}}])
    );
    assert_eq!(config["current-context"], "work");
}

#[test]
fn a_second_cluster_leaves_the_context_of_a_running_one_alone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    write(
        &Files::one(&path),
        &entry(),
        &persistent_cluster(directory.path(), "coracle", true),
    )
    .unwrap();
    let second = write(&Files::one(&path), &other(), &Owner::new(None)).unwrap();
    assert_eq!(
        second,
        Written {
            context: "coracle-memory".into(),
            current: Some(CONTEXT.into())
        }
    );
    assert_eq!(
        find(&Files::one(&path)).unwrap()[0],
        (CONTEXT.into(), entry())
    );
    let third = write(
        &Files::one(&path),
        &other(),
        &persistent_cluster(directory.path(), "lab", true),
    )
    .unwrap();
    assert_eq!(third.context, "coracle-lab");
    remove(&Files::one(&path), "coracle-memory").unwrap();
    assert_eq!(
        (
            current(&path).as_str(),
            find(&Files::one(&path)).unwrap().len()
        ),
        (CONTEXT, 2)
    );
}

#[test]
fn a_temporary_cluster_restores_the_previous_current_context() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    write(
        &Files::one(&path),
        &entry(),
        &persistent_cluster(directory.path(), "coracle", false),
    )
    .unwrap();
    let temporary = write(&Files::one(&path), &other(), &Owner::new(None)).unwrap();
    assert_eq!(
        temporary,
        Written {
            context: "coracle-memory".into(),
            current: None
        }
    );
    update(&Files::one(&path), "coracle-memory", &other()).unwrap();
    remove(&Files::one(&path), "coracle-memory").unwrap();
    assert_eq!(current(&path), CONTEXT);
}

#[test]
fn concurrent_edits_lose_no_changes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    std::thread::scope(|scope| {
        for number in 0..8 {
            let directory = directory.path();
            let path = &path;
            scope.spawn(move || {
                let entry = Entry {
                    token: number.to_string(),
                    ..entry()
                };
                let written = write(
                    &Files::one(path),
                    &entry,
                    &persistent_cluster(directory, &format!("lab{number}"), true),
                )
                .unwrap();
                if number % 2 == 1 {
                    remove(&Files::one(path), &written.context).unwrap();
                }
            });
        }
    });
    assert_eq!(find(&Files::one(&path)).unwrap().len(), 4);
    assert!(!directory.path().join("config.lock").exists());
}

#[test]
fn the_context_of_a_deleted_cluster_is_reused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    let gone = persistent_cluster(directory.path(), "gone", false);
    write(&Files::one(&path), &entry(), &gone).unwrap();
    fs::remove_dir_all(directory.path().join("gone")).unwrap();
    assert_eq!(
        write(&Files::one(&path), &other(), &Owner::new(None))
            .unwrap()
            .context,
        CONTEXT
    );
}

#[test]
fn a_context_that_a_user_copied_from_another_machine_stays() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config");
    fs::write(&path, super::text_of(&entry())).unwrap();
    let own = write(
        &Files::one(&path),
        &other(),
        &persistent_cluster(directory.path(), "coracle", true),
    )
    .unwrap();
    assert_eq!(
        own,
        Written {
            context: "coracle-data".into(),
            current: Some(CONTEXT.into())
        }
    );
}

#[cfg(unix)]
#[test]
fn the_lock_of_a_killed_process_is_taken_over_and_that_of_kubectl_is_not() {
    let directory = tempfile::tempdir().unwrap();
    let [path, lock, aside] =
        ["config", "config.lock", "aside"].map(|name| directory.path().join(name));
    let held = Lock::take(&path).unwrap();
    assert!(
        fs::File::create_new(&lock).is_err(),
        "kubectl sees the lock"
    );
    fs::rename(&lock, &aside).unwrap();
    drop(held);
    fs::rename(&aside, &lock).unwrap();
    write(&Files::one(&path), &entry(), &Owner::new(None)).unwrap();
    fs::File::create_new(&lock).unwrap();
    assert!(Lock::make(&lock, true).is_err());
}

#[tokio::test]
async fn commands_connect_with_the_kubeconfig_of_a_user_of_any_name() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("token"), "secret").unwrap();
    let cluster = entry();
    for name in ["jane", CONTEXT] {
        let path = directory.path().join(name);
        let mut config = standalone_config(&cluster, name, &json!({"tokenFile": "token"}));
        let section = config["clusters"][0]["cluster"].as_object_mut().unwrap();
        section.insert("insecure-skip-tls-verify".into(), true.into());
        fs::write(&path, config.to_string()).unwrap();
        let selector = crate::args::ClusterSelector {
            data_dir: None,
            kubeconfig: Some(path),
        };

        let selected = crate::connection::select(&selector).await.unwrap();
        assert_eq!(selected.connection.server(), cluster.server);
        assert_eq!(selected.entry.servers, cluster.servers);
        let refusal = crate::connection::entry(&selector).await.unwrap_err();
        assert!(refusal.to_string().contains("the administrator's token"));
    }
}

#[test]
fn a_list_of_files_is_merged_and_an_entry_changes_in_the_file_that_has_it() {
    let directory = tempfile::tempdir().unwrap();
    let [missing, own, work] = ["missing", "own", "work"].map(|name| directory.path().join(name));
    let owner = persistent_cluster(directory.path(), "coracle", true);
    let text = "{current-context: work, contexts: [{name: work, context: {cluster: work}}]}";
    fs::write(&work, text).unwrap();

    let files = Files::of([own.clone(), work.clone()]).unwrap();
    let written = write(&files, &entry(), &owner).unwrap();
    assert_eq!(written.current.as_deref(), Some("work"));
    assert_eq!(current(&own), "");

    let files = Files::of([missing.clone(), work.clone(), own.clone()]).unwrap();
    assert_eq!(find(&files).unwrap(), [(CONTEXT.into(), entry())]);
    assert_eq!(write(&files, &other(), &owner).unwrap().context, CONTEXT);
    assert_eq!(find(&Files::one(&own)).unwrap()[0].1, other());
    assert_eq!(files.holding(Some(CONTEXT)), own);

    remove(&files, CONTEXT).unwrap();
    assert_eq!(find(&files).unwrap(), []);
    assert!(!missing.exists());
    assert_eq!(fs::read_to_string(&work).unwrap(), text);
}
