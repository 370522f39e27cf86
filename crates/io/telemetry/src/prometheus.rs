//! The samples of request metrics in Prometheus' text format, one per line.
//!
//! prometheus-client cannot write these: its histograms take a lock for each observation, and it
//! writes no timestamps. `labels` is a list such as `namespace="shop",pod="web"`, and is not empty.

use coracle_runtime::HttpUsage;

/// The samples of the counter `name`, which ends in `_total`.
pub fn requests(name: &str, labels: &str, usage: &HttpUsage) -> Vec<String> {
    let counts = HttpUsage::OUTCOMES.iter().zip(usage.outcomes);
    counts
        .map(|(code, count)| format!("{name}{{{labels},code=\"{code}\"}} {count}"))
        .collect()
}

/// The samples of the histogram `name`, in seconds.
pub fn durations(name: &str, labels: &str, usage: &HttpUsage) -> Vec<String> {
    let seconds = |micros: u64| micros as f64 / 1e6;
    let bounds = HttpUsage::BOUNDS_MICROS.map(|micros| format!("{:?}", seconds(micros)));
    let bounds = bounds.iter().map(String::as_str).chain(["+Inf"]);
    let mut samples = Vec::new();
    let mut count = 0_u64;
    for (bound, in_bucket) in bounds.zip(usage.latencies) {
        count = count.saturating_add(in_bucket);
        samples.push(format!("{name}_bucket{{{labels},le=\"{bound}\"}} {count}"));
    }
    let sum = seconds(usage.latency_micros);
    samples.push(format!("{name}_sum{{{labels}}} {sum}"));
    samples.push(format!("{name}_count{{{labels}}} {count}"));
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_includes_the_faster_ones() {
        let mut usage = HttpUsage {
            latency_micros: 20_001_500,
            ..HttpUsage::default()
        };
        for micros in [500, 1_000, 20_000_000] {
            usage.latencies[HttpUsage::bucket_of(micros)] += 1;
        }
        let samples = durations("time", r#"pod="web""#, &usage);
        for expected in [
            r#"time_bucket{pod="web",le="0.0005"} 1"#,
            r#"time_bucket{pod="web",le="0.001"} 2"#,
            r#"time_bucket{pod="web",le="10.0"} 2"#,
            r#"time_bucket{pod="web",le="+Inf"} 3"#,
            r#"time_sum{pod="web"} 20.0015"#,
            r#"time_count{pod="web"} 3"#,
        ] {
            assert!(samples.contains(&expected.to_owned()), "{samples:#?}");
        }
    }
}
