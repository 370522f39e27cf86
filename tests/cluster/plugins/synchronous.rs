//! Hosts that do not run on tokio.

use std::pin::pin;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::runtime::Builder;

use super::*;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn without_tokio<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

#[test]
fn a_plugin_goes_through_its_life_on_another_executor() {
    let cluster = coracle::block_on(host().start()).unwrap();
    without_tokio(async {
        let plugin = pricing(&cluster, priced(1)).deploy().await.unwrap();
        plugin.update(priced(2)).await.unwrap();
        assert_eq!(quote(&plugin, 1).await, Ok(2));
        assert_eq!(plugin.status().await.unwrap().ready_replicas, 1);
        plugin.remove().await.unwrap();
        let error = quote(&plugin, 1).await.unwrap_err();
        assert_eq!(error.kind(), CallErrorKind::NotFound);
    });
    coracle::block_on(cluster.shutdown()).unwrap();
}

#[test]
fn a_borrowing_call_waits_for_the_hosts_timer_on_another_executor() {
    let cluster = coracle::block_on(host().start()).unwrap();
    let plugin = without_tokio(pricing(&cluster, STOCKED).grant(STOCK).deploy()).unwrap();
    let count = String::from("1");
    let call = plugin.call_borrowing(async |p, store| p.call_quote(store, count.parse()?).await);
    let call = call.local_context(Duration::from_millis(5));
    assert_eq!(without_tokio(call.into_future()), Ok(7));
    coracle::block_on(cluster.shutdown()).unwrap();
}

#[test]
fn an_update_fails_with_advice_and_changes_nothing_if_the_clusters_runtime_is_idle_or_dropped() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let cluster = runtime.block_on(host().start()).unwrap();
    let deploying = pricing(&cluster, priced(1)).deploy();
    let plugin = runtime.block_on(deploying).unwrap();
    // On a paused clock, the caller loses its patience at once.
    let mut caller = Builder::new_current_thread();
    let caller = caller.enable_all().start_paused(true).build().unwrap();

    let result = caller.block_on(plugin.update(priced(2)));
    assert_refused(result, PluginErrorKind::Cluster, "coracle::block_on");
    runtime.block_on(assert_settled(&cluster, &plugin, 1));

    drop(runtime);
    let result = without_tokio(plugin.update(priced(2)));
    assert_refused(result, PluginErrorKind::Cluster, "coracle::block_on");
}
