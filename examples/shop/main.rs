//! A shop whose pricing rules are WebAssembly components. `docs/guides/embedding.md` builds it from
//! an empty folder.
//!
//! `PUT /rules/NAME` installs or updates a rule, and `GET /quote/NAME/SKU/COUNT` asks it for a
//! price.

#![expect(
    clippy::print_stdout,
    missing_docs,
    reason = "a program with generated bindings"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use coracle::component::{CallErrorKind, Caller, HasCaller, Interface};
use coracle::{Cluster, Condition};
use serde_json::json;
use sha2::{Digest, Sha256};

coracle::wasmtime::component::bindgen!({
    path: "../examples/shop/shop.wit",
    imports: { default: async },
    exports: { default: async },
    wasmtime_crate: coracle::wasmtime,
});

/// The pieces and the list price of each article. A real shop would hold a pool of database
/// connections here.
#[derive(Clone)]
struct Stock(Arc<BTreeMap<&'static str, (u32, u32)>>);

impl acme::shop::stock::Host for Caller<'_, Stock> {
    async fn count(&mut self, sku: String) -> u32 {
        self.state
            .0
            .get(sku.as_str())
            .map_or(0, |article| article.0)
    }

    async fn list_price(&mut self, sku: String) -> Option<u32> {
        self.state.0.get(sku.as_str()).map(|article| article.1)
    }
}

/// Only the pods of the ServiceAccount `rule` may read the stock.
const GRANT: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: rule}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: stock},
 rules: [{apiGroups: [coracle.dev], resources: [interfaces], verbs: [use], resourceNames: ['acme:shop/stock']}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: stock},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: stock}, subjects: [{kind: ServiceAccount, name: rule}]}";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let stock = Stock(Arc::new(BTreeMap::from([
        ("A7", (40, 150)),
        ("B2", (3, 900)),
    ])));
    let add_to_linker = acme::shop::stock::add_to_linker::<_, HasCaller<Stock>>;
    let interface = Interface::new(
        ["acme:shop/stock@1.0.0"],
        add_to_linker,
        move |_container| stock.clone(),
    );
    let cluster = Cluster::builder()
        .members(3)
        .interface(interface)
        .start()
        .await?;
    cluster.apply(GRANT).await?;

    let routes = Router::new()
        .route("/rules/{name}", put(install))
        .route("/quote/{name}/{sku}/{count}", get(quote));
    let routes = routes
        .layer(DefaultBodyLimit::max(64 << 20))
        .with_state(Arc::new(cluster));
    let address = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("The shop is open at http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, routes).await?)
}

type Shop = State<Arc<Cluster>>;
type Answer = Result<String, (StatusCode, String)>;

/// Runs three replicas of a component. An earlier version answers until the new one is ready.
async fn install(State(cluster): Shop, Path(name): Path<String>, component: Bytes) -> Answer {
    let refused = |error: coracle::Error| (StatusCode::BAD_REQUEST, format!("{error}\n"));
    // Only a new image name starts new pods. A counter would repeat its names after a restart, and
    // in another process.
    let image = format!("rules/{name}:{:x}", Sha256::digest(&component));
    tokio::task::block_in_place(|| cluster.add_image(&image, &component)).map_err(refused)?;
    let labels = json!({"rule": name});
    let annotations =
        json!({"coracle.dev/call-instances": "pooled", "coracle.dev/call-timeout": "2s"});
    let container = json!({"name": "rule", "image": image, "resources": {"requests": {"cpu": "10m"}, "limits": {"memory": "128Mi"}}});
    let template = json!({"metadata": {"labels": labels, "annotations": annotations},
        "spec": {"serviceAccountName": "rule", "containers": [container]}});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
         "spec": {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"clusterIP": "None", "selector": labels}},
    ]});
    cluster.apply(&objects).await.map_err(refused)?;
    cluster
        .wait_for(
            &format!("deployment/{name}"),
            Condition::RolledOut,
            Duration::from_mins(10),
        )
        .await
        .map_err(refused)?;
    Ok(format!("{image} answers\n"))
}

async fn quote(
    State(cluster): Shop,
    Path((name, sku, count)): Path<(String, String, u32)>,
) -> Answer {
    let rule = cluster.component(&format!("default/service/{name}"));
    let rule = rule.map_err(|error| (StatusCode::BAD_REQUEST, format!("{error}\n")))?;
    let call = rule.call(async move |mut store, instance| {
        Rule::new(&mut store, &instance)?
            .call_quote(&mut store, &sku, count)
            .await
    });
    match call.await {
        Ok(Ok(offer)) => Ok(format!("{} cents: {}\n", offer.cents, offer.reason)),
        Ok(Err(refusal)) => Err((StatusCode::CONFLICT, format!("{refusal}\n"))),
        Err(error) if error.kind() == CallErrorKind::NotFound => {
            Err((StatusCode::NOT_FOUND, format!("{error}\n")))
        }
        Err(error) => Err((StatusCode::BAD_GATEWAY, format!("{error}\n"))),
    }
}
