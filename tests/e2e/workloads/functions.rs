//! kubectl treats a function of the host like any container.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use coracle::function::Context;

use crate::harness::{Advice, Embedded, eventually};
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
        let response = hyper::service::service_fn(|_| async {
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
    let refusal = cluster.kubectl_fails("attach web");
    let follow = Advice::at(&refusal, "nothing can attach to a function").with("web");
    let mut logs = follow
        .command(&cluster)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let first = BufReader::new(logs.stdout.take().unwrap()).lines().next();
    logs.kill().unwrap();
    logs.wait().unwrap();
    assert_eq!(first.unwrap().unwrap(), "listening");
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
