//! The embedding guide's synchronous host.

use coracle::{Cluster, block_on};

coracle::bindgen!(Pricing {
    inline: "package acme:shop; world pricing {
        export configure: func(cents: u32);
        export quote: func(count: u32) -> u32;
    }",
});

// `configure` stores a price in memory, and `quote` multiplies by it.
const PRICING: &str = r#"(component
    (core module $m
        (memory 1)
        (func (export "c") (param i32) (i32.store (i32.const 0) (local.get 0)))
        (func (export "q") (param i32) (result i32)
            (i32.mul (local.get 0) (i32.load (i32.const 0)))))
    (core instance $i (instantiate $m))
    (func (export "configure") (param "cents" u32) (canon lift (core func $i "c")))
    (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "q"))))"#;

fn main() -> anyhow::Result<()> {
    let cluster = block_on(Cluster::builder().start())?;
    let plugin = cluster
        .plugin::<Pricing>("acme/pricing")
        .wasm(PRICING)
        .initialize("v1", async |p, store| p.call_configure(store, 200).await);
    let pricing = block_on(plugin.deploy())?;

    let quote = pricing.call(async |p, store| p.call_quote(store, 3).await);
    assert_eq!(block_on(quote)?, 600);

    block_on(cluster.shutdown())?;
    Ok(())
}

#[test]
fn the_program_runs() {
    main().unwrap();
}
