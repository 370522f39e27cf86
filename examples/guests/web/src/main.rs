//! The web application as a component.

use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::types::{IncomingRequest, ResponseOutparam};

wasip2::http::proxy::export!(Web);

struct Web;

/// Coracle's build makes release v2 by changing this text in the module, so that the repository
/// holds only one.
fn release() -> &'static str {
    std::hint::black_box("release=v1").trim_start_matches("release=")
}

impl Guest for Web {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        web::handle(release(), &request, out);
    }
}

fn main() {
    web::start(release());
}
