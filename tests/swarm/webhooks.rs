//! Admission webhooks that hang and come back.

use coracle_swarm::{TestCluster, WebhookScript};

use crate::{mins, ready_pods, secs};

const CONFIGURATION: &str = "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: a}
webhooks:
- name: a.example.com
  sideEffects: None
  admissionReviewVersions: [v1]
  clientConfig: {url: 'https://a.example.com'}
  rules: [{operations: ['*'], apiGroups: [''], apiVersions: [v1], resources: [pods, 'nodes/*']}]
";

#[test]
fn a_webhook_that_hangs_holds_up_new_pods_and_no_node_until_it_answers_again() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.webhook("a.example.com", WebhookScript::allow().after(mins(60)));
    c.apply(CONFIGURATION);
    c.apply("deployment/web replicas=2 image=v1");
    c.advance(secs(95));
    c.crash_member();
    c.restart_member();
    c.advance(mins(2));
    assert!(c.list("pods").is_empty());
    assert!(
        c.list("replicasets")[0]["status"]["conditions"]
            .to_string()
            .contains("a.example.com")
    );
    assert!(c.show("node/node-1 conditions").contains("Ready=True"));
    c.webhook("a.example.com", WebhookScript::allow().after(secs(1)));
    c.run_until_within(mins(20), |c| ready_pods(c) == 2);
}
