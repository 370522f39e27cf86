//! A shop whose pricing rules are WebAssembly components. `docs/guides/embedding.md` builds it from
//! an empty directory.
//!
//! `PUT /rules/NAME` installs or updates a rule, `DELETE /rules/NAME` removes it, and
//! `GET /quote/NAME/SKU/COUNT` asks it for a price.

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
use coracle::Cluster;
use coracle::component::{Caller, HasCaller, Interface};
use coracle::plugin::{Instances, PluginError, PluginErrorKind};
use serde::Deserialize;
use tokio::net::TcpListener;

coracle::bindgen!(Rule in "../examples/shop/shop.wit");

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

const MAX_UPLOAD_BYTES: usize = 64 * 1024 * 1024;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let compiler = coracle::ChildCompiler::init()?;
    let stock = Stock::sample();
    let interface = Interface::new(
        ["acme:shop/stock@1.0.0"],
        acme::shop::stock::add_to_linker::<_, HasCaller<Stock>>,
        move |_container| stock.clone(),
    );
    let cluster = Cluster::builder()
        .members(3)
        .interface(interface)
        .compiler(compiler)
        .start()
        .await?;

    let routes = Router::new()
        .route("/rules/{name}", put(install).delete(remove))
        .route("/quote/{name}/{sku}/{count}", get(quote))
        .layer(DefaultBodyLimit::max(MAX_UPLOAD_BYTES))
        .with_state(cluster);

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

fn plugin_error(error: PluginError) -> HttpError {
    match error.kind() {
        PluginErrorKind::NotFound => http_error(StatusCode::NOT_FOUND, error),
        PluginErrorKind::Cluster => http_error(StatusCode::SERVICE_UNAVAILABLE, error),
        _ => http_error(StatusCode::BAD_REQUEST, error),
    }
}

/// Installs or updates a rule. The previous version keeps serving until the new one is ready.
async fn install(
    State(cluster): State<Cluster>,
    Path(name): Path<String>,
    component: Bytes,
) -> Result<String, HttpError> {
    let rule = cluster
        .plugin::<Rule>(&format!("rules/{name}"))
        .wasm(component)
        .grant("acme:shop/stock")
        .memory(128 << 20)
        .timeout(Duration::from_secs(2))
        .instances(Instances::Pooled)
        .replicas(3)
        .deploy()
        .await
        .map_err(plugin_error)?;
    let status = rule.status().await.map_err(plugin_error)?;
    Ok(format!("{} answers\n", status.image))
}

async fn remove(
    State(cluster): State<Cluster>,
    Path(name): Path<String>,
) -> Result<String, HttpError> {
    let rule = cluster.find_plugin::<Rule>(&format!("rules/{name}")).await;
    let rule = rule.map_err(plugin_error)?;
    rule.remove().await.map_err(plugin_error)?;
    Ok(format!("{name} is removed\n"))
}

/// The parameters in the path of a request for a quote.
#[derive(Deserialize)]
struct QuoteRequest {
    name: String,
    sku: String,
    count: u32,
}

/// Asks a rule for a price.
async fn quote(
    State(cluster): State<Cluster>,
    Path(request): Path<QuoteRequest>,
) -> Result<String, HttpError> {
    let QuoteRequest { name, sku, count } = request;
    let rule = cluster.find_plugin::<Rule>(&format!("rules/{name}")).await;
    let rule = rule.map_err(plugin_error)?;

    // The outer result says whether the call worked. The inner one is the rule's own answer.
    let answer = rule
        .call(async move |rule, store| rule.call_quote(store, &sku, count).await)
        .await
        .map_err(|error| http_error(StatusCode::BAD_GATEWAY, error))?;
    match answer {
        Ok(offer) => Ok(format!("{} cents: {}\n", offer.cents, offer.reason)),
        Err(refusal) => Err(http_error(StatusCode::CONFLICT, refusal)),
    }
}
