//! A shop whose pricing rules are WebAssembly components. `docs/guides/embedding.md` builds it from
//! an empty directory.
//!
//! `PUT /rules/NAME` installs or updates a rule, and `GET /quote/NAME/SKU/COUNT` asks it for a
//! price.

#![expect(clippy::print_stdout, reason = "an example prints what it does")]
#![expect(missing_docs, reason = "the bindings are generated")]

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use coracle::component::{CallErrorKind, Caller, HasCaller, Interface};
use coracle::{Cluster, Condition};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::task::block_in_place;

coracle::wasmtime::component::bindgen!({
    path: "../examples/shop/shop.wit",
    imports: { default: async },
    exports: { default: async },
    wasmtime_crate: coracle::wasmtime,
});

struct Article {
    count: u32,
    price_cents: u32,
}

/// The articles by SKU. A real shop would hold a pool of database connections here.
#[derive(Clone)]
struct Stock {
    articles: Arc<BTreeMap<&'static str, Article>>,
}

impl Stock {
    fn sample() -> Self {
        let pencil = Article {
            count: 40,
            price_cents: 150,
        };
        let notebook = Article {
            count: 3,
            price_cents: 900,
        };
        let articles = Arc::new(BTreeMap::from([("A7", pencil), ("B2", notebook)]));
        Self { articles }
    }
}

impl acme::shop::stock::Host for Caller<'_, Stock> {
    async fn count(&mut self, sku: String) -> u32 {
        let article = self.state.articles.get(sku.as_str());
        article.map_or(0, |article| article.count)
    }

    async fn list_price(&mut self, sku: String) -> Option<u32> {
        let article = self.state.articles.get(sku.as_str())?;
        Some(article.price_cents)
    }
}

/// Only pods with the ServiceAccount `rule` may read the stock.
const GRANT: &str = "
apiVersion: v1
kind: ServiceAccount
metadata:
  name: rule
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: stock
rules:
- apiGroups: [coracle.dev]
  resources: [interfaces]
  resourceNames: ['acme:shop/stock']
  verbs: [use]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: stock
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: stock
subjects:
- kind: ServiceAccount
  name: rule
";

const MAX_UPLOAD_BYTES: usize = 64 * 1024 * 1024;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let stock = Stock::sample();
    let interface = Interface::new(
        ["acme:shop/stock@1.0.0"],
        acme::shop::stock::add_to_linker::<_, HasCaller<Stock>>,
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
        .route("/quote/{name}/{sku}/{count}", get(quote))
        .layer(DefaultBodyLimit::max(MAX_UPLOAD_BYTES))
        .with_state(Arc::new(cluster));

    let argument = std::env::args().nth(1);
    let address = argument.as_deref().unwrap_or("127.0.0.1:3000");
    let listener = TcpListener::bind(address).await?;
    println!("The shop is open at http://{}", listener.local_addr()?);
    axum::serve(listener, routes).await?;
    Ok(())
}

/// axum turns this pair into a response with that status and body.
type HttpError = (StatusCode, String);

fn http_error(status: StatusCode, message: impl Display) -> HttpError {
    (status, format!("{message}\n"))
}

fn bad_request(error: impl Display) -> HttpError {
    http_error(StatusCode::BAD_REQUEST, error)
}

/// Installs or updates a rule. The previous version keeps serving until the new one is ready.
async fn install(
    State(cluster): State<Arc<Cluster>>,
    Path(name): Path<String>,
    component: Bytes,
) -> Result<String, HttpError> {
    // A Deployment rolls out only when its image name changes, so the tag is a hash of the
    // component. A counter would repeat its names after a restart, or in another process.
    let image = format!("rules/{name}:{:x}", Sha256::digest(&component));
    block_in_place(|| cluster.add_image(&image, &component)).map_err(bad_request)?;

    let objects = json!({
        "apiVersion": "v1",
        "kind": "List",
        "items": [deployment(&name, &image), service(&name)],
    });
    cluster.apply(&objects).await.map_err(bad_request)?;

    let target = format!("deployment/{name}");
    cluster
        .wait_for(&target, Condition::RolledOut, Duration::from_mins(10))
        .await
        .map_err(bad_request)?;
    Ok(format!("{image} answers\n"))
}

fn deployment(name: &str, image: &str) -> Value {
    let container = json!({
        "name": "rule",
        "image": image,
        "resources": {
            "requests": {"cpu": "10m"},
            "limits": {"memory": "128Mi"},
        },
    });
    let template = json!({
        "metadata": {
            "labels": {"rule": name},
            "annotations": {
                "coracle.dev/call-instances": "pooled",
                "coracle.dev/call-timeout": "2s",
            },
        },
        "spec": {
            "serviceAccountName": "rule",
            "containers": [container],
        },
    });
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"rule": name}},
            "template": template,
        },
    })
}

fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {
            "clusterIP": "None",
            "selector": {"rule": name},
        },
    })
}

/// The parameters in the path of a request for a quote.
#[derive(Deserialize)]
struct QuoteRequest {
    name: String,
    sku: String,
    count: u32,
}

/// Asks one of a rule's pods for a price.
async fn quote(
    State(cluster): State<Arc<Cluster>>,
    Path(request): Path<QuoteRequest>,
) -> Result<String, HttpError> {
    let QuoteRequest { name, sku, count } = request;
    let target = format!("default/service/{name}");
    let component = cluster.component(&target).map_err(bad_request)?;

    let call = component.call(async move |mut store, instance| {
        let rule = Rule::new(&mut store, &instance)?;
        rule.call_quote(&mut store, &sku, count).await
    });

    // The outer result says whether the call worked. The inner one is the rule's own answer.
    let answer = call.await.map_err(|error| match error.kind() {
        CallErrorKind::NotFound => http_error(StatusCode::NOT_FOUND, error),
        _ => http_error(StatusCode::BAD_GATEWAY, error),
    })?;
    match answer {
        Ok(offer) => Ok(format!("{} cents: {}\n", offer.cents, offer.reason)),
        Err(refusal) => Err(http_error(StatusCode::CONFLICT, refusal)),
    }
}
