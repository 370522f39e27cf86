//! Advice about workloads: what `why` suggests, and what Compose projects are told.

use std::net::UdpSocket;
use std::process::Command;

use serde_json::{Value, json};

use super::{IMAGE, coracle, idle_program, why, with_idle_image};
use crate::command_line::develop::until_contains;
use crate::data::kept_files::local_claim;
use crate::harness::{Advice, Cluster, Guest, eventually, finish};
use crate::tests;

tests! {
    what_is_missing_is_looked_up_as_why_advises: [Kubectl],
    the_cause_of_a_failure_is_read_as_advised: [Kubectl],
    an_image_is_imported_as_advised: [],
    an_ingress_is_corrected_as_advised: [Kubectl],
    a_service_is_corrected_as_why_advises: [Kubectl],
    pods_are_started_and_given_a_new_secret_as_why_advises: [Kubectl],
    a_compose_project_is_listed_read_and_cleaned_up_as_advised: [Compose, DockerEngine],
    the_name_servers_of_a_compose_project_move_to_the_member_as_advised: [Compose, Program("dig")],
}

fn create_claim(cluster: &Cluster, name: &str, mut spec: Value) {
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    spec["resources"] = json!({"requests": {"storage": "16Mi"}});
    cluster.create(&format!("pvc/{name}"), json!({"spec": spec}));
}

fn what_is_missing_is_looked_up_as_why_advises() {
    let cluster = with_idle_image();
    let check = |advice: Advice, part: &str| {
        let found = advice.run(&cluster).ok();
        assert!(found.contains(part), "{found}");
    };
    let node = &cluster.names("nodes")[0];
    local_claim(&cluster, "notes", node);
    create_claim(&cluster, "a", json!({"volumeName": "absent"}));
    create_claim(&cluster, "b", json!({"storageClassName": "absent"}));
    let resources = json!({"requests": {"cpu": "1000"}});
    let container = json!({"name": "main", "image": IMAGE, "resources": resources});
    cluster.create("pod/large", json!({"spec": {"containers": [container]}}));

    let explain = || why(&cluster, "pvc/a");
    let volumes = Advice::awaited(explain, "Create the volume, or use an existing one");
    check(volumes, "default/notes");
    let explain = || why(&cluster, "pvc/b");
    let classes = Advice::awaited(explain, "Recreate the claim with an existing class");
    check(classes, "replicated");
    let explain = || why(&cluster, "pod/large");
    let nodes = Advice::awaited(explain, "Lower the request, stop other pods");
    check(nodes, "Allocatable");
}

fn the_cause_of_a_failure_is_read_as_advised() {
    let cluster = Cluster::up();
    cluster.import(IMAGE, &Guest::new().print("no database\n").exit(1).wat());
    cluster.create_pod("web", IMAGE, json!({"restartPolicy": "Never"}));
    until_contains("no database", || why(&cluster, "pod/web"));
    let error = coracle(&cluster, "logs web --since 1h").fails();
    let logs = Advice::at(&error, "` has more options").with("web --since 1h");
    assert_eq!(logs.run(&cluster).ok(), "no database\n");

    // No node reports on this pod, so its status is what the test writes.
    cluster.create_pod("odd", IMAGE, json!({"nodeName": "absent"}));
    let status = json!({"phase": "Failed", "message": "the cable was cut"});
    cluster.patch("pod/odd/status", json!({"status": status}));
    let whole = Advice::at(&why(&cluster, "pod/odd"), "Read the pod's whole status");
    assert!(whole.run(&cluster).ok().contains("the cable was cut"));

    cluster.patch("pod/odd/status", json!({"status": {"reason": "Evicted"}}));
    let delete = Advice::at(&why(&cluster, "pod/odd"), "Fix the cause, then delete");
    delete.run(&cluster).ok();
    cluster.until_gone("pod/odd");
}

fn an_image_is_imported_as_advised() {
    let cluster = Cluster::up();
    cluster.write("idle.wat", &idle_program());
    let printed = coracle(&cluster, "run idle.wat --no-service -o yaml");
    let import = Advice::at(&printed.stderr, "The cluster needs the image first");
    import.run(&cluster).ok();
    cluster.apply(&printed.ok());
    cluster.until_ready("deployment/idle");

    cluster.create_pod("web", IMAGE, json!({}));
    let events = || cluster.events("involvedObject.name=web");
    let import = Advice::awaited(events, "an image can be imported as well");
    import.fill("FILE", "idle.wat").run(&cluster).ok();
    cluster.until_ready("pod/web");
}

fn an_ingress_is_corrected_as_advised() {
    let mut cluster = Cluster::not_started();
    let any_port = format!("{}:0", cluster.ip());
    cluster.start(&["--listen", &any_port, "--ingress-http", &any_port]);
    cluster.create("service/web", json!({"spec": {"ports": [{"port": 80}]}}));
    cluster.kubectl("create ingress web --class=absent --rule=example.com/*=web:80");

    let explain = || why(&cluster, "ingress/web");
    let classes = Advice::awaited(explain, "set spec.ingressClassName to a class of");
    assert!(classes.run(&cluster).ok().contains("\ncoracle "));
    let edit = Advice::at(&explain(), "Correct the Ingress, or create what");
    let mut command = edit.command(&cluster);
    command.env("KUBE_EDITOR", "sed -i.old s/absent/coracle/");
    finish(command).ok();
    // Only the Service remains to be completed.
    until_contains("The affected Service is web", explain);
}

fn a_service_is_corrected_as_why_advises() {
    let cluster = with_idle_image();
    let container = json!({"name": "main", "image": IMAGE, "ports": [{"containerPort": 8080}]});
    let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}});
    cluster.create("pod/web", pod);
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8081}]});
    cluster.create("service/web", json!({"spec": spec}));

    let explain = || why(&cluster, "service/web");
    let edit = Advice::awaited(explain, "Set targetPort to the port");
    let mut command = edit.command(&cluster);
    command.env("KUBE_EDITOR", "sed -i.old /targetPort/s/8081/8080/");
    finish(command).ok();
    assert!(!explain().contains("targetPort"));
}

fn pods_are_started_and_given_a_new_secret_as_why_advises() {
    let cluster = with_idle_image();
    cluster.create("secret/login", json!({"stringData": {"PASSWORD": "old"}}));
    let labels = json!({"app": "web"});
    let sources = json!([{"secretRef": {"name": "login"}}]);
    let container = json!({"name": "main", "image": IMAGE, "envFrom": sources});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec = json!({"replicas": 0, "selector": {"matchLabels": labels}, "template": template});
    cluster.create("deployment/web", json!({"spec": spec}));
    let spec = json!({"selector": labels, "ports": [{"port": 80}]});
    cluster.create("service/web", json!({"spec": spec}));

    let scale = Advice::awaited(|| why(&cluster, "service/web"), "Start a pod.");
    scale.run(&cluster).ok();
    cluster.until_ready("deployment/web");

    // A change within the second of the pod's start is not noticed, so this repeats it.
    let mut changes = 0;
    let change = || {
        changes += 1;
        let data = json!({"PASSWORD": format!("new-{changes}")});
        cluster.patch("secret/login", json!({"stringData": data}));
        why(&cluster, "deployment/web")
    };
    let restart = Advice::awaited(change, "Replace the pods to give them");
    restart.run(&cluster).ok();
    eventually("no pod has the old values", || {
        let text = why(&cluster, "deployment/web");
        (!text.contains("secret/login")).then_some(()).ok_or(text)
    });
}

fn a_compose_project_is_listed_read_and_cleaned_up_as_advised() {
    let cluster = with_idle_image();
    cluster.import("migrate:1", &Guest::new().print("migrated\n").exit(0).wat());
    let after = json!({"migrate": {"condition": "service_completed_successfully"}});
    let services = json!({
        "migrate": {"image": "migrate:1", "logging": {"driver": "local"}},
        "web": {"image": IMAGE, "depends_on": after, "volumes": ["data:/data"]},
    });
    let project = json!({"name": "shop", "services": services, "volumes": {"data": {}}});
    cluster.write("compose.yaml", &project.to_string());
    let apply = || {
        let applied = coracle(&cluster, "apply -f compose.yaml --wait");
        applied.stderr.clone() + &applied.ok()
    };

    let first = apply();
    let list = Advice::at(&first, "List the services with").run(&cluster);
    assert!(list.ok().contains("web"));
    let logs = Advice::at(&first, "the node keeps the log, and").with("migrate -n shop");
    assert_eq!(logs.run(&cluster).ok(), "migrated\n");

    let job = || cluster.field("/apis/batch/v1/namespaces/shop/jobs", "/metadata/uid");
    let earlier = job();
    let delete = Advice::at(&apply(), "has completed, and runs again only after");
    delete.run(&cluster).ok();
    apply();
    assert_ne!(job(), earlier);

    let deleted = coracle(&cluster, "delete -f compose.yaml");
    let delete = Advice::at(&deleted.stderr, "keeps its files. Delete them with");
    delete.run(&cluster).ok();
    cluster.until_gone("/api/v1/namespaces/shop/persistentvolumeclaims/data");
}

fn the_name_servers_of_a_compose_project_move_to_the_member_as_advised() {
    let mut cluster = Cluster::not_started();
    let ip = cluster.ip();
    let upstream = UdpSocket::bind((ip, 0)).unwrap();
    let services = json!({"web": {"image": IMAGE, "dns": [ip]}, "db": {"image": IMAGE}});
    let project = json!({"name": "shop", "services": services});
    cluster.write("compose.yaml", &project.to_string());
    let error = coracle(&cluster, "apply -f compose.yaml -o yaml").fails();

    let up = Advice::at(&error, "these servers do not know the other services");
    let address = upstream.local_addr().unwrap();
    let up = up.with(&format!("{address} --listen {ip}:0 --dns {ip}:15353"));
    up.start(&mut cluster);
    upstream.set_nonblocking(true).unwrap();
    eventually("the member asks that server", || {
        let mut dig = Command::new("dig");
        dig.args([
            &format!("@{ip}"),
            "-p15353",
            "+tries=1",
            "+time=1",
            "example.org",
        ]);
        finish(dig);
        upstream.recv(&mut [0; 512])
    });
}
