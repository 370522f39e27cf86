//! Requests to a WASI 0.3 guest through the Ingress, compared with nginx using keep-alive in front
//! of that guest's node port.

use serde_json::json;

use super::Guests;
use super::nginx::Nginx;
use super::routes::{CONNECTIONS, Route, alternate};
use super::serving::{NODE_PORTS, at, serve_module, warm_up};
use crate::members::free_address;
use crate::program::{self, Node};
use crate::{Report, Target};

/// Counts the CPU time of the binary in `CORACLE_BENCH_PROGRAM`, plus nginx's where it is involved.
pub(super) async fn measure(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let ingress = free_address()?;
    let node_port = NODE_PORTS.start;
    let program = program::named(program::MEASURED)?;
    let arguments = ["--ingress-http", &ingress.to_string()];
    let node = Node::up(&program, directory.path(), &arguments).await?;
    serve_module(&node, "hello", &guests.hello3, node_port).await?;
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "hello", "port": {"number": 80}}}});
    let object = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "hello"},
        "spec": {"rules": [{"host": "bench", "http": {"paths": [path]}}]},
    });
    node.api
        .json(
            "POST",
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
            &object,
        )
        .await?;

    let listen = free_address()?;
    let proxy = format!(
        "upstream guest {{ server {}; keepalive {CONNECTIONS}; keepalive_requests 10000000; }}
        server {{
            listen {listen};
            location / {{ proxy_pass http://guest; proxy_http_version 1.1; proxy_set_header Connection ''; }}
        }}",
        at(node_port)
    );
    let nginx = Nginx::start(directory.path(), &proxy)?;
    let mut routes = [
        Route::new("the node port alone", at(node_port), &[node.pid()]),
        Route::new("the Ingress", ingress, &[node.pid()]),
        Route::new("nginx and a node port", listen, &[node.pid(), nginx.pid()]),
    ];
    warm_up(&node, &routes).await?;
    alternate(report, &mut routes).await?;
    let [alone, ours, theirs] = &routes;
    // An Ingress that cost nothing would reach the node port's ratio.
    for (route, target) in [(ours, Target::AtLeast(1.5)), (alone, Target::None)] {
        let what = format!("  {} beside nginx", route.what);
        report.figure(&what, route.speed_beside(theirs), "times", target);
    }
    Ok(())
}
