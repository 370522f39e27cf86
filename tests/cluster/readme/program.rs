//! The README's program.

use coracle::{Cluster, Condition};
use k8s_openapi::api::core::v1::Pod;

const HELLO: &[u8] = br#"(module (func (export "_start")))"#; // or include_bytes!("hello.wasm")
const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: hello},
                    spec: {restartPolicy: Never, containers: [{name: hello, image: hello}]}}";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::builder().image("hello", HELLO).start().await?; // in memory, one node, no socket
    cluster.apply(POD).await?; // or a path, or a typed object
    cluster
        .wait_for(
            "pod/hello",
            Condition::Complete,
            std::time::Duration::from_mins(1),
        )
        .await?;
    let pods = kube::Api::<Pod>::default_namespaced(cluster.client()); // a real kube::Client, in the process
    println!(
        "{:?}",
        pods.get("hello")
            .await?
            .status
            .and_then(|status| status.phase)
    );
    cluster.shutdown().await;
    Ok(())
}

#[test]
fn the_program_runs() {
    main().unwrap();
}
