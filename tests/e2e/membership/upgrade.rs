//! Upgrades a running cluster by the steps of `docs/operate/install.md`. One machine after another
//! restarts with the next version, while clients write and pods run.
//!
//! The earlier version is the binary that `CORACLE_TESTS_EARLIER` names, and the next one is this.
//! Without that, the earlier one is this binary, and the next one the same at a higher feature level.

mod data;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64};

use serde_json::{Value, json};

use self::data::Data;
use crate::harness::{
    Cluster, CommandOutput, Http, Token, User, eventually, finish, machines, program,
};
use crate::membership::kill_loop::{CONFIG_MAPS, EXAMPLE, StopOnDrop, name, whole, write};
use crate::membership::machines::DEPLOYMENT;
use crate::tests;

tests! {
    a_backup_of_a_newer_version_is_not_restored: [],
    a_backup_shows_which_objects_this_version_would_not_serve: [],
    machines_of_two_versions_are_one_cluster_until_all_are_upgraded: [Members(3)],
}

const MEMBERS: &str = "/coracle/v1/members";
const UNSERVED: &str = "This version of Coracle would not serve:";

fn machines_of_two_versions_are_one_cluster_until_all_are_upgraded() {
    let this = crate::harness::paths::coracle_program();
    let earlier = std::env::var_os("CORACLE_TESTS_EARLIER").unwrap_or_else(|| this.into());
    let mut members = three_of(&earlier);
    members[0].apply(EXAMPLE);
    let mut data = Data::store(&members[0], &earlier);
    let ready = |deployment: &Value| deployment["status"]["readyReplicas"] == 4;
    members[0].wait("the Deployment is ready", DEPLOYMENT, ready);
    let old = uses(&members[0]);
    let next = u64::from(coracle::cli::FEATURE_LEVEL).max(old + 1);

    coracle_of(
        &earlier,
        &members[0],
        &["snapshot", "save", "before.backup"],
    )
    .ok();
    let inspected = members[0].coracle(&["snapshot", "inspect", "before.backup"]);
    assert!(!inspected.ok().contains(UNSERVED));

    let mut answered = BTreeSet::new();
    let number = AtomicU64::new(0);
    for upgraded in 0..3 {
        let stop = AtomicBool::new(false);
        let others: Vec<_> = (0..3)
            .filter(|other| *other != upgraded)
            .map(|other| members[other].kubeconfig())
            .collect();
        let written: Vec<String> = std::thread::scope(|scope| {
            let writers: Vec<_> = others
                .iter()
                .map(|kubeconfig| {
                    scope.spawn(|| write(&Http::new(kubeconfig, Token::Admin), &number, &stop))
                })
                .collect();
            let stopping = StopOnDrop(&stop);
            let member = &mut members[upgraded];
            let data_dir = format!("--data-dir={}", member.data_dir().display());
            let mut down = command_of(&earlier, member, &["down", &data_dir]);
            // The command waits until the process is gone, which takes its parent.
            let down = scope.spawn(move || down.output().expect("the program starts"));
            assert!(member.wait_for_exit().success(), "{}", member.output());
            let down = down.join().unwrap();
            assert!(down.status.success(), "{down:?}");
            start_as(&mut members[upgraded], next);
            members[upgraded].until_up();
            drop(stopping);
            writers
                .into_iter()
                .flat_map(|writer| writer.join().expect("a writer does not panic"))
                .collect()
        });
        assert!(
            !written.is_empty(),
            "clients were served while member {} was upgraded",
            upgraded + 1
        );
        answered.extend(written);
        until_next_machine_may_follow(&members[upgraded], upgraded);
        data.check_and_add(&members[upgraded], &members[2]);
        for member in &members {
            let list = member.get(CONFIG_MAPS);
            let items = list["items"].as_array().expect("a list has items");
            let there: BTreeSet<String> =
                items.iter().filter(|item| whole(item)).map(name).collect();
            let lost: Vec<_> = answered.difference(&there).collect();
            assert!(
                lost.is_empty(),
                "of {} acknowledged writes, these were lost: {lost:?}",
                answered.len()
            );
        }
        if upgraded < 2 {
            eventually("the new version reports its feature level", || {
                reports_level(&members[0], upgraded, next)
            });
            assert_eq!(
                uses(&members[0]),
                old,
                "no new feature is used while an old version is a member"
            );
            let listing = members[2].coracle(&["members"]).ok();
            let line = format!(
                "The cluster uses feature level {next} only after these members are upgraded: "
            );
            assert!(listing.contains(&line), "{listing}");
        }
    }
    members[0].wait("the Deployment is ready", DEPLOYMENT, ready);
    eventually("the new level is used", || match uses(&members[0]) {
        level if level == next => Ok(()),
        other => Err(other),
    });
    Data::check_schedule(&members[0]);
    until_status_is_good(&members[0]);
    an_old_version_does_not_come_back(&mut members[1], old, next);
}

/// Waits for what the manual names after the start of the member with this index.
fn until_next_machine_may_follow(member: &Cluster, index: usize) {
    let level = format!("level.{}", coracle::cli::FEATURE_LEVEL);
    eventually("the member has the new version, and no lag", || {
        let row = machines::row(member, index as u64 + 1);
        (row[5] == "0" && row[6].ends_with(&level))
            .then_some(())
            .ok_or(row)
    });
    // After the last one, the schedule may need a passphrase.
    if index < 2 {
        until_status_is_good(member);
    }
    eventually("all copies have caught up", || {
        let list = member.coracle(&["volume", "list"]).stdout;
        (list.matches("lag 0").count() == 3)
            .then_some(())
            .ok_or(list)
    });
}

fn until_status_is_good(member: &Cluster) {
    eventually("`coracle status` exits with 0", || {
        let status = member.coracle(&["status"]);
        if status.code == Some(0) {
            Ok(())
        } else {
            Err(status)
        }
    });
}

/// Prepares a command of another version for a member's user.
fn command_of(version: &OsStr, user: &User, arguments: &[&str]) -> Command {
    let mut command = Command::new(version);
    command
        .args(arguments)
        .env("HOME", user.directory())
        .env("KUBECONFIG", user.kubeconfig())
        .current_dir(user.directory());
    command
}

fn coracle_of(version: &OsStr, user: &User, arguments: &[&str]) -> CommandOutput {
    finish(command_of(version, user, arguments))
}

fn three_of(earlier: &OsStr) -> [Cluster; 3] {
    let start = |name: &str, arguments: &[&str]| {
        let mut member = Cluster::not_started();
        let mut program = Command::new(earlier);
        program.env("HOME", member.directory());
        member.run_program(
            program,
            &[
                arguments,
                &["--name", name, "--listen", &format!("{}:0", member.ip())],
            ]
            .concat(),
        );
        member
    };
    let first = start("first", &["up"]);
    let join = |name| {
        start(
            name,
            &[
                "join",
                &first.address(),
                "--token",
                &machines::token(&first),
            ],
        )
    };
    let [second, third] = ["second", "third"].map(join);
    first.wait("all three vote", MEMBERS, |list| {
        list["members"][0]["status"]["membership"]["voters"][2].is_u64()
    });
    [first, second, third]
}

fn a_backup_shows_which_objects_this_version_would_not_serve() {
    const OBJECTS: &str = r"
{apiVersion: v1, kind: ConfigMap, metadata: {name: site}, data: {DB_HOST: db, DB_USER: express, DB_PASSWORD: correct-horse}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: site}
spec:
  containers:
  - name: site
    image: coracle.dev/examples/web:v1
    envFrom: [{configMapRef: {name: site}}]
    volumeMounts: [{name: data, mountPath: /data}, {name: settings, mountPath: /data/settings}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: settings, configMap: {name: site}}]
";
    let cluster = Cluster::up();
    cluster.apply(OBJECTS);
    cluster.wait(
        "the pod runs",
        "/api/v1/namespaces/default/pods/site",
        |pod| pod["status"]["phase"] == "Running",
    );
    let ingress = |name: &str, annotation: &str| {
        let annotation = format!("nginx.ingress.kubernetes.io/{annotation}");
        let backend = json!({"service": {"name": "site", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let rules = json!([{"host": format!("{name}.test"), "http": {"paths": paths}}]);
        let object =
            json!({"metadata": {"annotations": {annotation: "50"}}, "spec": {"rules": rules}});
        cluster.create(&format!("ingress/{name}"), object);
    };
    let unserved = |file: &str| {
        cluster.coracle(&["snapshot", "save", file]).ok();
        let printed = cluster.coracle(&["snapshot", "inspect", file]).ok();
        let list = printed.split_once(UNSERVED).map(|(_, list)| list.trim());
        Vec::from_iter(list.unwrap_or_default().lines().map(str::to_owned))
    };
    let volume = cluster.field("pvc/data", "/spec/volumeName");
    let files = cluster.data_dir().join("volumes").join(volume);
    fs::write(files.join("settings.txt"), "beside the mount").unwrap();
    ingress("harmless", "proxy-read-timeout");
    assert_eq!(unserved("harmless.backup"), [""; 0]);

    fs::create_dir_all(files.join("settings")).unwrap();
    fs::write(files.join("settings/old.txt"), "under the mount").unwrap();
    ingress("limited", "limit-rps");
    let lines = unserved("closing.backup");
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].starts_with("ingress default/limited: requests get 503"));
    assert!(lines[0].contains("limit-rps"), "{lines:?}");
    assert!(lines[1].contains("/data/settings covers files of the claim data"));
}

fn a_backup_of_a_newer_version_is_not_restored() {
    let mut newer = Cluster::not_started();
    let level = u64::from(coracle::cli::FEATURE_LEVEL) + 1;
    let mut next_version = program(newer.directory());
    next_version.env("CORACLE_FEATURE_LEVEL", level.to_string());
    let listen = format!("{}:0", newer.ip());
    newer.run_program(next_version, &["up", "--listen", &listen]);
    newer.wait("the level is used", MEMBERS, |list| {
        list["featureLevel"] == level
    });
    // The command is of this version, so it saves the backup but cannot verify it.
    newer.coracle(&["snapshot", "save", "backup"]).fails();
    let restore = ["snapshot", "restore", "backup", "--data-dir", "restored"];
    let refusal = newer.coracle(&restore).fails();
    assert!(
        refusal.contains(&format!("is of feature level {level}")),
        "{refusal}"
    );
    assert!(!newer.path("restored").exists());
}

fn an_old_version_does_not_come_back(member: &mut Cluster, old: u64, next: u64) {
    assert!(member.signal("INT").success(), "{}", member.output());
    start_as(member, old);
    assert!(!member.wait_for_exit().success());
    let line = format!(
        "the cluster is of feature level {next}, and this version of Coracle knows {old}: start the member with a newer one"
    );
    assert!(member.output().contains(&line), "{}", member.output());
    start_as(member, next);
    member.until_up();
}

fn start_as(member: &mut Cluster, level: u64) {
    let mut program = program(member.directory());
    program.env("CORACLE_FEATURE_LEVEL", level.to_string());
    member.begin(program, &["up"]);
}

/// The feature level that the cluster uses.
fn uses(cluster: &User) -> u64 {
    cluster.get(MEMBERS)["featureLevel"]
        .as_u64()
        .expect("a cluster has a feature level")
}

fn reports_level(cluster: &User, member: usize, level: u64) -> Result<(), Value> {
    let list = cluster.get(MEMBERS);
    if list["members"][member]["featureLevel"] == level {
        Ok(())
    } else {
        Err(list)
    }
}
