//! The harness's API server, which stores every write and sends watch events to the agent.

use bytes::Bytes;
use coracle_api::resources::{NODES, PODS};
use coracle_api::{Body, GroupResource, Method, ObjectKey, Request, Response, WatchEvent};
use serde_json::{Value, json};

use super::{Harness, condition, object};
use crate::Input;

impl Harness {
    pub(super) fn store(&mut self, key: ObjectKey, mut value: Value) {
        self.revision += 1;
        value["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.objects.insert(key.clone(), value.clone());
        self.notify(
            key.resource.clone(),
            WatchEvent::Modified(object(&key, value)),
        );
    }

    fn notify(&mut self, resource: GroupResource, event: WatchEvent) {
        let input = Input::Watch { resource, event };
        match &mut self.delayed {
            Some(delayed) => delayed.push_back(input),
            None => self.step(input),
        }
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) {
        let Some(value) = self.objects.remove(key) else {
            return;
        };
        self.revision += 1;
        let mut value = value;
        value["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.notify(
            key.resource.clone(),
            WatchEvent::Deleted(object(key, value)),
        );
    }

    pub(super) fn serve(&mut self, request: &Request) -> Response {
        if !self.connected {
            return Response::text(503, Bytes::from_static(b"nobody is there"));
        }
        let Body::Value(body) = &request.body else {
            panic!("{request:?} has no body")
        };
        if request.path.ends_with("/token") {
            return self.issue_token(&request.path, body);
        }
        let parts: Vec<&str> = request.path.split('/').collect();
        let key = match parts.as_slice() {
            ["", "api", "v1", "nodes", ..] => ObjectKey::new(NODES, "", "node-1"),
            ["", "api", "v1", "namespaces", namespace, "pods", name, ..] => {
                ObjectKey::new(PODS, namespace, name)
            }
            _ => panic!("unexpected path {}", request.path),
        };
        if key.resource == NODES {
            self.node_writes += 1;
        } else {
            self.pod_writes += 1;
        }
        let known = self.objects.get(&key).cloned();
        let is_node_status = key.resource == NODES && request.path.ends_with("/status");
        if let Some(code) = self.node_status_response.filter(|_| is_node_status) {
            return Response::json(code, serde_json::to_vec(&known).unwrap());
        }
        match (request.method, known) {
            (Method::Post, None) => self.store(key.clone(), body.clone()),
            (Method::Post, Some(_)) => return Response::text(409, Bytes::new()),
            (_, None) => return Response::text(404, Bytes::new()),
            (Method::Delete, Some(known)) => {
                assert_eq!(body["preconditions"]["uid"], known["metadata"]["uid"]);
                self.remove(&key);
                return Response::json(200, Bytes::from_static(b"{}"));
            }
            (_, Some(mut known)) => {
                let patch = body["status"].as_object().cloned().unwrap_or_default();
                let before = condition(&known["status"], "Ready");
                for (field, value) in patch {
                    if key.resource == NODES && field == "conditions" {
                        merge_conditions(&mut known["status"][field], &value);
                    } else {
                        known["status"][field] = value;
                    }
                }
                let ready = condition(&known["status"], "Ready");
                if key.resource == PODS && ready != before && (ready == "True" || before == "True")
                {
                    self.readiness
                        .push(format!("{} {} {ready}", self.age(), key.name));
                }
                if let Some(phase) = known["status"]["phase"].as_str() {
                    self.last_phases
                        .insert(key.name.to_string(), phase.to_owned());
                }
                self.store(key.clone(), known);
            }
        }
        Response::json(200, serde_json::to_vec(&self.objects[&key]).unwrap())
    }

    fn issue_token(&mut self, path: &str, body: &Value) -> Response {
        assert_eq!(
            path,
            "/api/v1/namespaces/default/serviceaccounts/default/token"
        );
        if let Some(cause) = self.token_error {
            return coracle_api::Status::bad_request(cause).into();
        }
        self.tokens += 1;
        let pod = &body["spec"]["boundObjectRef"]["name"];
        let seconds = &body["spec"]["expirationSeconds"];
        let token = format!(
            "token {} of {} for {seconds} s",
            self.tokens,
            pod.as_str().unwrap()
        );
        let metadata = json!({"creationTimestamp": (self.now.wall - self.issuer_lag).rfc3339()});
        let response = json!({"metadata": metadata, "status": {"token": token}});
        Response::json(201, response.to_string())
    }
}

/// Merges by type, as a strategic merge patch does.
fn merge_conditions(stored: &mut Value, patch: &Value) {
    let stored = stored.as_array_mut().unwrap();
    for new in patch.as_array().unwrap() {
        match stored.iter_mut().find(|old| old["type"] == new["type"]) {
            Some(old) => old
                .as_object_mut()
                .unwrap()
                .extend(new.as_object().unwrap().clone()),
            None => stored.push(new.clone()),
        }
    }
}
