//! A host for `benches/debug_host.py`. It deploys the plugin in a file, calls it, and then idles
//! until its input closes.

coracle::bindgen!(Echo {
    inline: "package bench:host; world echo { export echo: func(text: string) -> string; }",
});

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let component = std::fs::read(std::env::args_os().nth(1).ok_or("name a plugin")?)?;
    let cluster = coracle::Cluster::builder().start().await?;
    let plugin = cluster.plugin::<Echo>("echo");
    let plugin = plugin.wasm(component).deploy().await?;
    let answer = plugin.call(async |echo, store| echo.call_echo(store, "hello").await);
    assert_eq!(answer.await?, "hello");

    println!("answered");
    std::io::stdin().read_line(&mut String::new())?;
    cluster.shutdown().await?;
    Ok(())
}
