//! A host that uses Coracle beside axum, sqlx, reqwest and rustls, all with their default features.

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use coracle::Cluster;
use sqlx::SqlitePool;
use tokio::net::TcpListener;

coracle::bindgen!(Pricing {
    inline: "package acme:shop; world pricing { export quote: func(count: u32) -> u32; }",
});

const PRICING: &str = r#"(component
    (core module $m
        (func (export "f") (param i32) (result i32) (i32.mul (local.get 0) (i32.const 150))))
    (core instance $i (instantiate $m))
    (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#;

const DATABASE: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, annotations: {coracle.dev/database: "true"}}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
"#;

/// Uses the cluster's SQLite over HTTPS, which the cluster serves with the host's provider.
async fn run_sql(cluster: &Cluster) -> Result<String, Box<dyn std::error::Error>> {
    cluster.apply(DATABASE).await?;
    let ca = reqwest::Certificate::from_pem(cluster.ca_certificate().as_bytes())?;
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([ca])
        .build()?;
    let address = cluster.address().expect("the cluster listens");
    let request = client
        .post(format!(
            "https://{address}/coracle/v1/namespaces/default/pvc/orders/sql"
        ))
        .bearer_auth(cluster.token())
        .header("content-type", "application/json")
        .body(r#"{"sql": "CREATE TABLE t (n); INSERT INTO t VALUES (42); SELECT n FROM t"}"#);
    Ok(request.send().await?.text().await?)
}

async fn quote(State(cluster): State<Cluster>) -> String {
    let database = SqlitePool::connect("sqlite::memory:").await.unwrap();
    let query = sqlx::query_scalar("SELECT 3");
    let count: u32 = query.fetch_one(&database).await.unwrap();
    let pricing = cluster.find_plugin::<Pricing>("pricing").await.unwrap();
    let call = pricing.call(async move |p, store| p.call_quote(store, count).await);
    call.await.unwrap().to_string()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // This panics if rustls cannot choose a provider. Only aws-lc has a post-quantum key exchange.
    #[expect(deprecated, reason = "many libraries still call it")]
    let tls = rustls::ClientConfig::builder();
    let preferred = tls.crypto_provider().kx_groups[0].name();
    assert_eq!(preferred, rustls::NamedGroup::X25519MLKEM768);

    let builder = Cluster::builder().listen("127.0.0.1:0".parse()?);
    let cluster = builder.start().await?;
    let pricing = cluster.plugin::<Pricing>("pricing").wasm(PRICING);
    pricing.deploy().await?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let router = Router::new().route("/", get(quote));
    tokio::spawn(axum::serve(listener, router.with_state(cluster.clone())).into_future());

    let client = reqwest::Client::builder().no_proxy().build()?;
    assert_eq!(client.get(url).send().await?.text().await?, "450");

    let answer = run_sql(&cluster).await?;
    assert!(answer.contains("[[42]]"), "{answer}");
    cluster.shutdown().await?;
    Ok(())
}
