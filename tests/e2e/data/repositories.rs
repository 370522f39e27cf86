//! The restic repositories of a schedule.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{
    Advice, Cluster, CommandOutput, Notes, Options, Scheduled, eventually, finish, machines,
};
use crate::tests;

tests! {
    only_what_has_changed_is_read_and_restic_restores_it: [WasmTargets, Members(2), Program("restic")],
    a_stolen_key_opens_no_later_scheduled_backup: [],
    a_repository_that_has_lost_a_pack_takes_no_further_backup: [],
    a_restore_does_not_pass_over_a_backup_that_it_cannot_read: [],
    the_next_backup_gives_restic_its_lost_key_file_back: [Program("restic")],
    a_backup_stops_before_it_fills_the_disk_of_the_data: [Root],
    expired_backups_make_room_on_a_full_disk: [Root],
    a_schedule_needs_attention_until_its_backups_would_survive_the_machine: [],
}

pub(super) fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

pub(super) fn cluster_on_node_a() -> Cluster {
    let cluster = Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    });
    fs::create_dir(cluster.path("nas")).unwrap();
    cluster
}

/// Lets the schedule save at least one more backup, and returns the last. It may have begun during
/// the call before.
#[track_caller]
pub(super) fn back_up(cluster: &Cluster) -> Scheduled {
    let list = || cluster.scheduled_backups(&cluster.path("nas"));
    let earlier = list();
    let has_schedule = status_of(cluster)["backups"].is_object();
    let passphrase = (!has_schedule).then(|| cluster.passphrase_option());
    let schedule = "settings --backup-dir nas --backup-every 2s --backup-keep 100";
    let arguments = schedule.split(' ').chain(passphrase.as_deref());
    cluster.coracle(&arguments.collect::<Vec<_>>()).ok();
    eventually("a backup is complete", || {
        let newest = list()
            .pop()
            .filter(|it| it.is_complete && !earlier.contains(it));
        newest.ok_or_else(|| run(cluster, "status"))
    });
    run(cluster, "settings --backup-every 12h").ok();
    eventually("the backups are listed", || list().pop().ok_or(()))
}

/// Begins a schedule that saves one backup now, and no other during the test.
pub(super) fn first_backup(cluster: &Cluster) -> Scheduled {
    let passphrase = cluster.passphrase_option();
    run(cluster, &format!("settings --backup-dir nas {passphrase}")).ok();
    cluster.wait("a backup is complete", "/coracle/v1/status", |status| {
        status["backups"]["lastComplete"].is_string()
    });
    cluster.scheduled_backups(&cluster.path("nas")).remove(0)
}

/// Unlike the test's HTTP client, the command follows a replacement of the keys.
fn status_of(cluster: &Cluster) -> serde_json::Value {
    serde_json::from_str(&run(cluster, "status -o json").reported()).unwrap()
}

fn key_file(cluster: &Cluster) -> PathBuf {
    eventually("the status names the key", || {
        let status = status_of(cluster);
        let path = status["backups"]["keyFile"].as_str().map(PathBuf::from);
        path.ok_or(status["backups"].clone())
    })
}

fn restic(cluster: &Cluster, repository: &str, arguments: &str) -> String {
    let keys = fs::read_to_string(key_file(cluster)).unwrap();
    let mut restic = Command::new("restic");
    restic.env("RESTIC_PASSWORD", keys.lines().nth(1).unwrap());
    restic.args([
        "--no-cache",
        // Otherwise restic prints that it waits, ahead of its result.
        "--quiet",
        "--retry-lock=1m",
        "--repo",
        &format!("nas/{repository}"),
    ]);
    restic
        .args(arguments.split(' '))
        .current_dir(cluster.directory());
    finish(restic).ok()
}

pub(super) fn fill(directory: &Path) {
    fs::create_dir(directory.join("album")).unwrap();
    for number in 0..20 {
        let photo: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..))
            .take(20_000)
            .collect();
        fs::write(directory.join(format!("album/{number}")), photo).unwrap();
    }
    fs::write(directory.join("album.txt"), "monday").unwrap();
    fs::write(directory.join("empty"), "").unwrap();
    fs::set_permissions(directory.join("empty"), fs::Permissions::from_mode(0o2750)).unwrap();
    fs::hard_link(directory.join("album/1"), directory.join("cover")).unwrap();
    symlink("album/2", directory.join("link")).unwrap();
    let sparse = File::create(directory.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 2 << 20).unwrap();
}

#[track_caller]
fn check_is_copy(original: &Path, copy: &Path) {
    for name in [
        "album/0",
        "album/19",
        "album.txt",
        "cover",
        "empty",
        "link",
        "sparse",
    ] {
        let [old, new] = [original, copy].map(|top| top.join(name));
        assert!(fs::read(&old).unwrap() == fs::read(&new).unwrap(), "{name}");
        let [old, new] = [old, new].map(|path| path.symlink_metadata().unwrap());
        assert_eq!(
            (old.mode(), old.nlink()),
            (new.mode(), new.nlink()),
            "{name}"
        );
    }
}

fn only_what_has_changed_is_read_and_restic_restores_it() {
    let a = cluster_on_node_a();
    let b = a.joined(&machines::token(&a), &["--name", "b"]);
    let notes = Notes::start(&a, "notes", "b");
    let replicated = Notes::start_in("replicated", &a, "replicated", "b");
    let volume = a.field("pvc/notes", "/spec/volumeName");
    let files = b.data_dir().join("volumes").join(&volume);
    fill(&files);
    notes.add(&a, "monday");
    replicated.add(&a, "monday");
    let first = back_up(&a);

    // Once the files have settled, a backup takes them from the one before.
    eventually("a backup reads no photo", || {
        let backup = back_up(&a);
        let snapshot = restic(
            &a,
            &backup.repository,
            &format!("cat snapshot {}", backup.id),
        );
        let snapshot: serde_json::Value = serde_json::from_str(&snapshot).unwrap();
        let unread = snapshot["summary"]["files_unmodified"].as_u64().unwrap();
        (unread >= 25).then_some(()).ok_or(unread)
    });
    // This write keeps the file's length and its time of modification.
    let text = File::options()
        .write(true)
        .open(files.join("album.txt"))
        .unwrap();
    let modified = text.metadata().unwrap().modified().unwrap();
    text.write_all_at(b"friday", 0).unwrap();
    text.set_modified(modified).unwrap();
    replicated.add(&a, "friday");
    back_up(&a);
    let last = back_up(&a);

    restic(&a, &last.repository, "check --read-data");
    restic(
        &a,
        &last.repository,
        &format!("restore {} --target by-restic", last.id),
    );
    check_is_copy(&files, &a.path("by-restic/claims/default/notes"));
    a.coracle(&["snapshot", "restore", "nas", "--data-dir", "by-coracle"])
        .ok();
    let restored = a.path("by-coracle/volumes").join(&volume);
    check_is_copy(&files, &restored);
    assert!(restored.join("sparse").metadata().unwrap().blocks() < 100);

    let restore = format!(
        "snapshot restore nas/{} -n default --existing replace",
        first.id
    );
    run(&a, &restore).ok();
    replicated.until_served(&a, &["monday"]);
    let new_volume = a.field("pvc/notes", "/spec/volumeName");
    assert_eq!(
        fs::read_to_string(files.with_file_name(new_volume).join("album.txt")).unwrap(),
        "monday"
    );
    run(
        &a,
        &format!("volume restore replicated --from nas/{}", last.id),
    )
    .ok();
    replicated.until_served(&a, &["monday", "friday"]);
}

fn a_stolen_key_opens_no_later_scheduled_backup() {
    let cluster = cluster_on_node_a();
    let earlier = back_up(&cluster);
    let stolen = key_file(&cluster);
    run(&cluster, "keys replace --yes").ok();
    let later = eventually("a backup has the new key", || {
        Some(back_up(&cluster))
            .filter(|it| it.repository != earlier.repository)
            .ok_or(())
    });
    let current = eventually("the status names the new key", || {
        Some(key_file(&cluster))
            .filter(|it| *it != stolen)
            .ok_or(())
    });

    let open = |backup: &str, key: &Path| {
        let line = format!("snapshot inspect {backup} --key-file {}", key.display());
        run(&cluster, &line)
    };
    open(&format!("nas/{}", earlier.id), &stolen).ok();
    open(&format!("nas/{}", later.id), &stolen).fails();
    assert!(
        open("nas", &stolen)
            .fails()
            .contains("may have later backups")
    );
    for backup in [&earlier, &later] {
        open(&format!("nas/{}", backup.id), &current).ok();
    }

    run(&cluster, "settings --backup-every 1s --backup-keep 1").ok();
    eventually("the former key's repository has expired", || {
        (!cluster.path("nas").join(&earlier.repository).exists())
            .then_some(())
            .ok_or(())
    });
}

fn a_repository_that_has_lost_a_pack_takes_no_further_backup() {
    let cluster = cluster_on_node_a();
    let repository = cluster.path("nas").join(first_backup(&cluster).repository);
    let list = || cluster.scheduled_backups(&cluster.path("nas"));
    let earlier = list();
    let packs = fs::read_dir(repository.join("data")).unwrap().next();
    fs::remove_dir_all(packs.unwrap().unwrap().path()).unwrap();

    run(&cluster, "settings --backup-every 1s").ok();
    cluster.wait("the backup has failed", "/coracle/v1/status", |status| {
        status["backups"]["failure"]
            .as_str()
            .is_some_and(|it| it.contains("move it out of"))
    });
    assert_eq!(list(), earlier);

    fs::rename(repository, cluster.path("damaged")).unwrap();
    back_up(&cluster);
    run(&cluster, "snapshot restore nas --data-dir drill").ok();
}

fn a_restore_does_not_pass_over_a_backup_that_it_cannot_read() {
    let cluster = cluster_on_node_a();
    let repository = format!("nas/{}", first_backup(&cluster).repository);
    let restore = || run(&cluster, "snapshot restore nas --data-dir drill");
    let snapshot = format!("snapshots/{}", "ab".repeat(32));

    // The repository of a later incarnation, whose copy has not finished.
    let later = cluster.path(&format!("{repository}-0123abcd"));
    fs::create_dir_all(later.join("snapshots")).unwrap();
    fs::write(later.join(&snapshot), "").unwrap();
    let refusal = restore().fails();
    assert!(refusal.contains("0123abcd lacks its file"), "{refusal}");
    fs::remove_dir_all(later).unwrap();

    let damaged = cluster.path(&repository).join(&snapshot);
    fs::write(&damaged, "").unwrap();
    let refusal = restore().fails();
    assert!(
        refusal.contains(&format!("{snapshot} is damaged")),
        "{refusal}"
    );
    fs::remove_file(damaged).unwrap();
    restore().ok();
}

fn the_next_backup_gives_restic_its_lost_key_file_back() {
    let cluster = cluster_on_node_a();
    let repository = first_backup(&cluster).repository;
    let keys = cluster.path("nas").join(&repository).join("keys");
    fs::remove_dir_all(&keys).unwrap();
    back_up(&cluster);
    back_up(&cluster);
    restic(&cluster, &repository, "snapshots");
    assert_eq!(fs::read_dir(keys).unwrap().count(), 2);
    run(
        &cluster,
        "snapshot inspect nas --passphrase-file passphrase",
    )
    .ok();
}

/// A small file system, which is unmounted at the end.
struct Disk(PathBuf);

impl Disk {
    fn at(place: &Path, mebibytes: u32) -> Self {
        let mut mount = Command::new("mount");
        let size = format!("size={mebibytes}m");
        mount.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(place);
        finish(mount).ok();
        Self(place.to_owned())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn a_backup_stops_before_it_fills_the_disk_of_the_data() {
    let place = tempfile::tempdir().unwrap();
    let disk = Disk::at(place.path(), 200);
    let mut cluster = Cluster::not_started();
    fs::create_dir(disk.0.join("data")).unwrap();
    fs::create_dir(disk.0.join("nas")).unwrap();
    symlink(disk.0.join("data"), cluster.data_dir()).unwrap();
    cluster.start(&["--name", "a", "--listen", &format!("{}:0", cluster.ip())]);
    let free = || {
        let space = rustix::fs::statvfs(&disk.0).unwrap();
        space.f_bavail * space.f_frsize
    };
    // The backup would fit, but not into the reserve.
    fs::write(
        disk.0.join("filler"),
        vec![1; (free() - (12 << 20)) as usize],
    )
    .unwrap();

    let file = disk.0.join("a.backup");
    let refusal = run(&cluster, &format!("snapshot save {}", file.display())).fails();
    assert!(
        refusal.contains("must stay free") && !file.exists(),
        "{refusal}"
    );
    run(
        &cluster,
        &format!(
            "settings --backup-dir {}/nas {}",
            disk.0.display(),
            cluster.passphrase_option()
        ),
    )
    .ok();
    cluster.wait("the backup has failed", "/coracle/v1/status", |status| {
        status["backups"]["failure"]
            .as_str()
            .is_some_and(|it| it.contains("must stay free"))
    });

    fs::remove_file(disk.0.join("filler")).unwrap();
    run(&cluster, "settings --backup-keep 2").ok();
    cluster.wait("a backup is complete", "/coracle/v1/status", |status| {
        status["backups"]["lastComplete"].is_string()
    });
}

fn expired_backups_make_room_on_a_full_disk() {
    let cluster = cluster_on_node_a();
    let _disk = Disk::at(&cluster.path("nas"), 16);
    super::off_site::claim_with(&cluster, "local", "photos", |seed| {
        fs::write(seed.join("album"), "").unwrap();
    });
    let volume = cluster.field("pvc/photos", "/spec/volumeName");
    let album = cluster.data_dir().join(format!("volumes/{volume}/album"));
    let change_album = || {
        let mut bytes = vec![0; 4 << 20];
        fastrand::fill(&mut bytes);
        fs::write(cluster.path("album"), &bytes).unwrap();
        fs::rename(cluster.path("album"), &album).unwrap();
        bytes
    };
    for _ in 0..3 {
        change_album();
        back_up(&cluster);
        back_up(&cluster);
    }
    let last = change_album();
    run(&cluster, "settings --backup-every 1s").ok();
    let failure = |status: &serde_json::Value| status["backups"]["failure"].to_string();
    let status = cluster.wait("the disk is full", "/coracle/v1/status", |status| {
        failure(status).contains("No space left")
    });
    assert!(failure(&status).contains("--backup-keep"), "{status}");
    // Another program takes the rest, so that not even a lock fits.
    eventually("no byte is left", || {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(cluster.path("nas/filler"));
        let _ = std::io::copy(&mut std::io::repeat(1), filler.as_mut().unwrap());
        let space = rustix::fs::statvfs(cluster.path("nas")).unwrap();
        (space.f_bavail == 0).then_some(()).ok_or(space.f_bavail)
    });

    run(&cluster, "settings --backup-keep 1").ok();
    cluster.wait("a backup fits again", "/coracle/v1/status", |status| {
        status["backups"]["failure"].is_null()
    });
    run(&cluster, "settings --backup-dir none").ok();
    eventually("the last backup restores", || {
        let restored = run(&cluster, "snapshot restore nas --data-dir drill");
        (restored.code == Some(0)).then_some(()).ok_or(restored)
    });
    assert!(fs::read(cluster.path(&format!("drill/volumes/{volume}/album"))).unwrap() == last);
}

fn a_schedule_needs_attention_until_its_backups_would_survive_the_machine() {
    let cluster = cluster_on_node_a();
    let refusal = run(&cluster, "settings --backup-dir nas").fails();
    assert!(refusal.contains("needs a passphrase"), "{refusal}");
    first_backup(&cluster);
    let until_healthy = || {
        eventually("the backups are safe", || {
            let status = run(&cluster, "status");
            let is_safe = status.code == Some(0) && status.stdout.contains("last complete one");
            is_safe.then_some(()).ok_or(status)
        });
    };
    let status = || run(&cluster, "status").reported();

    let elsewhere = Advice::awaited(status, "Choose a directory on another disk");
    run(&cluster, "status").needs_attention("Backups");
    fs::remove_dir_all(cluster.path("nas")).unwrap();
    let _disk = cluster.other_disk("usb");
    elsewhere.fill("DIR", "usb").run(&cluster).ok();
    until_healthy();
    let list = || cluster.scheduled_backups(&cluster.path("usb"));
    let earlier = list().remove(0);

    // A stolen machine must not be able to give the new key a passphrase.
    let replaced = run(&cluster, "keys replace --yes").ok();
    assert_eq!(status_of(&cluster)["backups"]["needsPassphrase"], true);
    run(&cluster, "status").needs_attention("Backups");
    cluster.write("second", "\u{feff}another passphrase \r\n");
    let again = Advice::at(&replaced, "A backup schedule needs a passphrase again");
    again.fill("FILE", "second").run(&cluster).ok();
    until_healthy();
    eventually("a backup has the new key", || {
        let newest = list().pop();
        newest
            .filter(|it| it.repository != earlier.repository)
            .ok_or(())
    });

    cluster.write("clean", "another passphrase");
    let open = |backup: &str, file: &str| {
        run(
            &cluster,
            &format!("snapshot inspect {backup} --passphrase-file {file}"),
        )
    };
    open("usb", "clean").ok();
    open(&format!("usb/{}", earlier.id), "clean").ok();
    let refusal = open("usb", "passphrase").fails();
    assert!(refusal.contains("may have later backups"), "{refusal}");
}
