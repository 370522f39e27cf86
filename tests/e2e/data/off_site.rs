//! Scheduled backups in the hands of restic, and on a machine that has nothing of the cluster.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::json;

use super::repositories::{back_up, cluster_on_node_a, fill, first_backup, run};
use crate::harness::{Cluster, Notes, PASSPHRASE, eventually, finish, machines};
use crate::tests;

tests! {
    a_copy_by_restic_and_the_passphrase_bring_back_a_cluster_whose_machines_are_lost: [WasmTargets, Members(2), Program("restic")],
    restic_verifies_and_restores_every_file_of_a_snapshot: [Program("restic")],
    the_latest_backup_is_the_one_saved_last_whatever_the_times_say: [Program("restic")],
    restic_and_the_schedule_respect_the_locks_of_each_other: [Program("restic")],
}

fn restic(repository: &Path, arguments: &str) -> Command {
    let mut restic = Command::new("restic");
    restic.env("RESTIC_PASSWORD", PASSPHRASE);
    restic.env("RESTIC_FROM_PASSWORD", PASSPHRASE);
    restic.args(["--no-cache", "--repo"]).arg(repository);
    restic.args(arguments.split(' '));
    restic
}

/// Runs restic once the schedule has released its lock.
#[track_caller]
fn patient_restic(repository: &Path, arguments: &str) -> String {
    finish(restic(repository, &format!("--retry-lock=1m {arguments}"))).ok()
}

/// Creates a claim with the files that `fill` writes into the directory of the claim's name.
pub(super) fn claim_with(cluster: &Cluster, class: &str, name: &str, fill: impl Fn(&Path)) {
    fs::create_dir(cluster.path(name)).unwrap();
    fill(&cluster.path(name));
    let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    cluster.create(&format!("pvc/{name}"), json!({"spec": spec}));
    run(cluster, &format!("volume restore {name} --from {name}")).ok();
}

fn a_copy_by_restic_and_the_passphrase_bring_back_a_cluster_whose_machines_are_lost() {
    let a = cluster_on_node_a();
    let b = a.joined(&machines::token(&a), &["--name", "b"]);
    let local = Notes::start(&a, "local", "b");
    let replicated = Notes::start_in("replicated", &a, "replicated", "b");
    local.add(&a, "monday");
    replicated.add(&a, "tuesday");
    a.create("secret/mail", json!({"data": {"password": "dGVh"}}));
    run(&a, "kv set default orders 3").ok();
    let original = a.path("nas").join(first_backup(&a).repository);

    let mut new = Cluster::not_started();
    fs::create_dir(new.path("far")).unwrap();
    let copy = new.path("far/house");
    let from = format!("--from-repo {}", original.display());
    patient_restic(&copy, &format!("init {from} --copy-chunker-params"));
    patient_restic(&copy, &format!("copy {from}"));
    let homes = [&a, &b].map(|machine| machine.directory().to_owned());
    drop((a, b));
    assert!(!homes.iter().any(|home| home.exists()));

    let refusal = run(&new, "snapshot restore far/house --data-dir data").fails();
    assert!(refusal.contains("passphrase of the schedule"), "{refusal}");
    new.write("secret", PASSPHRASE);
    run(&new, "snapshot inspect far --passphrase-file secret").ok();
    run(
        &new,
        "snapshot restore far/house --data-dir data --passphrase-file secret",
    )
    .ok();
    new.start(&["--name", "new", "--listen", &format!("{}:0", new.ip())]);
    local.until_served(&new, &["monday"]);
    replicated.until_served(&new, &["tuesday"]);
    assert_eq!(new.field("secret/mail", "/data/password"), "dGVh");
    assert_eq!(run(&new, "kv get default orders").ok().trim(), "3");
}

#[derive(Debug, PartialEq)]
struct Entry {
    mode: u32,
    /// The number of a regular file's names.
    links: u64,
    /// A digest of a file's contents, or of a link's target.
    contents: u64,
    attribute: Option<Vec<u8>>,
}

const ATTRIBUTE: &str = "user.owner";

/// Describes everything below a directory.
fn tree(top: &Path) -> BTreeMap<PathBuf, Entry> {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    let mut entries = BTreeMap::new();
    let mut waiting = vec![top.to_owned()];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let found = path.symlink_metadata().unwrap();
            let contents = match fs::read_link(&path) {
                Ok(target) => target.into_os_string().into_encoded_bytes(),
                Err(_) if found.is_dir() => Vec::new(),
                Err(_) => fs::read(&path).unwrap(),
            };
            let mut value = [0; 64];
            let length = rustix::fs::lgetxattr(&path, ATTRIBUTE, &mut value[..]);
            let entry = Entry {
                mode: found.mode(),
                links: if found.is_file() { found.nlink() } else { 0 },
                contents: BuildHasherDefault::<DefaultHasher>::new().hash_one(contents),
                attribute: length.ok().map(|length| value[..length].to_vec()),
            };
            entries.insert(path.strip_prefix(top).unwrap().to_owned(), entry);
            waiting.extend(found.is_dir().then_some(path));
        }
    }
    entries
}

fn restic_verifies_and_restores_every_file_of_a_snapshot() {
    let cluster = cluster_on_node_a();
    cluster.import("empty:1", r#"(module (func (export "_start")))"#);
    // Their files get the same inodes.
    claim_with(&cluster, "replicated", "first", fill);
    claim_with(&cluster, "replicated", "second", fill);
    claim_with(&cluster, "local", "third", |seed| {
        fill(seed);
        for name in ["album", "album/1", "sparse"] {
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::setxattr(seed.join(name), ATTRIBUTE, b"two\nlines", flags).unwrap();
        }
    });
    first_backup(&cluster);
    // This one takes the image and its length from the first.
    let repository = cluster.path("nas").join(back_up(&cluster).repository);

    patient_restic(&repository, "check --read-data");
    let target = cluster.path("by-restic");
    let restore = format!("restore latest --verify --target {}", target.display());
    patient_restic(&repository, &restore);
    for claim in ["first", "second", "third"] {
        let restored = tree(&target.join("claims/default").join(claim));
        assert_eq!(restored, tree(&cluster.path(claim)), "{claim}");
    }
    let dump = format!(
        "dump latest / --target {}",
        cluster.path("all.tar").display()
    );
    patient_restic(&repository, &dump);

    run(&cluster, "snapshot save file.backup").ok();
    let volume = cluster.field("pvc/third", "/spec/volumeName");
    for backup in ["nas", "file.backup"] {
        let line = format!("snapshot restore {backup} --data-dir from-{backup}");
        run(&cluster, &line).ok();
        let restored = tree(&cluster.path(&format!("from-{backup}/volumes/{volume}")));
        assert_eq!(restored, tree(&cluster.path("third")), "{backup}");
    }
    let refusal = run(&cluster, "volume restore first --from third").fails();
    assert!(refusal.contains("has extended attributes"), "{refusal}");
}

fn the_latest_backup_is_the_one_saved_last_whatever_the_times_say() {
    let mut cluster = cluster_on_node_a();
    let first = first_backup(&cluster);
    let repository = cluster.path("nas").join(&first.repository);
    let arguments = format!("--retry-lock=1m rewrite --forget {}", first.id);
    let mut rewrite = restic(&repository, &arguments);
    rewrite.args(["--new-time", "2099-01-01 00:00:00"]);
    finish(rewrite).ok();
    let save = |cluster: &Cluster, name: &str| {
        cluster.create(&format!("serviceaccount/{name}"), json!({}));
        back_up(cluster);
        back_up(cluster)
    };
    let accounts = |cluster: &Cluster| {
        let summary = run(cluster, "snapshot inspect nas").ok();
        let mut lines = summary.lines().map(str::trim);
        let count = lines.find_map(|line| line.strip_prefix("serviceaccounts "));
        count.unwrap().trim().parse::<u32>().unwrap()
    };
    let before = accounts(&cluster);
    save(&cluster, "monday");
    let after = accounts(&cluster);
    assert!(after > before);

    cluster.signal("TERM");
    run(
        &cluster,
        "recover --force-new-cluster --yes --data-dir data",
    )
    .ok();
    cluster.start(&["--name", "a"]);
    let recovered = save(&cluster, "tuesday").repository;
    assert_ne!(recovered, first.repository);
    assert_eq!(accounts(&cluster), after + 1);

    // Earlier releases have saved no numbers.
    cluster.signal("TERM");
    for repository in [repository, cluster.path("nas").join(recovered)] {
        patient_restic(&repository, "tag --set coracle,complete");
    }
    assert_eq!(accounts(&cluster), after + 1);
}

fn restic_and_the_schedule_respect_the_locks_of_each_other() {
    let cluster = cluster_on_node_a();
    let first = first_backup(&cluster);
    let repository = cluster.path("nas").join(&first.repository);
    let names = |directory: &str| -> Vec<String> {
        let entries = fs::read_dir(repository.join(directory)).unwrap().flatten();
        let names = entries.map(|it| it.file_name().into_string().unwrap());
        names.filter(|name| name.len() == 64).collect()
    };
    let has_first = || {
        names("snapshots")
            .iter()
            .any(|it| it.starts_with(&first.id))
    };

    // It holds a shared lock until its input ends.
    let mut backup = restic(&repository, "--retry-lock=1m backup --quiet --stdin");
    let mut backup = backup.stdin(Stdio::piped()).spawn().unwrap();
    eventually("restic has a lock", || {
        let mut locks = names("locks").into_iter();
        let holder = |name| finish(restic(&repository, &format!("--no-lock cat lock {name}")));
        let pid = format!("\"pid\": {}", backup.id());
        locks
            .find(|it| holder(it.clone()).stdout.contains(&pid))
            .ok_or(())
    });
    run(&cluster, "settings --backup-every 1s --backup-keep 1").ok();
    eventually("the schedule has tried to remove the first backup", || {
        let count = names("snapshots").len();
        (count >= 3).then_some(()).ok_or(count)
    });
    assert!(has_first());
    std::io::Write::write_all(&mut backup.stdin.take().unwrap(), b"notes").unwrap();
    assert!(backup.wait().unwrap().success());
    eventually("it has expired", || (!has_first()).then_some(()).ok_or(()));

    eventually("restic meets the schedule's lock", || {
        names("locks").pop().ok_or("it has none now".to_owned())?;
        cluster.send_signal("STOP");
        let pruned = finish(restic(&repository, "prune"));
        cluster.send_signal("CONT");
        let holder = format!("PID {} on", cluster.pid());
        pruned
            .stderr
            .contains(&holder)
            .then_some(())
            .ok_or(pruned.stderr)
    });
    run(&cluster, "settings --backup-dir none").ok();
    patient_restic(&repository, "check --read-data");
}
