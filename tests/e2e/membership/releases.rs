//! Opens what each earlier release has stored. `scripts/record-release.sh` has created the
//! archives, each with that release's own binary.

use std::process::Command;

use serde_json::Value;

use crate::harness::{Advice, Cluster, Guest, PASSPHRASE, eventually, finish, program};
use crate::tests;

tests! {
    the_data_directory_of_each_release_opens_whole: [Program("tar")],
    the_backup_of_each_release_restores_whole: [Program("tar")],
    the_namespace_in_the_backup_of_each_release_restores_whole: [Program("tar")],
    a_volume_of_each_release_is_exported_without_its_cluster: [Program("tar")],
    a_schedule_from_before_the_passphrase_restores_and_asks_for_one: [Program("tar")],
    the_first_archive_opens: [Program("tar")],
    an_undo_that_a_release_has_kept_restores: [Program("tar")],
}

/// The releases, oldest first. Their feature levels are 2, 2, 3, 1 and 5.
const RELEASES: [&str; 5] = ["7968caa8", "51fb3390", "a7ad2ffd", "70693264", "3c4f8090"];
/// The releases that had no scheduled backups yet.
const WITHOUT_SCHEDULE: [&str; 2] = ["7968caa8", "51fb3390"];
const FORMER_NAMES: [&str; 4] = [
    "coracle.dev/call-instances",
    "coracle.dev/call-timeout",
    "coracle.dev/folder",
    "per-call",
];

fn the_data_directory_of_each_release_opens_whole() {
    for release in RELEASES {
        let mut cluster = unpack(release, "data");
        start(&mut cluster);
        eventually("the stored names are migrated", || former_names(&cluster));
        assert_eq!(
            cluster.names("replicasets").len(),
            2,
            "nothing is rolled out again"
        );
        read_everything(&cluster);

        // What the first start has converted must survive the next.
        cluster
            .coracle(&["sql", "pvc/orders", "INSERT INTO orders VALUES ('milk')"])
            .ok();
        assert!(cluster.signal("INT").success(), "{}", cluster.output());
        start(&mut cluster);
        assert_eq!(orders(&cluster), "x:100000 t:3 m:4");
        if !WITHOUT_SCHEDULE.contains(&release) {
            let status = cluster.wait("a backup is saved", "/coracle/v1/status", |status| {
                status["backups"]["lastComplete"].is_string()
            });
            assert_eq!(status["backups"]["everySeconds"], 72 * 3600);
            assert_eq!(status["backups"]["keep"], 7);
            eventually("the schedule saves into its directory", || {
                let mut files = cluster.path("backups").read_dir().expect("it exists");
                files.next().ok_or("it is empty")
            })
            .expect("the directory is readable");
        }
    }
}

fn the_backup_of_each_release_restores_whole() {
    for release in RELEASES {
        let mut cluster = unpack(release, "backup");
        restore(&cluster, &["--data-dir", "data"]);
        start(&mut cluster);
        assert_eq!(former_names(&cluster), Ok(()));
        read_everything(&cluster);
    }
}

fn the_namespace_in_the_backup_of_each_release_restores_whole() {
    for release in RELEASES {
        let mut cluster = unpack(release, "backup");
        start(&mut cluster);
        restore(&cluster, &["--namespace", "default", "--existing", "keep"]);
        read_namespace(&cluster);
    }
}

fn a_volume_of_each_release_is_exported_without_its_cluster() {
    for release in RELEASES {
        let cluster = unpack(release, "data");
        let copies = cluster.path("data/replicated").read_dir();
        let copies = copies.expect("the archive has copies").flatten();
        let mut archives = Vec::new();
        for copy in copies.filter(|copy| copy.path().join("blocks").exists()) {
            let copy = copy.path().display().to_string();
            let export = ["volume", "export", "--copy", &copy, "-o", "files.tar"];
            cluster.coracle(&export).ok();
            archives.extend(std::fs::read(cluster.path("files.tar")).expect("it is exported"));
            std::fs::remove_file(cluster.path("files.tar")).expect("it is removed");
        }
        let archives = String::from_utf8_lossy(&archives);
        for contents in ["replicated\n", "tea", &"x".repeat(4000)] {
            assert!(archives.contains(contents), "{release}: {contents:.10}");
        }
    }
}

fn a_schedule_from_before_the_passphrase_restores_and_asks_for_one() {
    let mut cluster = unpack("3c4f8090", "data");
    let saved = unpack("3c4f8090", "backups");
    std::fs::rename(saved.path("backups"), cluster.path("backups")).expect("it is empty");
    let listed = cluster.scheduled_backups(&cluster.path("backups")).pop();
    let latest = listed.expect("the release has saved some");
    start(&mut cluster);
    let status = || cluster.coracle(&["status"]).reported();
    let advice = Advice::awaited(status, "Give them a passphrase that you keep elsewhere");
    cluster.write("secret", PASSPHRASE);
    advice.fill("FILE", "secret").run(&cluster).ok();

    let mut new = Cluster::not_started();
    new.write("secret", PASSPHRASE);
    let open = |command: &[&str], id: &str| {
        let backup = cluster.path("backups").join(id).display().to_string();
        new.coracle(&[command, &[&backup, "--passphrase-file=secret"]].concat())
    };
    eventually("the passphrase opens the directory", || {
        let inspected = open(&["snapshot", "inspect"], "");
        (inspected.code == Some(0)).then_some(()).ok_or(inspected)
    });
    open(&["snapshot", "restore", "--data-dir=data"], &latest.id).ok();
    start(&mut new);
    read_everything(&new);
}

/// This archive has only the objects of `objects.yaml`, an image and a local claim.
fn the_first_archive_opens() {
    for part in ["data", "backup"] {
        let mut cluster = unpack("0.1.0", part);
        if part == "backup" {
            restore(&cluster, &["--data-dir", "data"]);
        }
        start(&mut cluster);
        read_note(&cluster);
        read_web(&cluster);
    }
}

fn an_undo_that_a_release_has_kept_restores() {
    const UNDO: &str = "shop.replaced-1799551328982.backup";
    let mut cluster = unpack("3c4f8090", "data");
    // An undo expires by the time of its file.
    let file = std::fs::File::open(cluster.path("data/replaced-namespaces").join(UNDO));
    let renewed = file.and_then(|it| it.set_modified(std::time::SystemTime::now()));
    renewed.expect("the archive has the undo");
    start(&mut cluster);
    let price = || {
        let get = ["kv", "get", "-n", "shop", "prices", "tea"];
        cluster.coracle(&get).ok()
    };
    assert_eq!(price(), "2");

    let path = format!("/coracle/v1/namespaces/shop/restore?undo={UNDO}");
    let http = cluster.http();
    eventually("the cluster has its new feature level", || {
        let sent = http.send("POST", &path, "application/octet-stream", Vec::new());
        let response = sent.expect("the member answers");
        (response.code == 200).then_some(()).ok_or(response)
    });
    assert_eq!(price(), "3");
}

/// Returns a new home with the release's keys, and with its `data` or its `backup`.
#[expect(clippy::print_stdout, reason = "a failure's output names the archive")]
fn unpack(release: &str, part: &str) -> Cluster {
    println!("the {part} of {release}");
    let cluster = Cluster::not_started();
    let archive = format!("{}/releases/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.args(["-xzf", &archive, ".config", part]);
    tar.current_dir(cluster.directory());
    finish(tar).ok();
    std::fs::create_dir_all(cluster.path("backups")).expect("the directory is created");
    cluster
}

fn start(cluster: &mut Cluster) {
    let listen = format!("{}:0", cluster.ip());
    let mut member = program(cluster.directory());
    // The schedule's directory is below the working directory.
    member.current_dir(cluster.directory());
    cluster.run_program(member, &["up", "--name", "desk", "--listen", &listen]);
}

/// Restores the backup with the keys of the archive, because they were in another home.
fn restore(cluster: &Cluster, arguments: &[&str]) {
    let files = cluster.path(".config/coracle/keys").read_dir();
    let files = files.expect("the archive has keys").flatten();
    let paths = files.map(|file| file.path());
    let keys: Vec<String> = paths
        .filter(|path| path.extension() == Some("key".as_ref()))
        .map(|path| std::fs::read_to_string(path).expect("a key is readable"))
        .collect();
    cluster.write("keys", &keys.join("\n"));
    let command = ["snapshot", "restore", "backup", "--key-file", "keys"];
    cluster.coracle(&[&command, arguments].concat()).ok();
}

fn former_names(cluster: &Cluster) -> Result<(), String> {
    for resource in ["deployments", "replicasets", "pods", "persistentvolumes"] {
        let objects = cluster.read(resource).ok().text;
        if let Some(name) = FORMER_NAMES.iter().find(|name| objects.contains(*name)) {
            return Err(format!("{resource} have {name}"));
        }
    }
    Ok(())
}

fn read_everything(cluster: &Cluster) {
    read_note(cluster);
    read_namespace(cluster);
}

fn read_note(cluster: &Cluster) {
    assert_eq!(
        cluster.get("/apis/example.com/v1/notes/first")["text"],
        "kept"
    );
}

fn read_namespace(cluster: &Cluster) {
    read_web(cluster);
    assert_eq!(read_claim(cluster, "shared"), "replicated\n");
    assert_eq!(
        cluster.coracle(&["kv", "get", "default", "color"]).ok(),
        "green"
    );
    assert_eq!(orders(cluster), "x:100000 t:3");

    cluster.until_ready("deployment/counter");
    let call = |function| cluster.coracle(&["call", "deployment/counter", function]);
    assert_eq!([call("next()").ok(), call("next()").ok()], ["1\n", "2\n"]);
    let timeout = call("spin()").fails();
    assert!(timeout.contains("1.5s"), "{timeout}");
    let denied = "/spec/template/metadata/annotations/coracle.dev~1denied-capabilities";
    assert!(
        cluster
            .field("deployment/counter", denied)
            .contains("databases")
    );
}

/// Reads the Secret, the image and the local claim.
fn read_web(cluster: &Cluster) {
    eventually("the pod serves with its Secret", || {
        let response = cluster.read("service/web:3000/proxy/");
        if response.text.starts_with("Hello") {
            Ok(())
        } else {
            Err(response)
        }
    });
    assert_eq!(read_claim(cluster, "data"), "kept\n");
}

fn read_claim(cluster: &Cluster, claim: &str) -> String {
    cluster.import("reader:1", &Guest::new().cat("note").wat());
    cluster.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: read-{claim}}}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {claim}}}}}]
  initContainers: [{{name: imported, image: 'empty:1'}}]
  containers: [{{name: c, image: 'reader:1', volumeMounts: [{{name: data, mountPath: /data}}]}}]"
    ));
    cluster.until_ready(&format!("pod/read-{claim}"));
    cluster.logs(&format!("read-{claim} -c c -f"))
}

/// Returns the first letter and the length of each row.
fn orders(cluster: &Cluster) -> String {
    let query =
        "SELECT group_concat(substr(item, 1, 1) || ':' || length(item), ' ') AS rows FROM orders";
    let output = cluster
        .coracle(&["sql", "pvc/orders", query, "-o", "json"])
        .ok();
    let result: Value = serde_json::from_str(&output).expect("the result is JSON");
    result["results"][0]["rows"][0][0]
        .as_str()
        .expect(&output)
        .to_owned()
}
