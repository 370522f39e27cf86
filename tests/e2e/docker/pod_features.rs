//! Features of pods that only the kernel, Docker Engine or a registry can show: cgroups, image
//! volumes and host ports.

use std::path::Path;

use serde_json::{Value, json};

use crate::docker::containers::{create, is_ready, logs, pod, wait};
use crate::harness::{Docker, Embedded, Guest, IMAGE, Registry, eventually, http_get};
use crate::tests;

tests! {
    a_resize_reaches_the_cgroups_of_the_containers_and_of_their_pod: [Docker, Root],
    a_container_and_a_guest_read_an_image_volume_and_cannot_write_it: [Docker, Registry],
    pods_share_a_host_port_by_address_and_protocol: [Docker],
}

fn up(docker: &Docker) -> Embedded {
    Embedded::with(|builder, _| builder.name(&docker.node).docker(docker.socket()))
}

fn a_resize_reaches_the_cgroups_of_the_containers_and_of_their_pod() {
    let docker = Docker::new();
    let cluster = up(&docker);
    let whole = |cpu: u64, memory: u64| {
        json!({"resources": {"requests": {"cpu": "10m", "memory": "1Mi"},
            "limits": {"cpu": format!("{cpu}m"), "memory": format!("{memory}Mi")}}})
    };
    let mut spec = whole(500, 64);
    spec["containers"] = json!([{"name": "a", "image": IMAGE}, {"name": "b", "image": IMAGE}]);
    create(&cluster, &pod("whole", "", &spec, &json!({})));
    let ready = wait(&cluster, "whole", "is ready", is_ready);
    let slice = format!(
        "coracle_pod_{}.slice",
        ready["metadata"]["uid"].as_str().unwrap().replace('-', "_")
    );
    // Reads the first number of a cgroup v1 or v2 file.
    let of_pod = |controller: &str, old: &str, new: &str| -> Option<u64> {
        let root = Path::new("/sys/fs/cgroup");
        let files = [
            root.join(controller).join(&slice).join(old),
            root.join(&slice).join(new),
        ];
        files
            .iter()
            .find_map(|file| std::fs::read_to_string(file).ok())?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    };
    let limits = || {
        [
            of_pod("cpu", "cpu.cfs_quota_us", "cpu.max"),
            of_pod("memory", "memory.limit_in_bytes", "memory.max"),
        ]
    };
    let containers = docker.containers("coracle.dev/container");
    assert_eq!(containers.len(), 2);

    for (cpu, memory) in [(900, 96), (200, 32)] {
        let spec = whole(cpu, memory);
        cluster.patch("pod/whole/resize", json!({"spec": spec}));
        wait(&cluster, "whole", "is resized", |status| {
            status["resources"] == spec["resources"]
        });
        assert_eq!(limits(), [Some(cpu * 100), Some(memory << 20)]);
        for id in &containers {
            let own = docker.inspect(
                id,
                "{{.HostConfig.CgroupParent}} {{.HostConfig.CpuQuota}} {{.HostConfig.Memory}}",
            );
            assert_eq!(
                own.trim_start_matches('/'),
                format!("{slice} {} {}", cpu * 100, memory << 20)
            );
        }
    }
    cluster.delete("pod/whole");
    assert_eq!(limits(), [None, None]);
}

fn a_container_and_a_guest_read_an_image_volume_and_cannot_write_it() {
    let docker = Docker::new();
    let registry = Registry::open();
    registry.push_container(&docker, "files:1", IMAGE);
    let cluster = up(&docker);
    let image = json!({"reference": format!("{}/files:1", registry.host), "pullPolicy": "Always"});
    let spec = json!({"restartPolicy": "Never", "volumes": [{"name": "files", "image": image}]});
    let mut mounts = json!({"volumeMounts": [{"name": "files", "mountPath": "/files"}]});
    let script = "test ! -e /files/.dockerenv && /files/bin/busybox touch /files/new";
    create(&cluster, &pod("container", script, &spec, &mounts));

    // The guest exits with 45 at the write, and with 44 if a read fails.
    registry
        .push(
            "reader:1",
            &Guest::new().cat("bin/busybox").write("bin/new", "x").wat(),
        )
        .ok();
    mounts["image"] = format!("{}/reader:1", registry.host).into();
    mounts["command"] = Value::Null;
    create(&cluster, &pod("guest", "", &spec, &mounts));

    logs(&cluster, "container", |text| {
        text.contains("Read-only file system")
    });
    wait(&cluster, "guest", "ends", |status| {
        status["containerStatuses"][0]["state"]["terminated"]["exitCode"] == 45
    });
}

fn pods_share_a_host_port_by_address_and_protocol() {
    let docker = Docker::new();
    let cluster = up(&docker);
    let other = Embedded::without_nodes();
    let pods = [
        ("a", cluster.ip(), "TCP"),
        ("b", other.ip(), "TCP"),
        ("c", other.ip(), "UDP"),
    ];
    for (name, address, protocol) in pods {
        let ports = json!({"ports": [{"containerPort": 80, "hostPort": 24_323, "hostIP": address, "protocol": protocol}]});
        create(
            &cluster,
            &pod(
                name,
                "exec httpd -f -h /etc",
                &json!({"subdomain": "web"}),
                &ports,
            ),
        );
    }
    wait(&cluster, "c", "is ready", is_ready);
    for (name, address, _) in &pods[..2] {
        let hosts = eventually("the pod answers", || {
            http_get(&format!("{address}:24323"), "/hosts")
        });
        assert!(
            hosts.contains(&format!("\t{name}.web.default.svc.cluster.local\t{name}")),
            "{hosts}"
        );
    }
}
