//! A library with an asynchronous export, which reads a stream of the tests' host.

use test::plugin::feed;

wit_bindgen::generate!({ path: "programs/plugin.wit", world: "streaming" });

struct Streaming;
export!(Streaming);

impl Guest for Streaming {
    async fn total(count: u8) -> u32 {
        feed::double(
            feed::numbers(count)
                .collect()
                .await
                .into_iter()
                .map(u32::from)
                .sum(),
        )
        .await
    }
}
