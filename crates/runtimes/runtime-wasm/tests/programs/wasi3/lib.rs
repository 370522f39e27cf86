//! The code that both guests share.

use wasip3::{wit_bindgen, wit_stream};

/// The bindings of `coracle:pod/lifecycle`.
pub mod pod {
    wasip3::wit_bindgen::generate!({
        path: "../../../../../../wit/lifecycle-0.3.wit",
        world: "imports",
        runtime_path: "::wasip3::wit_bindgen::rt",
    });
    pub use coracle::pod::lifecycle;
}

/// Prints `words`.
pub async fn say(words: String) {
    let (mut to, from) = wit_stream::new();
    wit_bindgen::spawn_local(async move {
        to.write_all(words.into_bytes()).await;
    });
    wasip3::cli::stdout::write_via_stream(from).await.unwrap();
}
