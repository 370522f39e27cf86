use expect_test::expect;

use super::*;
use crate::testing::{check, list, run, text};

fn controller() -> EndpointSliceController {
    EndpointSliceController::new(Rng::seeded(1))
}

fn endpoints(world: &crate::testing::World) -> Vec<String> {
    let view = world.view();
    let one = |e: &Value| {
        format!(
            "{} ready={} terminating={}",
            text(&e["addresses"][0]),
            e["conditions"]["ready"],
            e["conditions"]["terminating"]
        )
    };
    view.list(&ENDPOINT_SLICES, None)
        .flat_map(|slice| {
            list(&slice.value(None)["endpoints"])
                .iter()
                .map(one)
                .collect::<Vec<_>>()
        })
        .collect()
}

#[test]
fn a_service_without_pods_has_an_empty_slice() {
    let world = check(
        controller(),
        "service/web",
        "service/web",
        expect![[r#"
        # round 0
        create EndpointSlice/web-wsj4b
    "#]],
    );
    assert_eq!(
        world
            .field("slice/web-wsj4b", "metadata.labels")
            .matches("\"kubernetes.io/service-name\":\"web\"")
            .count(),
        1
    );
}

#[test]
fn pods_with_an_address_are_endpoints_and_only_ready_ones_count_as_ready() {
    let mut world = check(
        controller(),
        "service/web",
        "
        service/web
        pod/a  label=app:web ip=10.42.0.1 ready=true node=n1
        pod/b  label=app:web ip=10.42.0.2 ready=false
        pod/c  label=app:web
        pod/d  label=app:web ip=10.42.0.4 phase=Failed
        pod/e  label=app:web ip=10.42.0.5 ready=true going=now
        pod/f  label=app:db ip=10.42.0.6 ready=true
        ",
        expect![[r#"
            # round 0
            create EndpointSlice/web-wsj4b
        "#]],
    );
    assert_eq!(
        endpoints(&world),
        [
            "10.42.0.1 ready=true terminating=false",
            "10.42.0.2 ready=false terminating=false",
            "10.42.0.5 ready=false terminating=true",
        ]
    );
    assert_eq!(
        world.field("slice/web-wsj4b", "ports"),
        r#"[{"name":"","port":8080,"protocol":"TCP"}]"#
    );
    world.apply_line("pod/b ready=true");
    world.remove("pod/a");
    run(&mut controller(), "service/web", &mut world);
    assert_eq!(
        endpoints(&world),
        [
            "10.42.0.2 ready=true terminating=false",
            "10.42.0.5 ready=false terminating=true"
        ]
    );
}

#[test]
fn slices_hold_a_hundred_and_a_change_rewrites_one() {
    let pods: Vec<String> = (0..150)
        .map(|n| format!("pod/p{n:03} label=app:web ip=10.42.1.{n} ready=true"))
        .collect();
    let pods = pods.join("\n");
    let mut world = check(
        controller(),
        "service/web",
        &format!("service/web\n{pods}"),
        expect![[r#"
        # round 0
        create EndpointSlice/web-wsj4b
        create EndpointSlice/web-425vg
    "#]],
    );
    world.log.clear();
    world.apply_line("pod/p010 ready=false");
    run(&mut controller(), "service/web", &mut world);
    assert_eq!(world.log.lines().count(), 2);
    assert_eq!(endpoints(&world).len(), 150);
}

#[test]
fn a_service_has_one_slice_at_every_moment_whether_it_has_pods_or_not() {
    let mut world = check(
        controller(),
        "service/web",
        "service/web",
        expect![[r#"
        # round 0
        create EndpointSlice/web-wsj4b
    "#]],
    );
    world.log.clear();
    let steps = [
        "pod/a label=app:web ip=10.42.0.1 ready=true",
        r#"service/web spec.ports=[{"port":80,"protocol":"TCP","targetPort":9090}]"#,
        "pod/a phase=Failed",
    ];
    for step in steps {
        world.apply_line(step);
        run(
            &mut EndpointSliceController::new(Rng::seeded(2)),
            "service/web",
            &mut world,
        );
        assert_eq!(
            world.names(&ENDPOINT_SLICES),
            ["web-wsj4b"],
            "{}",
            world.log
        );
    }
    assert!(
        !world.log.contains("create") && !world.log.contains("delete"),
        "{}",
        world.log
    );
    assert_eq!(endpoints(&world), [] as [&str; 0]);
}

#[test]
fn a_service_without_a_selector_is_left_to_its_user() {
    check(
        controller(),
        "service/web",
        "service/web spec.selector=null",
        expect![[""]],
    );
}

#[test]
fn endpoints_have_topology_hints_if_the_service_requests_them() {
    let fixture = "
        node/n1 label=topology.kubernetes.io/zone:east
        service/web spec.trafficDistribution=PreferSameNode
        pod/a label=app:web ip=10.42.0.1 ready=true node=n1
        pod/b label=app:web ip=10.42.0.2 ready=false node=n1
        ";
    let mut world = crate::testing::World::new(fixture);
    run(&mut controller(), "service/web", &mut world);
    let hints = |world: &crate::testing::World| -> Vec<String> {
        let slice = world
            .view()
            .list(&ENDPOINT_SLICES, None)
            .next()
            .unwrap()
            .value(None);
        list(&slice["endpoints"])
            .iter()
            .map(|endpoint| endpoint["hints"].to_string())
            .collect()
    };
    let both = r#"{"forNodes":[{"name":"n1"}],"forZones":[{"name":"east"}]}"#;
    assert_eq!(hints(&world), [both, "null"]);
    world.apply_line("service/web spec.trafficDistribution=PreferClose");
    run(&mut controller(), "service/web", &mut world);
    assert_eq!(hints(&world), [r#"{"forZones":[{"name":"east"}]}"#, "null"]);
}

#[test]
fn a_controller_that_remembers_full_slices_decides_as_a_new_one_does() {
    let pods: Vec<String> = (0..200)
        .map(|n| format!("pod/p{n} label=app:web ready=true ip=10.42.0.{n}"))
        .collect();
    let mut world = crate::testing::World::new(&format!("service/web\n{}", pods.join("\n")));
    let mut old = EndpointSliceController::new(Rng::seeded(1));
    let key = crate::testing::key_of("service/web");
    for line in [
        "pod/other",
        "pod/p7 ready=false",
        "pod/new label=app:web ready=true ip=10.42.1.1",
        "service/web spec.publishNotReadyAddresses=true",
        "pod/new phase=Failed",
        "pod/p150 label=app:db",
    ] {
        run(&mut old, "service/web", &mut world);
        assert!(old.unchanged.contains_key(&key));
        world.apply_line(line);
        let view = world.view();
        let mut new = EndpointSliceController::new(old.rng.clone());
        let context = Context {
            view: &view,
            pods: &crate::PodIndex::of(&view),
            now: world.now,
            refusals: &crate::Refusals::default(),
        };
        assert_eq!(
            old.reconcile(context, &key),
            new.reconcile(context, &key),
            "{line}"
        );
    }
}

#[test]
fn a_full_slice_follows_the_zone_of_a_node() {
    let pods: Vec<String> = (0..SLICE_MAX)
        .map(|n| format!("pod/p{n} label=app:web ready=true ip=10.42.0.{n} node=n1"))
        .collect();
    let fixture = format!("node/n1\nservice/web\n{}", pods.join("\n"));
    let mut h = crate::testing::Harness::new(vec![Box::new(controller())], &fixture);
    h.advance(Duration::from_secs(1));
    for name in ["east", "west"] {
        h.apply(&format!("node/n1 label=topology.kubernetes.io/zone:{name}"));
        h.advance(Duration::from_secs(1));
        assert_eq!(
            h.world
                .field("slice/web-wsj4b", "endpoints")
                .matches(name)
                .count(),
            SLICE_MAX
        );
    }
}

#[test]
fn a_label_removed_from_the_service_is_removed_from_its_slices() {
    let mut world = crate::testing::World::new(r#"service/web metadata.labels={"tier":"front"}"#);
    let mut controller = controller();
    run(&mut controller, "service/web", &mut world);
    let slice = format!("slice/{}", world.names(&ENDPOINT_SLICES)[0]);
    assert_eq!(world.field(&slice, "metadata.labels.tier"), "front");
    world.apply_line("service/web metadata.labels=null");
    run(&mut controller, "service/web", &mut world);
    assert_eq!(world.field(&slice, "metadata.labels.tier"), "null");
}
