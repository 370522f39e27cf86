//! Calls whose closures borrow from their caller.

use coracle::component::Call;

use super::*;

/// Asks for a quote, and parses the count only inside the closure.
fn quoting<'a>(plugin: &'a Plugin<Pricing>, count: &'a str) -> Call<'a, u32> {
    plugin.call_borrowing(async |p, store| p.call_quote(store, count.parse()?).await)
}

async fn shared(cluster: &Cluster) -> Plugin<Pricing> {
    let builder = pricing(cluster, priced(2)).instances(Instances::Shared);
    builder.fuel(u64::MAX).deploy().await.unwrap()
}

async fn assert_limits_hold(plugin: &Plugin<Pricing>) {
    let calls = CALLS.to_string();
    let queued = try_join_all([(); 3].map(|()| quoting(plugin, &calls).into_future()));
    assert_eq!(queued.await.unwrap().into_iter().max(), Some(3));

    let spin = SPIN.to_string();
    let error = quoting(plugin, &spin).fuel(1_000).await.unwrap_err();
    assert_eq!(error.kind(), CallErrorKind::OutOfFuel);
    let hasty = quoting(plugin, &spin).timeout(Duration::from_millis(200));
    let error = hasty.await.unwrap_err();
    assert_eq!(error.kind(), CallErrorKind::Timeout);
    assert_eq!(quoting(plugin, &calls).await, Ok(1));
}

#[tokio::test]
async fn a_spinning_call_has_its_limits_shares_its_callers_only_thread_and_can_be_canceled() {
    let cluster = host().start().await.unwrap();
    let plugin = shared(&cluster).await;
    assert_limits_hold(&plugin).await;

    let own = plugin.clone();
    let spinning = tokio::spawn(async move { quoting(&own, &SPIN.to_string()).await });
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
    spinning.abort();
    assert!(spinning.await.unwrap_err().is_cancelled());
    assert_eq!(quoting(&plugin, &CALLS.to_string()).await, Ok(1));
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_borrows_and_has_its_limits_on_another_member_too() {
    let cluster = virtual_cluster(3).await;
    let cordoned =
        "{apiVersion: v1, kind: Node, metadata: {name: coracle-1}, spec: {unschedulable: true}}";
    cluster.apply(cordoned).await.unwrap();
    let plugin = shared(&cluster).await;
    assert_ne!(of_pods(&cluster, "/spec/nodeName").await, ["coracle-1"]);
    assert_limits_hold(&plugin).await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leaked_calls_hold_a_shared_instance_only_until_their_timeouts() {
    let cluster = virtual_cluster(1).await;
    let plugin = shared(&cluster).await;
    assert_limits_hold(&plugin).await;
    // The first call runs, and the second waits for it.
    for delay in [5, 10] {
        let spin = SPIN.to_string();
        let mut call = quoting(&plugin, &spin).into_future();
        assert!((&mut call).now_or_never().is_none());
        std::mem::forget(call);
        tokio::time::sleep(Duration::from_secs(delay)).await;
    }
    assert_eq!(quote(&plugin, CALLS).await, Ok(1));
    plugin.remove().await.unwrap();
    assert!(objects(&cluster).await.is_empty());
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_call_is_refused_if_it_could_block_its_caller_or_is_nested() {
    let add_to_linker = stock::add_to_linker::<_, HasCaller<Stock>>;
    let stock = Interface::new([format!("{STOCK}@1.0.0")], add_to_linker, |_| Stock);
    let builder = Cluster::builder().interface(stock.blocking());
    let thresholds = "nodefs.available<1".parse().unwrap();
    let cluster = builder.eviction_hard(thresholds).start().await.unwrap();
    for (builder, words) in [
        (pricing(&cluster, STOCKED).grant(STOCK), "blocking"),
        (pricing(&cluster, priced(1)).disk(1 << 20), "has files"),
    ] {
        let plugin = builder.deploy().await.unwrap();
        let error = quoting(&plugin, "1").await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }

    let plugin = pricing(&cluster, priced(1)).deploy().await.unwrap();
    let outer = plugin.call_borrowing(async |_, _| Ok(quoting(&plugin, "1").await));
    let error = outer.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("another call"), "{error}");
    cluster.shutdown().await.unwrap();
}
