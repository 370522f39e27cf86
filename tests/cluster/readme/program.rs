//! The README's program.

use std::time::Duration;

use coracle::{Cluster, Condition};
use k8s_openapi::api::core::v1::Pod;

// The smallest WebAssembly program. For your own, use `include_bytes!("hello.wasm")`.
const HELLO: &[u8] = br#"(module (func (export "_start")))"#;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata:
  name: hello
spec:
  restartPolicy: Never
  containers:
  - name: hello
    image: hello
";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // By default, the cluster has one node, lives in memory and opens no socket.
    let cluster = Cluster::builder().image("hello", HELLO).start().await?;

    cluster.apply(POD).await?;
    cluster
        .wait_for("pod/hello", Condition::Complete, Duration::from_mins(1))
        .await?;

    // This is an ordinary `kube::Client`, and its requests never leave the process.
    let pods = kube::Api::<Pod>::default_namespaced(cluster.client());
    let pod = pods.get("hello").await?;
    println!("{:?}", pod.status.and_then(|status| status.phase));

    cluster.shutdown().await;
    Ok(())
}

#[test]
fn the_program_runs() {
    main().unwrap();
}
