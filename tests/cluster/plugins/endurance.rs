//! Many plugins of many tenants go through their whole life cycle, across restarts of the host.

mod scenario;

use std::process::{Command, Stdio};

use self::scenario::History;

/// The variable that sets the number of plugins. With it, the test also waits for the cluster's
/// history to expire.
const PLUGINS: &str = "CORACLE_TEST_PLUGINS";
/// One plugin for each tenant.
const PLUGINS_DEFAULT: usize = 50;
/// Set in the process that runs this test alone.
const ALONE: &str = "CORACLE_TEST_IS_ALONE";

/// This test measures memory, so it runs in its own process, away from the other tests.
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn no_innocent_call_fails_and_removed_plugins_leave_nothing_behind() {
    if std::env::var_os(ALONE).is_some() {
        let plugins = std::env::var(PLUGINS).ok();
        let history = if plugins.is_some() {
            History::Expired
        } else {
            History::Kept
        };
        let plugins = plugins.map_or(PLUGINS_DEFAULT, |count| count.parse().expect(PLUGINS));
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(Box::pin(scenario::run(plugins, history)));
        return;
    }
    let name =
        "plugins::endurance::no_innocent_call_fails_and_removed_plugins_leave_nothing_behind";
    let run = Command::new(std::env::current_exe().unwrap())
        .args([name, "--exact", "--ignored", "--nocapture"])
        .env(ALONE, "1")
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&run.stdout);
    assert!(report.contains("test result: ok. 1 passed"), "{report}");
}
