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

use crate::harness::{Cluster, Http, Token, User, eventually, machines, program};
use crate::membership::kill_loop::{CONFIG_MAPS, EXAMPLE, StopOnDrop, name, whole, write};
use crate::membership::machines::{DEPLOYMENT, three};
use crate::tests;

tests! {
    a_backup_of_a_newer_version_is_not_restored: [],
    machines_of_two_versions_are_one_cluster_until_all_are_upgraded: [Members(3)],
}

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
