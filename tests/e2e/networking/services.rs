//! Traffic from outside and cluster names: load balancers, DNS, Ingresses, and policies that block
//! some of them.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use crate::harness::{Embedded, eventually, finish, http_get};
use crate::tests;

tests! {
    the_service_of_the_api_server_has_the_same_endpoint_in_both_kinds: [],
    half_sent_requests_from_one_address_do_not_block_a_port_of_a_service: [],
    the_health_check_node_port_fails_without_a_local_pod: [],
    a_port_forward_over_channels_carries_one_port_and_names_the_failure_of_another: [],
    services_are_reached_by_load_balancers_dns_and_ingresses_as_policies_allow: [Kubectl, Program("curl")],
}

/// Returns a server pod, a pod that calls it (`/fetch?NAME`), and Services for both.
fn application(balanced: u16, asking: u16) -> String {
    format!(
        "
apiVersion: v1
kind: ConfigMap
metadata: {{name: database}}
data: {{DB_HOST: db, DB_USER: express, DB_PASSWORD: correct-horse}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 1
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        envFrom: [{{configMapRef: {{name: database}}}}]
        ports: [{{name: http, containerPort: 3000}}]
        readinessProbe: {{httpGet: {{path: /healthz, port: http}}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: LoadBalancer
  selector: {{app: web}}
  ports: [{{name: http, port: {balanced}, targetPort: http}}]
---
apiVersion: v1
kind: Service
metadata: {{name: backend}}
spec:
  selector: {{app: web}}
  ports: [{{name: http, port: 80, targetPort: http}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: asker, labels: {{app: asker}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: coracle.dev/examples/web:v1
    envFrom: [{{configMapRef: {{name: database}}}}]
    ports: [{{name: http, containerPort: 3000}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: http}}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: asker}}
spec:
  type: LoadBalancer
  selector: {{app: asker}}
  ports: [{{name: http, port: {asking}, targetPort: http}}]
---
apiVersion: v1
kind: Service
metadata: {{name: heads}}
spec:
  clusterIP: None
  selector: {{app: web}}
  ports: [{{name: http, port: 3000}}]
"
    )
}

/// The ports of the load balancers and Ingresses, on the cluster's address.
const BALANCED: u16 = 20_080;
const ASKING: u16 = 20_081;
const HTTP: u16 = 20_082;
const HTTPS: u16 = 20_443;

fn services_are_reached_by_load_balancers_dns_and_ingresses_as_policies_allow() {
    let cluster = Embedded::with(|builder, ip| {
        let builder = builder.dns_address((ip, 0).into());
        builder
            .ingress_http((ip, HTTP).into())
            .ingress_https((ip, HTTPS).into())
    });
    cluster.apply(&application(BALANCED, ASKING));
    cluster.kubectl("rollout status deployment web --timeout=60s");
    load_balancers_have_the_nodes_addresses(&cluster);
    the_dns_answers_for_the_cluster(&cluster);
    ingresses_route_by_host_and_path(&cluster);
    policies_deny_what_they_do_not_allow(&cluster);
}

fn half_sent_requests_from_one_address_do_not_block_a_port_of_a_service() {
    let cluster = Embedded::up();
    cluster.apply(&application(BALANCED, ASKING));
    let address = format!("{}:{BALANCED}", cluster.ip());
    eventually("the load balancer answers", || http_get(&address, "/"));
    let send = |request: &str| {
        let mut stream = TcpStream::connect(&address).expect("it listens");
        stream.write_all(request.as_bytes()).expect("it is sent");
        stream
    };
    let _stalled: Vec<TcpStream> = (0..1_100)
        .map(|_| send("GET / HTTP/1.1\r\nhost: w"))
        .collect();

    // This client even has the same address. The pod itself would wait 75 seconds for the others.
    let mut client = send("GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n");
    client
        .set_read_timeout(Some(Duration::from_secs(40)))
        .expect("a timeout can be set");
    let mut page = String::new();
    client.read_to_string(&mut page).expect("the port answers");
    assert!(page.contains("Hello from express-api v1"), "{page}");
}

fn load_balancers_have_the_nodes_addresses(cluster: &Embedded) {
    let ip = cluster.ip().to_string();
    let address = |service: &str| {
        let path = "jsonpath={.status.loadBalancer.ingress[*].ip}";
        cluster.run(&["get", "service", service, "-o", path]).ok()
    };
    eventually("the service has an address", || {
        Some(address("web"))
            .filter(|found| *found == ip)
            .ok_or_else(|| address("web"))
    });
    let page = eventually("the load balancer answers", || {
        http_get(&format!("{ip}:{BALANCED}"), "/")
    });
    assert!(page.contains("Hello from express-api v1"), "{page}");
    let second = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: second}}\nspec: {{type: LoadBalancer, ports: [{{port: {BALANCED}}}]}}\n"
    );
    cluster.apply(&second);
    eventually("the second Service reports that its port is in use", || {
        let events = cluster.kubectl(
            "get events --field-selector involvedObject.name=second,reason=PortAlreadyTaken",
        );
        if events.contains("default/web") {
            Ok(())
        } else {
            Err(events)
        }
    });
    assert_eq!(address("second"), "");
    cluster.kubectl("delete service second");
}

/// Encodes a DNS query.
fn question(name: &str, kind: u8) -> Vec<u8> {
    let mut packet = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(u8::try_from(label.len()).expect("labels are short"));
        packet.extend_from_slice(label.as_bytes());
    }
    packet.extend_from_slice(&[0, 0, kind, 0, 1]);
    packet
}

/// Returns a DNS response's code, its number of records, and its last four bytes, which are an
/// address if the response has one.
fn read_answer(packet: &[u8]) -> (u8, u16, Ipv4Addr) {
    assert!(
        packet.len() > 12 && packet[..2] == [0, 7] && packet[2] & 0x80 != 0,
        "it is a DNS response: {packet:?}"
    );
    let last: [u8; 4] = packet[packet.len() - 4..].try_into().expect("four bytes");
    (
        packet[3] & 0x0f,
        u16::from_be_bytes([packet[6], packet[7]]),
        last.into(),
    )
}

fn by_udp(server: SocketAddr, name: &str, kind: u8) -> (u8, u16, Ipv4Addr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .expect("a timeout can be set");
    eventually("the DNS answers", || {
        socket.send_to(&question(name, kind), server)?;
        let mut buffer = [0; 2048];
        socket
            .recv(&mut buffer)
            .map(|length| read_answer(&buffer[..length]))
    })
}

fn by_tcp(server: SocketAddr, name: &str, kind: u8) -> (u8, u16, Ipv4Addr) {
    let mut stream = TcpStream::connect(server).expect("it listens");
    stream
        .set_read_timeout(Some(Duration::from_secs(20)))
        .expect("a timeout can be set");
    let packet = question(name, kind);
    stream
        .write_all(
            &u16::try_from(packet.len())
                .expect("it is short")
                .to_be_bytes(),
        )
        .expect("it is sent");
    stream.write_all(&packet).expect("it is sent");
    let mut length = [0; 2];
    stream.read_exact(&mut length).expect("it answers");
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response).expect("it answers");
    read_answer(&response)
}

fn the_dns_answers_for_the_cluster(cluster: &Embedded) {
    let server = cluster.cluster().dns_address().expect("it is served");
    assert_eq!(
        cluster.kubectl("get service kube-dns -n kube-system -o jsonpath={.spec.clusterIP}"),
        "10.43.0.10"
    );
    let address: Ipv4Addr = cluster
        .kubectl("get service backend -o jsonpath={.spec.clusterIP}")
        .parse()
        .unwrap();
    let pod: Ipv4Addr = cluster
        .kubectl("get pods -l app=web -o jsonpath={.items[0].status.podIP}")
        .parse()
        .unwrap();
    for ask in [by_udp, by_tcp] {
        assert_eq!(
            ask(server, "backend.default.svc.cluster.local", 1),
            (0, 1, address)
        );
        assert_eq!(
            ask(server, "heads.default.svc.cluster.local", 1),
            (0, 1, pod)
        );
        let (code, count, _) = ask(server, "gone.default.svc.cluster.local", 1);
        assert_eq!((code, count), (3, 0), "the name does not exist");
        let (code, count, _) = ask(server, "backend.default.svc.cluster.local", 28);
        assert_eq!((code, count), (0, 0), "it has no IPv6 address");
    }
    // A flood of invalid packets does no harm.
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    for index in 0..5_000_u32 {
        let mut garbage = index.to_be_bytes().repeat(1 + index as usize % 60);
        if index % 2 == 0 && garbage.len() > 2 {
            garbage[2] = 0;
        }
        let _ = socket.send_to(&garbage, server);
    }
    assert_eq!(
        by_udp(server, "backend.default.svc.cluster.local", 1),
        (0, 1, address)
    );
}

fn ingresses_route_by_host_and_path(cluster: &Embedded) {
    let ip = cluster.ip().to_string();
    let made = rcgen::generate_simple_self_signed(vec!["shop.example".to_owned()])
        .expect("a certificate is generated");
    cluster.write("tls.crt", &made.cert.pem());
    cluster.write("tls.key", &made.signing_key.serialize_pem());
    cluster.apply(
        "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  tls: [{hosts: [shop.example], secretName: shop-tls}]
  rules:
  - host: shop.example
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: backend, port: {name: http}}}}
      - {path: /gone, pathType: Exact, backend: {service: {name: gone, port: {number: 80}}}}
",
    );
    let event = |reason: &str| {
        eventually("the Ingress reports what is missing", || {
            let events = cluster.kubectl(&format!(
                "get events --field-selector involvedObject.name=shop,reason={reason}"
            ));
            if events.contains(reason) {
                Ok(())
            } else {
                Err(events)
            }
        });
    };
    event("SecretNotFound");
    event("ServiceNotFound");
    let curl = |arguments: &[&str]| {
        let mut command = Command::new("curl");
        command
            .args([
                "-s",
                "--max-time",
                "20",
                "-o",
                "-",
                "-w",
                "\n%{http_code} %{http_version}",
            ])
            .args(arguments);
        finish(command).ok()
    };
    let url = |scheme: &str, port: u16, path: &str| {
        (
            format!("{scheme}://shop.example:{port}{path}"),
            format!("shop.example:{port}:{ip}"),
        )
    };
    let (secure, resolve) = url("https", HTTPS, "/");
    eventually(
        "without its Secret, a host has an untrusted certificate",
        || {
            let ran = finish({
                let mut command = Command::new("curl");
                command.args(["-s", "--max-time", "20", "--resolve", &resolve, &secure]);
                command
            });
            if ran.code == Some(60) {
                Ok(())
            } else {
                Err(ran)
            }
        },
    );
    let page = curl(&["-k", "--resolve", &resolve, &secure]);
    assert!(page.contains("Hello from express-api v1"), "{page}");
    cluster.kubectl("create secret tls shop-tls --cert=tls.crt --key=tls.key");
    let shown = eventually("the Ingress has an address", || {
        let shown = cluster.kubectl("get ingress shop");
        if shown.contains(&ip) {
            Ok(shown)
        } else {
            Err(shown)
        }
    });
    assert!(
        shown.contains("coracle") && shown.contains("shop.example") && shown.contains("80, 443"),
        "{shown}"
    );
    let (plain, resolve) = url("http", HTTP, "/");
    let page = curl(&["--resolve", &resolve, &plain]);
    assert!(page.ends_with("308 1.1"), "{page}");
    cluster.kubectl("annotate ingress shop nginx.ingress.kubernetes.io/ssl-redirect=false");
    let page = eventually("the Ingress answers", || {
        let page = curl(&["--resolve", &resolve, &plain]);
        if page.ends_with("200 1.1") {
            Ok(page)
        } else {
            Err(page)
        }
    });
    assert!(page.contains("Hello from express-api v1"), "{page}");
    let (gone, _) = url("http", HTTP, "/gone");
    let page = curl(&["--resolve", &resolve, &gone]);
    assert!(
        page.contains("there is no Service \"gone\"") && page.contains("\n503 "),
        "{page}"
    );
    for (path, code) in [
        ("/a/../gone", 503),
        ("/gone/%2e%2e/healthz", 200),
        ("/a/..%2Fgone", 400),
    ] {
        let page = curl(&[
            "--path-as-is",
            "--resolve",
            &resolve,
            &url("http", HTTP, path).0,
        ]);
        assert!(page.contains(&format!("\n{code} ")), "{path}: {page}");
    }
    let page = curl(&[&format!("http://{ip}:{HTTP}/")]);
    assert!(
        page.contains("no Ingress has this host and path") && page.contains("\n404 "),
        "{page}"
    );
    let (secure, resolve) = url("https", HTTPS, "/");
    let authority = cluster.directory().join("tls.crt");
    let page = eventually("the Ingress serves TLS with its certificate", || {
        let page = finish({
            let mut command = Command::new("curl");
            command.args([
                "-s",
                "--max-time",
                "20",
                "-w",
                "\n%{http_code} %{http_version}",
                "--resolve",
                &resolve,
            ]);
            command.arg("--cacert").arg(&authority).arg(&secure);
            command
        });
        if page.code == Some(0) {
            Ok(page.stdout)
        } else {
            Err(page)
        }
    });
    assert!(
        page.contains("Hello from express-api v1") && page.ends_with("200 2"),
        "{page}"
    );
}

fn policies_deny_what_they_do_not_allow(cluster: &Embedded) {
    let address = format!("{}:{BALANCED}", cluster.ip());
    let asker = format!("{}:{ASKING}", cluster.ip());
    let fetched = || http_get(&asker, "/fetch?backend");
    let page = eventually("a pod reaches another by its Service", fetched);
    assert!(page.contains("Hello from express-api v1"), "{page}");
    let policy = |rules: &str| {
        cluster.apply(&format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed}}\nspec:\n  podSelector: {{matchLabels: \
             {{app: web}}}}\n  policyTypes: [Ingress]\n  ingress: {rules}\n"
        ));
    };
    policy("[]");
    eventually("a pod is denied by the policy", || match fetched() {
        Err(page) if page.contains("ConnectionRefused") => Ok(()),
        other => Err(other),
    });
    http_get(&address, "/").expect("traffic from the node is allowed");
    policy("[{from: [{podSelector: {matchLabels: {app: asker}}}], ports: [{port: http}]}]");
    eventually("the rule allows a pod", fetched);
    let shown = cluster.kubectl("get networkpolicy");
    assert!(shown.contains("app=web"), "{shown}");
}

fn the_service_of_the_api_server_has_the_same_endpoint_in_both_kinds() {
    let cluster = Embedded::up();
    let old = cluster.get("/api/v1/namespaces/default/endpoints/kubernetes");
    let slice =
        cluster.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes");
    let address = &slice["endpoints"][0]["addresses"][0];
    let port = &slice["ports"][0]["port"];
    assert!(address.is_string() && port.is_number(), "{slice}");
    assert_eq!(
        (
            &old["subsets"][0]["addresses"][0]["ip"],
            &old["subsets"][0]["ports"][0]["port"]
        ),
        (address, port)
    );
}

fn the_health_check_node_port_fails_without_a_local_pod() {
    let cluster = Embedded::up();
    cluster.apply(&application(BALANCED, ASKING));
    cluster.patch(
        "service/web",
        serde_json::json!({"spec": {"externalTrafficPolicy": "Local"}}),
    );
    let address = format!(
        "{}:{}",
        cluster.ip(),
        cluster.field("service/web", "/spec/healthCheckNodePort")
    );
    assert!(
        eventually("it is healthy", || http_get(&address, "/healthz"))
            .contains(r#""localEndpoints":1"#)
    );
    cluster.scale("deployment/web", 0);
    eventually("it is unhealthy", || match http_get(&address, "/healthz") {
        Err(response) if response.starts_with("HTTP/1.1 503") => Ok(()),
        other => Err(other),
    });
}

/// kube-rs and Python's client use this protocol, and kubectl does not.
fn a_port_forward_over_channels_carries_one_port_and_names_the_failure_of_another() {
    let cluster = Embedded::up();
    cluster.apply(&application(BALANCED, ASKING));
    cluster.until_ready("pod/asker");
    let path = "/api/v1/namespaces/default/pods/asker/portforward?ports=3000,9";
    let output = cluster.http().websocket(
        path,
        "v4.channel.k8s.io",
        b"\0GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
    );
    // A message begins with its channel.
    assert!(
        output.contains("\0HTTP/1.1 200") && output.contains("\x03error forwarding port 9 to pod"),
        "{output:?}"
    );
}
