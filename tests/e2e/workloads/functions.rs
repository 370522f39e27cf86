//! kubectl treats a function of the host like any container.

use coracle::function::Context;

use crate::harness::{Embedded, eventually};
use crate::tests;

tests! {
    kubectl_reads_execs_proxies_and_measures_a_function: [Kubectl],
}

async fn server(context: Context) -> std::io::Result<()> {
    context.on_exec(async |command| match command.as_slice() {
        [name, words @ ..] if name == "echo" => Ok(words.join(" ")),
        _ => Err("unknown command"),
    });
    let mut listener = context.listen(80)?;
    context.log("listening");
    loop {
        let (connection, _) = listener.accept().await?;
        let response = hyper::service::service_fn(async |_| {
            http::Response::builder().body("hello".to_owned())
        });
        let serving = hyper::server::conn::http1::Builder::new()
            .serve_connection(hyper_util::rt::TokioIo::new(connection), response);
        context.spawn(async move { drop(serving.await) });
    }
}

fn kubectl_reads_execs_proxies_and_measures_a_function() {
    let cluster = Embedded::with(|builder, _| builder.function("server", server));
    cluster.kubectl("run web --image=server --port=80");
    cluster.kubectl("wait --for=condition=Ready pod/web --timeout=120s");
    assert_eq!(cluster.kubectl("logs web"), "listening\n");
    assert_eq!(cluster.kubectl("exec web -- echo two words"), "two words");
    assert_eq!(
        cluster.kubectl_fails("exec web -- sh"),
        "unknown command\ncommand terminated with exit code 1\n"
    );
    assert!(
        cluster
            .kubectl_fails("exec -i web -- echo")
            .contains("leave out -i and -t")
    );
    assert!(
        cluster
            .kubectl_fails("attach web")
            .contains("use `kubectl logs -f`")
    );
    assert_eq!(
        cluster.kubectl("get --raw /api/v1/namespaces/default/pods/web:80/proxy/"),
        "hello"
    );
    eventually("the function is measured", || {
        let top = cluster.run(&["top", "pod", "web"]);
        if top.code == Some(0) {
            Ok(())
        } else {
            Err(top.stderr)
        }
    });
    cluster.kubectl("delete pod web --timeout=20s");
}
