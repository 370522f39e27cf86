use coracle_store::{Store, StoreOptions};

use super::*;

#[track_caller]
fn value(text: &str, series: &str) -> f64 {
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    found
        .unwrap_or_else(|| panic!("{series} is missing in:\n{text}"))
        .parse()
        .unwrap()
}

#[track_caller]
fn count(text: &str, series: &str) -> u64 {
    value(text, series).to_string().parse().unwrap()
}

#[test]
fn series_beyond_the_limit_lose_their_resource() {
    let metrics = Metrics::default();
    for number in (0..SERIES_MAX + 3).chain([0]) {
        let labels = RequestLabels {
            verb: "GET",
            resource: format!("r{number}"),
            ..RequestLabels::default()
        };
        metrics.request(labels, 200, Duration::ZERO);
    }
    let text = metrics.text(
        Registry::default(),
        &ServerOptions::default(),
        &Store::new(StoreOptions::default()).view(),
        None,
        None,
    );
    for name in [
        "apiserver_request_total{",
        "apiserver_request_duration_seconds_count{",
    ] {
        assert_eq!(text.matches(name).count(), SERIES_MAX + 1, "{name}");
    }
    for (resource, expected) in [("", 3), ("r0", 2)] {
        let labels = format!(
            r#"verb="GET",group="",version="",resource="{resource}",subresource="",scope="""#
        );
        assert_eq!(
            count(
                &text,
                &format!(r#"apiserver_request_total{{{labels},code="200"}}"#)
            ),
            expected
        );
    }
}
