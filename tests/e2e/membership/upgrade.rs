//! Upgrades a running cluster. One machine after another restarts with the next version, while
//! clients write and pods run.
//!
//! The earlier version is this binary, or the one that `CORACLE_TESTS_EARLIER` names. The next
//! version is this binary at a higher feature level.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64};

use serde_json::Value;

use crate::harness::{Cluster, Guest, Http, Token, User, eventually, finish, machines, program};
use crate::membership::kill_loop::{CONFIG_MAPS, EXAMPLE, StopOnDrop, name, whole, write};
use crate::membership::machines::{DEPLOYMENT, three};
use crate::tests;

tests! {
    the_data_directory_and_the_backup_of_each_release_start: [Program("tar")],
    machines_of_two_versions_are_one_cluster_until_all_are_upgraded: [Members(3)],
}

/// The earlier releases, whose archives `scripts/record-release.sh` created.
const RELEASES: [&str; 1] = ["0.1.0"];
const MEMBERS: &str = "/coracle/v1/members";

fn machines_of_two_versions_are_one_cluster_until_all_are_upgraded() {
    let earlier = std::env::var_os("CORACLE_TESTS_EARLIER");
    let mut members = earlier.map_or_else(three, |earlier| three_of(&earlier));
    members[0].apply(EXAMPLE);
    let ready = |deployment: &Value| deployment["status"]["readyReplicas"] == 4;
    members[0].wait("the Deployment is ready", DEPLOYMENT, ready);
    let old = uses(&members[0]);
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
            assert!(
                members[upgraded].signal("INT").success(),
                "{}",
                members[upgraded].output()
            );
            start_as(&mut members[upgraded], old + 1);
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
                reports_level(&members[0], upgraded, old + 1)
            });
            assert_eq!(
                uses(&members[0]),
                old,
                "no new feature is used while an old version is a member"
            );
            let listing = members[2].coracle(&["members"]).ok();
            let line = format!(
                "The cluster uses feature level {} only after these members are upgraded: ",
                old + 1
            );
            assert!(listing.contains(&line), "{listing}");
        }
    }
    members[0].wait("the Deployment is ready", DEPLOYMENT, ready);
    eventually("the new level is used", || match uses(&members[0]) {
        level if level == old + 1 => Ok(()),
        other => Err(other),
    });
    an_old_version_does_not_come_back(&mut members[1], old);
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

fn the_data_directory_and_the_backup_of_each_release_start() {
    for (release, restores) in RELEASES
        .iter()
        .flat_map(|release| [(release, false), (release, true)])
    {
        let mut cluster = Cluster::not_started();
        let mut tar = Command::new("tar");
        let archive = format!("{}/releases/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        tar.args([
            "-xzf",
            &archive,
            ".config",
            if restores { "backup" } else { "data" },
        ])
        .current_dir(cluster.directory());
        finish(tar).ok();
        if restores {
            let mut keys = cluster
                .path(".config/coracle/keys")
                .read_dir()
                .into_iter()
                .flatten()
                .flatten();
            let key = keys
                .next()
                .expect("the archive has the key")
                .path()
                .display()
                .to_string();
            cluster
                .coracle(&[
                    "snapshot",
                    "restore",
                    "backup",
                    "--data-dir",
                    "data",
                    "--key-file",
                    &key,
                ])
                .ok();
        }
        cluster.start(&["--name", "desk", "--listen", &format!("{}:0", cluster.ip())]);
        assert_eq!(
            cluster.get("/apis/example.com/v1/notes/first")["text"],
            "kept"
        );
        eventually("the pod serves with its Secret", || {
            let response = cluster.read("service/web:3000/proxy/");
            if response.text.starts_with("Hello") {
                Ok(())
            } else {
                Err(response)
            }
        });
        cluster.import("reader:1", &Guest::new().cat("note").wat());
        cluster.apply(
            "{apiVersion: v1, kind: Pod, metadata: {name: reader}, spec: {restartPolicy: Never,
              automountServiceAccountToken: false, volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
              initContainers: [{name: imported, image: 'empty:1'}],
              containers: [{name: c, image: 'reader:1', volumeMounts: [{name: data, mountPath: /data}]}]}}",
        );
        cluster.until_ready("pod/reader");
        assert_eq!(cluster.logs("reader -c c -f"), "kept\n");
    }
}

fn an_old_version_does_not_come_back(member: &mut Cluster, old: u64) {
    assert!(member.signal("INT").success(), "{}", member.output());
    start_as(member, old);
    assert!(!member.wait_for_exit().success());
    let line = format!(
        "the cluster is of feature level {}, and this version of Coracle knows {old}: start the member with a newer one",
        old + 1
    );
    assert!(member.output().contains(&line), "{}", member.output());
    start_as(member, old + 1);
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
