//! Admission policies with the controllers running.

use coracle_sim::TestCluster;
use serde_json::json;

const POLICY: &str = "validatingadmissionpolicy/small";

/// The example of the documentation.
fn example() -> &'static str {
    include_str!("../../docs/policies.md").split("```").nth(1).unwrap().trim_start_matches("yaml")
}

#[test]
fn each_generation_of_a_policy_gets_a_type_check() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply(example());
    c.run_until_converged();
    assert_eq!(c.get(POLICY).unwrap()["status"], json!({"observedGeneration": 1, "typeChecking": {}}));
    c.apply(example().replace("replicas <= 5", "nope <= 5").as_str());
    c.run_until_converged();
    let warning = "apps/v1, Kind=Deployment: ERROR: <input>:1:12: undefined field 'nope'\n | object.spec.nope <= 5\n | ...........^\n";
    let warnings = json!([{"fieldRef": "spec.validations[0].expression", "warning": warning}]);
    assert_eq!(
        c.get(POLICY).unwrap()["status"],
        json!({"observedGeneration": 2, "typeChecking": {"expressionWarnings": warnings}})
    );
}
