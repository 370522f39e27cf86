//! Exits when it is asked to, with code 1, which is the only failure code in WASI 0.2. With the
//! argument `deaf`, it never exits. With `unready`, it is not ready until then.

use coracle_test_guests::coracle::pod::lifecycle;

fn main() {
    let asked = |word: &str| std::env::args().any(|argument| argument == word);
    let pod = lifecycle::pod();
    println!(
        "{}/{} {} on {} at {}",
        pod.namespace, pod.name, pod.uid, pod.node_name, pod.ip
    );
    println!("labels {:?} annotations {:?}", pod.labels, pod.annotations);
    let termination = lifecycle::termination();
    if asked("unready") {
        lifecycle::set_ready(false);
        // A repeated report causes only one event.
        lifecycle::set_ready(false);
    }
    println!("terminating {}", lifecycle::terminating());
    termination.block();
    println!("told {} {}", lifecycle::terminating(), termination.ready());
    if asked("unready") {
        lifecycle::set_ready(true);
    }
    while asked("deaf") {
        std::thread::sleep(std::time::Duration::from_secs(60));
    }
    std::process::exit(1);
}
