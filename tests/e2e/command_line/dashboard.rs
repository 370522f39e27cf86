//! The dashboard in a real Chromium, driven by keyboard.

use serde_json::json;

use crate::harness::guest::SESSION_PROGRAM;
use crate::harness::{
    Browser, Cluster, Embedded, Guest, Options, eventually, isolate_network, test_guest,
};
use crate::tests;

// They run alone because `isolate_network` needs root, and each container of another test adds a
// network interface.
tests! {
    a_pod_shows_its_usage_and_returns_after_its_deletion: [Program("chromium"), Program("ip"), Alone],
    a_deployment_plots_the_requests_of_its_pods: [Program("chromium"), Program("ip"), WasmTargets, Alone],
    a_deployment_merges_its_logs_shows_its_crashes_and_rolls_back: [Program("chromium"), Program("ip"), Alone],
    a_flood_of_log_lines_does_not_freeze_the_page: [Program("chromium"), Program("ip"), Alone],
    a_user_signs_in_looks_around_changes_things_and_signs_out: [Kubectl, Program("chromium"), Program("ip"), Alone],
    the_pods_of_a_lost_member_do_not_count_as_ready: [Program("chromium"), Program("ip"), Alone],
}

const MARKUP: &str = "<img src=x onerror=alert(1)>";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/default/deployments/shop";

fn a_user_signs_in_looks_around_changes_things_and_signs_out() {
    isolate_network();
    let cluster = Embedded::up();
    cluster.import("example.com/program:1", SESSION_PROGRAM);
    cluster.import(
        "example.com/broken:1",
        &Guest::new().print(MARKUP).exit(1).wat(),
    );
    cluster
        .coracle(&["user", "add", "jane", "--group", "system:masters"])
        .ok();
    let link = cluster
        .coracle(&["dashboard", "--kubeconfig", "jane.kubeconfig"])
        .ok();
    let (page, _) = link.split_once('#').expect("the code is in the fragment");
    let mut browser = Browser::start(cluster.directory());
    browser.open(link.trim());
    browser.expect_text("No pod runs here.");
    browser.expect_text("jane, until");
    browser.expect_text("Leader");

    // A failure appears without a reload, and the pod's output is rendered as plain text.
    cluster.kubectl("run broken --image=example.com/broken:1 --restart=Never");
    browser.expect_text("1 pod is failing.");
    browser.type_keys("j\r");
    browser.expect_text("Timeline");
    browser.type_keys("l");
    browser.expect_text("End of the log");
    browser.expect_text(MARKUP);
    assert!(
        browser
            .run("document.body.innerHTML = '<b>'")
            .contains("TrustedHTML")
    );
    browser.type_keys("e");
    browser.expect_text("Scheduled");
    browser.type_keys("y");
    browser.expect_text("restartPolicy: Never");
    // The summary names the cause, and leads to the diagnosis.
    browser.type_keys("d");
    browser.expect_text("What to do");
    let cause = browser.run("document.querySelector('.verdict .cause').innerText");
    assert!(cause.contains("code 1"), "{cause}");

    cluster.kubectl("create deployment shop --image=example.com/program:1");
    browser.type_keys("2");
    browser.expect_text("shop");
    browser.type_keys("j\r");
    browser.expect_text("1 of 1 ready");
    browser.type_keys("s2\r");
    browser.expect_text("2 of 2 ready");
    browser.type_keys("r\t\r");
    cluster.wait("it restarts", DEPLOYMENT, |shop| {
        shop["spec"]["template"]["metadata"]["annotations"].is_object()
    });

    browser.call(
        "Emulation.setDeviceMetricsOverride",
        json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true}),
    );
    assert_eq!(browser.run("document.documentElement.scrollWidth"), "360");
    the_screen_follows_control_sequences(&mut browser);

    // A pod's content has a different origin, even if a role lets the browser load it.
    cluster.kubectl(
        "run chat --stdin --tty --attach=false --image=example.com/program:1 --command -- cat",
    );
    cluster.kubectl("create rolebinding open --clusterrole=view --user=system:anonymous");
    cluster.kubectl("wait --for=condition=Ready pod/chat --timeout=60s");
    browser.open(&page.replace("/dashboard/", "/api/v1/namespaces/default/pods/broken/log"));
    browser.expect_text(MARKUP);
    assert!(browser.run("localStorage.length").contains("SecurityError"));

    browser.open(&format!("{page}#/pods/default/chat/terminal"));
    browser.expect_text("Attach");
    browser.run("document.querySelector('[aria-label=Command]').select()");
    browser.type_keys("ls / /absent\r");
    // Each line begins at the left edge, and the error reaches the terminal too.
    browser.expect_text("\ntmp");
    browser.expect_text("\nls: ");
    browser.run("document.querySelector('[aria-label=Command]').select()");
    browser.type_keys("cat\r");
    browser.expect_text("Connected.");
    browser.type_keys("ahoy\r");
    eventually("the terminal echoes, and cat answers", || {
        let text = browser.run("document.querySelector('.terminal').innerText");
        if text.matches("ahoy").count() == 2 {
            Ok(())
        } else {
            Err(text)
        }
    });

    // The log follows input that arrives over a second socket. The server closes that socket with
    // the session.
    browser.open(&format!("{page}#/pods/default/chat/logs"));
    browser.expect_text("Following");
    browser.run(
        r"const { channels } = await import('./api.js');
        const socket = channels('/api/v1/namespaces/default/pods/chat/attach', 'stdin=true&stdout=true&tty=true');
        socket.onopen = () => socket.send(new TextEncoder().encode('\0a later line\r'));
        const socketEnd = new Promise((resolve) => socket.onclose = () => resolve('closed'));",
    );
    browser.expect_text("a later line");
    browser.run("document.querySelector('footer button:last-child').click()");
    browser.expect_text("coracle dashboard");
    assert_eq!(browser.run("await socketEnd"), "closed");
    browser.open(link.trim());
    browser.expect_text("the link was used before");
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}

fn a_pod_shows_its_usage_and_returns_after_its_deletion() {
    isolate_network();
    let cluster = Cluster::with(&Options {
        arguments: &["--node-grace", "8s"],
        ..Options::default()
    });
    cluster.import("program:1", SESSION_PROGRAM);
    cluster.create_deployment("shop", "program:1");
    let link = cluster.coracle(&["dashboard"]).ok();
    let mut browser = Browser::start(cluster.directory());
    browser.open(link.trim());
    browser.expect_text("1 pod ready");
    let pod = || cluster.names("pods").join(" ");
    let first = pod();
    browser.run(&format!("location.hash = '#/pods/default/{first}'"));
    browser.expect_text("\u{a0}KiB");
    browser.expect_text("millicores");
    browser.run("document.querySelector('.title .tools button').click()");
    browser.expect_text("creates a new pod");
    browser.type_keys("\t\r");
    cluster.until_gone(&format!("pod/{first}"));
    cluster.until_ready("deployment/shop");
    browser.expect_text(&pod());
    browser.expect_text("\u{a0}KiB");
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}

fn the_pods_of_a_lost_member_do_not_count_as_ready() {
    isolate_network();
    let desk = Cluster::with(&Options {
        arguments: &["--name", "desk", "--node-grace", "10m"],
        ..Options::default()
    });
    let mut laptop = desk.joined(
        &crate::harness::machines::token(&desk),
        &["--name", "laptop"],
    );
    desk.import("program:1", SESSION_PROGRAM);
    desk.create_pod("far", "program:1", json!({"nodeName": "laptop"}));
    let mut browser = Browser::start(desk.directory());
    browser.open(desk.coracle(&["dashboard"]).ok().trim());
    browser.expect_text("1 pod ready");
    browser.expect_text("Without laptop: pod/far in default");
    laptop.signal("KILL");
    browser.expect_text("0 pods ready");
    browser.type_keys("j\r");
    browser.expect_text("Node lost");
}

/// Each character arrives alone, so every sequence is split.
fn the_screen_follows_control_sequences(browser: &mut Browser) {
    for (output, expected) in [
        ("abcdef", "abcd|ef|"),
        ("1\r\n2\r\n3\r\n4", "2|3|4"),
        (
            "abcd\x1b[1;2H\x1b[P\x1b[2;2H\x1b[31mx\x1b]0;title\x07",
            "acd| x|",
        ),
        ("a\x1b[?1049h\x1b[2Jeditor\x1b[?1049lb", "ab||"),
        ("1\r\n2\r\n3\x1b[1;2r\x1bM", "|1|3"),
        ("\x1b[99999999999;99999999999Hx\x1b[99999999999@", "||"),
    ] {
        let script = format!(
            "const shown = new (await import('./screen.js')).Screen(4, 3);
            for (const character of {}) shown.write(character);
            shown.lines.map((line) => line.map((cell) => cell.text).join('').trimEnd()).join('|')",
            json!(output)
        );
        assert_eq!(browser.run(&script), expected, "{output:?}");
    }
}

fn a_deployment_plots_the_requests_of_its_pods() {
    let relay = test_guest("relay");
    isolate_network();
    let cluster = Embedded::with(|builder, _| builder.image("relay", relay));
    cluster.create_deployment("shop", "relay");
    cluster.until_ready("deployment/shop");
    let pod = cluster.names("pods").join(" ");
    let get = |path: &str| {
        let path = format!("/api/v1/namespaces/default/pods/{pod}:8080/proxy{path}");
        cluster.http().get(&path).code
    };
    assert_eq!(get("/"), 200);
    let link = cluster.coracle(&["dashboard"]).ok();
    let mut browser = Browser::start(cluster.directory());
    browser.open(link.trim());
    browser.expect_text("1 pod ready");
    browser.run("location.hash = '#/deployments.apps/default/shop'");
    // The member has recorded the request from before the page was opened.
    browser.expect_text("Median latency");
    assert!(
        browser
            .run("document.querySelector('.plot.requests path').getAttribute('d')")
            .contains("h1")
    );
    browser.expect_text("Live");
    browser.run("document.querySelector('.history [aria-pressed=false]').click()");
    browser.expect_text("1 request and 0 server errors so far.");
    assert_eq!(get("/fail"), 500);
    browser.expect_text("2 requests and 1 server error so far.");
    let line = browser.run("document.querySelector('.plot.errors path').getAttribute('d')");
    assert!(line.contains("h1"), "{line}");
    a_day_has_its_axes_and_marks(&mut browser);

    // The pod stays ready, but `why` counts three server errors as a failure.
    assert_eq!([get("/fail"), get("/fail")], [500, 500]);
    browser.expect_text("1 of 1 ready, failing");
    browser.run("location.hash = '#/'");
    browser.expect_text("1 pod is failing.");
    let list = cluster.coracle(&["list"]).ok();
    assert!(list.contains("1/1 ready, failing"), "{list}");
    assert!(
        cluster
            .coracle(&["status"])
            .needs_attention("Pods")
            .contains("0 of 1 healthy")
    );
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}

/// No test can wait for a day, so this one draws a made-up response.
fn a_day_has_its_axes_and_marks(browser: &mut Browser) {
    let drawn = browser.run(
        "const intervals = Array.from({ length: 288 }, (_, at) => ({
            start: 300 * at, millis: 300000, latencies: [], cpuMillis: at, restart: at === 72, rollout: at === 144 }));
        const history = { now: 86399, intervalSeconds: 300, boundsMicros: [], series: [{ resource: 'pods', intervals }] };
        const plot = (await import('./history.js')).day(history, () => true)[0].querySelector('.plot.cpu');
        const all = (selector, read) => [...plot.querySelectorAll(selector)].map(read);
        [all('.level', (it) => it.textContent), all('.time', () => 't'), all('.mark', (it) => it.getAttribute('x1'))].join(' ')",
    );
    assert_eq!(drawn, "0,200,400 t,t,t,t 25.17%,50.17%");
}

fn a_flood_of_log_lines_does_not_freeze_the_page() {
    isolate_network();
    let cluster = Embedded::up();
    cluster.import("flood:1", &Guest::new().print("again\n").forever().wat());
    cluster.create_deployment("shop", "flood:1");
    cluster.scale("deployment/shop", 2);
    cluster.until_ready("deployment/shop");
    let mut browser = Browser::start(cluster.directory());
    browser.open(cluster.coracle(&["dashboard"]).ok().trim());
    browser.expect_text("2 pods ready");

    // Whether real pods outrun the page depends on the machine. This sender always does.
    let has_timer_run = browser.run(
        "const endless = new ReadableStream({ pull: (stream) => stream.enqueue(new Uint8Array(1)) });
        const { pieces } = await import('./api.js');
        let hasTimerRun = false, left = 1000;
        setTimeout(() => hasTimerRun = true);
        for await (const piece of pieces({ body: endless })) {
            for (const end = performance.now() + 1; performance.now() < end;);
            if (hasTimerRun || !left--) break;
        }
        hasTimerRun",
    );
    assert_eq!(has_timer_run, "true");

    browser.run("location.hash = '#/deployments.apps/default/shop/logs'");
    eventually("the page holds as many lines as it may", || {
        let lines = browser.run("document.querySelector('.log')?.childElementCount");
        if lines == "5000" { Ok(()) } else { Err(lines) }
    });
    browser.type_keys("v");
    browser.expect_text("Revision 1");
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}

fn a_deployment_merges_its_logs_shows_its_crashes_and_rolls_back() {
    isolate_network();
    let cluster = Embedded::up();
    let good = Guest::new().print("serving\n").sleep(1000).forever();
    cluster.import("good:1", &good.wat());
    cluster.import("bad:1", &Guest::new().print(MARKUP).exit(3).wat());
    cluster.create_deployment("shop", "good:1");
    cluster.scale("deployment/shop", 2);
    cluster.until_ready("deployment/shop");
    let mut browser = Browser::start(cluster.directory());
    browser.open(cluster.coracle(&["dashboard"]).ok().trim());
    browser.expect_text("2 pods ready");
    browser.run("location.hash = '#/deployments.apps/default/shop/logs'");
    for pod in cluster.names("pods") {
        browser.expect_text(&format!("{pod} serving"));
    }
    let container = cluster.field("deployment/shop", "/spec/template/spec/containers/0/name");
    cluster.set_image("deployment/shop", &container, "bad:1");
    browser.expect_text(MARKUP);
    browser.type_keys("d");
    browser.expect_text("Restart, eviction or failover");

    browser.type_keys("v");
    browser.expect_text("Revision 1");
    browser.run("document.querySelector('li button').click()");
    browser.expect_text("New pods with good:1");
    browser.run("document.querySelector('dialog .primary').click()");
    browser.expect_text("Revision 3");
    assert_eq!(
        cluster.names("replicasets").len(),
        2,
        "the old template is reused"
    );
    browser.type_keys("d");
    browser.expect_text("Rollout");
    browser.type_keys("w");
    browser.expect_text("2 available, 2 up to date");
    browser.expect_text("exited with code 3.");

    let spec = json!({"type": "NodePort", "selector": {"app": "shop"}, "ports": [{"port": 80}]});
    cluster.create("service/shop", json!({ "spec": spec }));
    let port = cluster.field("service/shop", "/spec/ports/0/nodePort");
    browser.run("location.hash = '#/services/default/shop'");
    browser.expect_text("Open");
    let link = browser.run("document.querySelector('.title a.button').href");
    assert_eq!(link, format!("http://{}:{port}/", cluster.ip()));
    assert!(browser.exceptions.is_empty(), "{:?}", browser.exceptions);
}
