//! A WASI 0.2 service with axum. It routes a request, checks a name with a regular expression, and
//! renders a template of twenty rows, like `page.py`.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Html;
use axum::routing::get;
use minijinja::{Environment, Value, context};
use regex::Regex;

static NAME: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("^[a-z][a-z0-9-]{2,30}$").expect("the pattern is valid"));

static TEMPLATES: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut templates = Environment::new();
    templates
        .add_template("page.html", include_str!("page.html"))
        .expect("the template is valid");
    templates
});

#[wstd_axum::http_server]
fn main() -> Router {
    Router::new()
        .route("/health", get(async || "ok"))
        .route("/customers/{customer}/orders", get(orders))
}

async fn orders(Path(customer): Path<String>) -> Result<Html<String>, StatusCode> {
    if !NAME.is_match(&customer) {
        return Err(StatusCode::BAD_REQUEST);
    }
    let orders: Vec<Value> = (1..=20).map(order).collect();
    let page = TEMPLATES
        .get_template("page.html")
        .and_then(|template| template.render(context! { customer, orders }));
    page.map(Html)
        .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

fn order(number: u32) -> Value {
    context! {
        id => 1000 + number,
        item => format!("Nuts & bolts, size {number}"),
        quantity => number % 5 + 1,
        price => 3 * number,
        paid => !number.is_multiple_of(3),
    }
}
