//! A WASI 0.3 command that does other work until it is asked to stop, and then exits with code 7.
//! It is not ready until then.

use wasi3::pod::lifecycle;
use wasi3::say;
use wasip3::clocks::monotonic_clock;
use wasip3::wit_bindgen;

wasip3::cli::command::export!(Steadfast);

struct Steadfast;

impl wasip3::exports::cli::run::Guest for Steadfast {
    async fn run() -> Result<(), ()> {
        let pod = lifecycle::pod();
        lifecycle::set_ready(false).await;
        say(format!(
            "{} is asked to end: {}\n",
            pod.uid,
            lifecycle::terminating()
        ))
        .await;
        wit_bindgen::spawn_local(async {
            loop {
                say("it works\n".to_owned()).await;
                monotonic_clock::wait_for(10_000_000).await;
            }
        });
        lifecycle::termination().await;
        lifecycle::set_ready(true).await;
        say(format!(
            "it is asked to end: {}\n",
            lifecycle::terminating()
        ))
        .await;
        wasip3::cli::exit::exit_with_code(7);
        Ok(())
    }
}
