//! Tests the router's decisions, without running guests.

use super::*;
use crate::locked::Locked;

/// Builds a router in which each route has its own component, named `c` followed by its index.
/// Every component may call `hosts`.
fn router(routes: &[Value], hosts: &[&str]) -> Result<(SpinRouter, Vec<String>), LoadError> {
    let ids = || (0..routes.len()).map(|index| format!("c{index}"));
    let trigger = |(id, route)| json!({"trigger_type": "http", "trigger_config": {"component": id, "route": route}});
    let locked = json!({"spin_lock_version": 0, "triggers": ids().zip(routes).map(trigger).collect::<Value>(),
        "components": ids().map(|id| json!({"id": id, "source": {}})).collect::<Value>()});
    let locked = Locked::parse(locked.to_string().as_bytes())?;
    let mut ignored = Vec::new();
    let routes = Routes::new(&locked.served(None, &mut ignored)?, &mut ignored)?;
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let components = ids()
        .map(|id| (id, Hosts::parse(&hosts).unwrap()))
        .collect();
    Ok((
        SpinRouter {
            routes,
            components,
            built_ins: BTreeMap::new(),
            info: Bytes::new(),
            port: 80,
        },
        ignored,
    ))
}

fn request(uri: &str) -> Parts {
    http::Request::get(uri)
        .header("host", "shop")
        .header("spin-path-info", "forged")
        .body(())
        .unwrap()
        .into_parts()
        .0
}

/// Describes a route as the component and its `spin-path-info`, or as the response status.
fn outcome(route: Route, request: &Parts) -> String {
    match route {
        Route::Component(index) => format!(
            "c{index} {}",
            request.headers["spin-path-info"].to_str().unwrap()
        ),
        Route::Respond(answer) => answer.status().as_str().to_owned(),
        Route::File(answer) => answer.status().as_str().to_owned(),
    }
}

fn from_client(router: &SpinRouter, uri: &str) -> (String, Parts) {
    let mut request = request(uri);
    (
        outcome(
            router.incoming(&mut request, "10.0.0.1:5".parse().unwrap()),
            &request,
        ),
        request,
    )
}

#[test]
fn an_exact_route_comes_before_a_named_wildcard_and_that_before_the_longest_prefix() {
    let routes = [
        "/...",
        "/users/...",
        "/users/:user_id",
        "/users/me",
        "/users/:user_id/cart/...",
    ]
    .map(Value::from);
    let (router, _) = router(&routes, &[]).unwrap();
    for (path, wanted) in [
        ("/", "c0 /"),
        ("/usersx/a/", "c0 /usersx/a/"),
        ("/users7", "c0 /users7"),
        ("/users", "c1 "),
        ("/users/7/else", "c1 /7/else"),
        ("/users/7", "c2 "),
        ("/users/me/", "c3 "),
        ("/users/7/cart/a/b?q", "c4 /a/b"),
        ("/.well-known/spin/health", "200"),
        ("/.well-known/spin/else", "404"),
        ("http://c1.SPIN.internal:80/", "400"),
    ] {
        assert_eq!(from_client(&router, path).0, wanted, "{path}");
    }
    let (_, request) = from_client(&router, "/users/7/cart/a?q");
    let names = [
        "full-url",
        "matched-route",
        "component-route",
        "path-match-user-id",
        "client-addr",
    ];
    assert_eq!(
        names.map(|name| request.headers[format!("spin-{name}")].to_str().unwrap()),
        [
            "http://shop/users/7/cart/a?q",
            "/users/:user_id/cart/...",
            "/users/:user_id/cart",
            "7",
            "10.0.0.1:5"
        ]
    );
}

#[test]
fn a_wildcard_takes_a_path_whose_exact_segments_lead_to_no_route() {
    let routes = ["/b/:y", "/b/:x", "/a/b/c", "/:x/b/d", "/a/...", "/:x/:y/e"].map(Value::from);
    let (router, _) = router(&routes, &[]).unwrap();
    for (path, wanted) in [
        ("/a/b/c", "c2 "),
        ("/a/b/d", "c4 /b/d"),
        ("/b/b/d", "c3 "),
        ("/b/b/e", "c5 "),
        ("/b//e", "c5 "),
        ("/b/b", "c0 "),
        ("/b", "404"),
        ("/b/b/d/e", "404"),
    ] {
        assert_eq!(from_client(&router, path).0, wanted, "{path}");
    }
}

#[test]
fn a_route_that_cannot_match_is_refused_and_one_that_gets_no_request_is_named() {
    for route in [
        json!("/a/*/b"),
        json!("/:"),
        json!("/:name.json"),
        json!({"private": false}),
        json!("a".repeat(ROUTE_BYTES_MAX + 1)),
    ] {
        assert!(
            router(std::slice::from_ref(&route), &[])
                .unwrap_err()
                .to_string()
                .starts_with("the route"),
            "{route}"
        );
    }
    let (router, ignored) =
        router(&["/a", "/a", "/.well-known/spin/a"].map(Value::from), &[]).unwrap();
    assert_eq!(
        (from_client(&router, "/a").0.as_str(), ignored.len()),
        ("c1 ", 2)
    );
}

#[test]
fn a_component_reaches_its_application_and_other_components_only_by_its_allowed_hosts() {
    let sent = |hosts: &[&str], uri: &str| {
        let (router, _) = router(&[json!("/a/..."), json!({"private": true})], hosts).unwrap();
        let mut request = request(uri);
        let route = router.outgoing(0, &mut request);
        route.map_or_else(
            |error| error.to_string(),
            |route| route.map_or("network".into(), |route| outcome(route, &request)),
        )
    };
    assert_eq!(sent(&["http://self"], "https://:443/a/b"), "c0 /b");
    assert_eq!(sent(&["http://self"], "http://self.alt/else"), "404");
    assert_eq!(
        sent(&["http://*.spin.internal"], "http://c1.spin.internal/x"),
        "c1 /x"
    );
    assert_eq!(
        sent(&["https://example.com"], "https://example.com/"),
        "network"
    );
    assert!(sent(&["*://*:*"], "http://c2.spin.internal/").contains("no such component"));
    for uri in [
        "http://self.alt/a",
        "http://c1.spin.internal/",
        "http://localhost/a",
    ] {
        assert!(
            sent(&["http://c0.spin.internal"], uri)
                .starts_with("allowed_outbound_hosts of the component c0"),
            "{uri}"
        );
    }
}
