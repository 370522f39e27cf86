//! The smallest host, for `scripts/bench-host.py`. It deploys a plugin, calls it, and then idles
//! until its input closes.

coracle::bindgen!(Echo {
    inline: "package bench:host; world echo { export echo: func(bytes: list<u8>) -> list<u8>; }",
});

const KIBIBYTE: [u8; 1024] = [7; 1024];

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = coracle::Cluster::builder().start().await?;
    let plugin = cluster.plugin::<Echo>("echo");
    let plugin = plugin.wasm(include_str!("echo.wat")).deploy().await?;
    let answer = plugin.call(async |echo, store| echo.call_echo(store, &KIBIBYTE).await);
    assert_eq!(answer.await?, KIBIBYTE);

    println!("answered");
    std::io::stdin().read_line(&mut String::new())?;
    cluster.shutdown().await?;
    Ok(())
}
