//! Profiles and core dumps of services and libraries. The end-to-end tests cover commands.

use std::io::Read as _;
use std::time::Duration;

use coracle_runtime::{ContainerId, ProbeAction, ProbeResult};
use coracle_runtime_wasm::{CallOptions, Invocation, ProfileError};
use tokio::io::AsyncWriteExt as _;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::support::{POD, World, block_on, request_over};

const REQUEST: &str = "GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n";
const SPIN: &str = "(loop $forever br $forever)";

/// A `wasi:http` service whose function `work` runs these instructions.
fn service(instructions: &str) -> String {
    format!(
        r#"(component
            (import "wasi:http/types@0.2.0" (instance $types
                (export "incoming-request" (type (sub resource)))
                (export "response-outparam" (type (sub resource)))))
            (alias export $types "incoming-request" (type $request))
            (alias export $types "response-outparam" (type $response))
            (core module $m (memory 1) (data (i32.const 0) "evidence")
                (func $work (export "handle") (param i32 i32) {instructions}))
            (core instance $i (instantiate $m))
            (func $handle (param "request" (own $request)) (param "response-out" (own $response))
                (canon lift (core func $i "handle")))
            (instance $handler (export "handle" (func $handle)))
            (export "wasi:http/incoming-handler@0.2.0" (instance $handler)))"#
    )
}

/// A library whose function `work` runs these instructions.
fn library(instructions: &str) -> String {
    format!(
        r#"(component
            (core module $m (memory 1) (data (i32.const 0) "evidence")
                (func $work (export "work") {instructions}))
            (core instance $i (instantiate $m))
            (func (export "work") (canon lift (core func $i "work"))))"#
    )
}

/// Starts a container that keeps core dumps.
fn launch(world: &World, text: &str) -> ContainerId {
    world.launch(text, |spec| {
        let annotations = &mut spec.pod.annotations;
        annotations.insert("coracle.dev/core-dump".into(), "true".into());
    })
}

fn until_listening(world: &World) {
    let probe = ProbeAction::Tcp {
        host: None,
        port: 8080,
    };
    while world.probe(probe.clone()) != ProbeResult::Success {}
}

async fn call_work(world: &World) {
    let library = world.runtime.library::<()>(&POD.into(), None).unwrap();
    let work = Invocation::Wave("work()".to_owned());
    library.invoke(work, CallOptions::default(), 0).await;
}

/// Records profiles until one has a sample, and checks that it names the function `work`.
async fn check_profile(world: &World, id: &ContainerId) {
    let duration = Duration::from_millis(50);
    loop {
        match world.runtime.profile(&id.pod, "main", duration).await {
            Err(ProfileError::Idle) => {}
            profile => {
                let profile = String::from_utf8(profile.unwrap()).unwrap();
                assert!(profile.contains(r#""work""#), "{profile}");
                return;
            }
        }
    }
}

#[track_caller]
fn check_core_dump(world: &World, id: &ContainerId) {
    world.wait_for_log(id, "stderr", "the node keeps a core dump");
    let mut file = world.runtime.core_dump(&id.pod, "main").unwrap().unwrap();
    let mut dump = Vec::new();
    file.read_to_end(&mut dump).unwrap();
    assert!(String::from_utf8_lossy(&dump).contains("evidence"));
}

#[test]
fn a_service_is_profiled_only_while_it_works() {
    let world = World::new();
    let id = launch(&world, &service(SPIN));
    until_listening(&world);
    let mut client = world.open(8080).unwrap().compat();
    block_on(async {
        let short = Duration::from_millis(10);
        let (idle, refused) = tokio::join!(
            biased;
            world.runtime.profile(&id.pod, "main", short),
            world.runtime.profile(&id.pod, "main", short),
        );
        assert!(matches!(idle, Err(ProfileError::Idle)), "{idle:?}");
        assert!(matches!(refused, Err(ProfileError::ContainerBusy)));

        client.write_all(REQUEST.as_bytes()).await.unwrap();
        check_profile(&world, &id).await;
    });
}

#[test]
fn a_library_is_profiled_during_a_call() {
    let world = World::new();
    let id = launch(&world, &library(SPIN));
    block_on(async {
        tokio::select! {
            biased;
            () = call_work(&world) => panic!("the call ended before a profile had a sample"),
            () = check_profile(&world, &id) => {}
        }
    });
}

#[test]
fn a_service_that_traps_in_every_request_is_dumped_once() {
    let world = World::new();
    let id = launch(&world, &service("unreachable"));
    until_listening(&world);
    for _ in 0..3 {
        request_over(world.open(8080).unwrap(), REQUEST);
    }
    world.wait_for_log_times(&id, "stderr", "a request failed", 3);
    check_core_dump(&world, &id);
    assert_eq!(world.log(&id, "stderr").matches("core dump").count(), 1);
}

#[test]
fn a_library_that_traps_on_its_callers_task_is_dumped() {
    let world = World::new();
    let id = launch(&world, &library("unreachable"));
    block_on(call_work(&world));
    check_core_dump(&world, &id);
}
