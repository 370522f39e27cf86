//! The command, its JSON, the route, the dashboard and the library give one verdict on a cluster.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use coracle::health::Section;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Browser, Embedded, Guest, Notes, PASSPHRASE, eventually, isolate_network};
use crate::tests;

// It runs alone for the same reason as the other tests with a browser.
tests! {
    all_five_agree_on_whatever_is_broken: [Program("chromium"), Program("ip"), WasmTargets, Alone],
}

/// Something that is done to a healthy cluster of three members.
type Breakage = fn(&mut Scene);

/// Each breakage, with a section that must then need attention.
const BREAKAGES: &[(Breakage, Section)] = &[
    (Scene::stop_a_member, Section::Members),
    (Scene::crash_a_pod, Section::Pods),
    (Scene::select_no_pod, Section::Failing),
    (Scene::stop_a_copy, Section::Volumes),
    (Scene::unplug_the_backup_disk, Section::Backups),
    (Scene::take_a_node_port, Section::Failing),
    (Scene::fill_the_store, Section::Store),
];

fn all_five_agree_on_whatever_is_broken() {
    isolate_network();
    let home = TempDir::new().unwrap();
    let mut browser = Browser::start(home.path());
    for (breakage, section) in BREAKAGES {
        let mut scene = Scene::new();
        browser.open(scene.cluster.coracle(&["dashboard"]).ok().trim());
        scene.until_all_agree(&mut browser, None);
        breakage(&mut scene);
        scene.until_all_agree(&mut browser, Some(*section));
    }
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}

/// Reads the problems from the page, or `null` while it has no verdict.
const ON_THE_PAGE: &str = "(() => {
    const problems = [...document.querySelectorAll('.problems li')]
        .map((item) => ({ section: item.dataset.section, message: item.textContent }));
    const isHealthy = document.querySelector('h1')?.textContent === 'No pod runs here.';
    return JSON.stringify(problems.length > 0 || isHealthy ? problems : null);
})()";

struct Scene {
    cluster: Embedded,
    /// The socket of another program.
    listener: Option<TcpListener>,
    _data: TempDir,
}

impl Scene {
    fn new() -> Self {
        let data = TempDir::new().unwrap();
        let cluster = Embedded::with(|builder, _| {
            let directory = data.path().join("data");
            builder.name("m").members(3).data_dir(directory)
        });
        Self {
            cluster,
            listener: None,
            _data: data,
        }
    }

    /// Waits until the library has a problem in the section, or none at all, and the other four say
    /// exactly the same. They are asked one after another, so they may differ while it changes.
    #[track_caller]
    fn until_all_agree(&self, browser: &mut Browser, expected: Option<Section>) {
        let cluster = &self.cluster;
        eventually(&format!("all five report {expected:?}"), || {
            let library = cluster.block_on(cluster.cluster().status()).unwrap();
            let mut sections: Vec<_> = library.problems.iter().map(|it| it.section).collect();
            sections.dedup();
            if !expected.map_or(sections.is_empty(), |section| sections.contains(&section)) {
                return Err(format!("the library has {:?}", library.problems));
            }
            assert_eq!(library.needs_attention, expected.is_some());

            let problems = json!(library.problems);
            let verdict = json!([library.needs_attention, problems]);
            let verdict_in = |status: Value| json!([status["needsAttention"], status["problems"]]);
            let titles: Vec<_> = sections.iter().map(ToString::to_string).collect();
            let exit = match expected {
                Some(_) => json!([3, format!("{}\n", titles.join(", "))]),
                None => json!([0, ""]),
            };
            let exit_of = |code: Option<i32>, error: &str| {
                let sections = error.split_once(": see ").map_or(error, |(_, rest)| rest);
                json!([code, sections])
            };
            let parse = |text: &str| serde_json::from_str(text).unwrap_or(Value::Null);

            let command = cluster.coracle(&["status"]);
            let as_json = cluster.coracle(&["status", "-o", "json"]);
            let route = cluster.get("/coracle/v1/status");
            for (who, said, wanted) in [
                ("command", exit_of(command.code, &command.stderr), &exit),
                ("JSON's exit", exit_of(as_json.code, &as_json.stderr), &exit),
                ("JSON", verdict_in(parse(&as_json.stdout)), &verdict),
                ("route", verdict_in(route), &verdict),
                ("dashboard", parse(&browser.run(ON_THE_PAGE)), &problems),
            ] {
                if said != *wanted {
                    return Err(format!("the {who} has {said}, but the library {wanted}"));
                }
            }
            Ok(())
        });
    }

    fn stop_a_member(&mut self) {
        let member = self.cluster.cluster().member(3);
        self.cluster.block_on(member.stop()).unwrap();
    }

    fn crash_a_pod(&mut self) {
        self.cluster.import("broken:1", &Guest::new().exit(1).wat());
        let spec = json!({"restartPolicy": "Never"});
        self.cluster.create_pod("broken", "broken:1", spec);
    }

    fn select_no_pod(&mut self) {
        let spec = json!({"selector": {"app": "absent"}, "ports": [{"port": 80}]});
        self.cluster.create("service/web", json!({"spec": spec}));
    }

    fn stop_a_copy(&mut self) {
        Notes::start_in("replicated", &self.cluster, "notes", "m-1");
        self.stop_a_member();
    }

    fn unplug_the_backup_disk(&mut self) {
        let cluster = &self.cluster;
        let directory = cluster.path("backups");
        fs::create_dir(&directory).unwrap();
        let every = Duration::from_secs(1);
        let scheduling = cluster
            .cluster()
            .schedule_backups(&directory, PASSPHRASE, every, 2);
        cluster.block_on(scheduling).unwrap();
        fs::rename(&directory, cluster.path("unplugged")).unwrap();
    }

    fn take_a_node_port(&mut self) {
        self.listener = Some(TcpListener::bind((self.cluster.ip(), 30_123)).unwrap());
        let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30_123}]});
        self.cluster.create("service/held", json!({"spec": spec}));
    }

    fn fill_the_store(&mut self) {
        for number in 0..5 {
            let map = json!({"data": {"text": "x".repeat(900_000)}});
            self.cluster.create(&format!("configmap/c{number}"), map);
        }
        let lower_the_quota = ["settings", "--store-quota", "4Mi"];
        self.cluster.coracle(&lower_the_quota).ok();
    }
}
