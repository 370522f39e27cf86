//! Translates models as `docker compose config` prints them. `tests/e2e/command_line/compose.rs` uses the tool.

use std::collections::BTreeSet;
use std::fs;

use coracle_api::codec::yaml;
use coracle_compose::{Image, NODE_LABEL, Plan, Refusals, State, Target, User};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::files::real;
use super::project::{Project, is_compose};

/// A project's directory, which a model calls `DIR`. The only variable is `${PW}`, with `hush`.
struct Home {
    directory: TempDir,
    target: Target,
}

impl Home {
    fn new() -> Self {
        let target = Target {
            namespace: "shop".into(),
            node: Some("desk".into()),
            ..Target::default()
        };
        Self {
            directory: tempfile::tempdir().unwrap(),
            target,
        }
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory.path().display())
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn translate(&self, model: &str) -> Result<Plan, Refusals> {
        let text = model.replace("DIR/", &self.path(""));
        self.write("compose.yaml", &text);
        let mut project = Project::default();
        project.model = yaml::parse(text.replace("${PW}", "hush").as_bytes()).unwrap();
        let written = text.replace('$', "$$").replace("$${PW}", "$PW");
        project.written = yaml::parse(written.as_bytes()).unwrap();
        project.model["name"] = "shop".into();
        project.files = vec![self.path("compose.yaml").into()];
        project.translate(&self.target)
    }

    /// Translates a project whose only service, `web`, has these keys.
    fn web(&self, keys: &str) -> Plan {
        self.translate(&format!("services: {{web: {{{keys}}}}}"))
            .unwrap()
    }

    /// Lets the next command find a plan's Secrets in the cluster.
    fn apply(&mut self, plan: &Plan) {
        self.target.nonce += 1;
        for secret in plan.objects().filter(|object| object["kind"] == "Secret") {
            let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
            self.target.secrets.insert(name, secret["data"].clone());
        }
    }

    fn refusals(&self, model: &str) -> String {
        self.translate(model)
            .unwrap_err()
            .0
            .join("\n")
            .replace(&self.path(""), "")
    }
}

fn spec<'a>(plan: &'a Plan, kind: &str, name: &str) -> &'a Value {
    let is_it = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
    plan.objects()
        .find(is_it)
        .map_or(&Value::Null, |object| &object["spec"])
}

fn pod<'a>(plan: &'a Plan, name: &str) -> &'a Value {
    &spec(plan, "Deployment", name)["template"]["spec"]
}

fn container(plan: &Plan) -> &Value {
    &pod(plan, "web")["containers"][0]
}

#[test]
fn a_compose_file_is_recognized_by_its_contents() {
    let home = Home::new();
    home.write("stack.yml", "services: {}");
    home.write("compose-operator.yml", "{kind: Stack, services: {}}");
    assert!(is_compose(home.path("stack.yml").as_ref()));
    assert!(!is_compose(home.path("compose-operator.yml").as_ref()));
    assert!(!is_compose(home.directory.path()));
}

#[test]
fn every_unknown_key_is_refused_with_its_line() {
    let model = "services:
  logging:
    healthcheck:
      test: [CMD, check]
      invented: 1
    pids_limit: 5";
    assert_eq!(
        Home::new().refusals(model),
        "compose.yaml:5: services.logging.healthcheck.invented: Kubernetes objects have no equivalent of this setting\n\
         compose.yaml:6: services.logging.pids_limit: a pod cannot set its own limit on processes"
    );
}

#[test]
fn a_key_that_only_tunes_a_container_causes_a_note() {
    let plan = Home::new().web("restart: always, ulimits: {nofile: 5}");
    assert!(plan.notes[0].contains("services.web.ulimits: has no effect"));
}

/// Returns the value that a variable takes from the service's Secret.
fn value_of(plan: &Plan, variable: &Value) -> String {
    use base64::Engine as _;

    let source = &variable["valueFrom"]["secretKeyRef"];
    let is_named = |object: &&Value| object["metadata"]["name"] == source["name"];
    let secret = plan.objects().find(is_named).unwrap();
    let encoded = secret["data"][source["key"].as_str().unwrap()].as_str();
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded.unwrap());
    String::from_utf8(bytes.unwrap()).unwrap()
}

#[test]
fn the_values_of_variables_are_only_in_a_secret_and_a_change_rolls_out() {
    let mut home = Home::new();
    let keys = |password: &str| {
        format!(
            "environment: {{PASSWORD: {password}}}, pre_start: [{{environment: {{PASSWORD: hush-step}}}}]"
        )
    };
    let plan = home.web(&keys("hush"));
    let workload = &plan.services[0].workload;
    assert!(!workload.to_string().contains("hush"), "{workload}");
    assert_eq!(value_of(&plan, &container(&plan)["env"][0]), "hush");
    let step = &coracle_compose::pod_of(workload)["initContainers"][0];
    assert_eq!(value_of(&plan, &step["env"][0]), "hush-step");
    // A guess gives the same workload whether it is right or wrong.
    assert_eq!(home.web(&keys("guess")).services[0].workload, *workload);

    home.apply(&plan);
    assert_eq!(home.web(&keys("hush")).services[0].workload, *workload);
    let changed = home.web(&keys("other"));
    assert_ne!(changed.services[0].revision, plan.services[0].revision);
}

#[test]
fn a_value_in_a_command_is_only_in_the_secret() {
    let mut home = Home::new();
    let keys = "entrypoint: [e, '${PW}'], command: [c, 'a${PW}'], pre_start: [{command: ['${PW}']}], \
        pre_stop: [{command: [s, '${PW}']}], healthcheck: {test: [CMD, t, '${PW}']}";
    let notes = home.web(keys).notes.join("\n");
    assert!(
        notes.contains("healthcheck: the role `view` can"),
        "{notes}"
    );

    let image = Image {
        has_shell: true,
        ..Image::default()
    };
    home.target.images.insert("web".into(), image);
    let plan = home.web(keys);
    let workload = &plan.services[0].workload;
    assert!(!workload.to_string().contains("hush"), "{workload}");
    assert_eq!(container(&plan)["args"][1], "$(CORACLE_COMMAND_1)");
    let variable = &container(&plan)["env"][3];
    assert_eq!(variable["name"], "CORACLE_COMMAND_1");
    assert_eq!(value_of(&plan, variable), "ahush");
}

#[test]
fn the_node_expands_no_dollar_sign() {
    let plan =
        Home::new().web("entrypoint: [], command: [echo, $(A)], environment: {A: $$, B: null}");
    assert_eq!(container(&plan)["command"], json!(["echo", "$$(A)"]));
    assert_eq!(container(&plan)["env"].as_array().unwrap().len(), 1);
    assert_eq!(value_of(&plan, &container(&plan)["env"][0]), "$$");
    let plan = Home::new().web("healthcheck: {test: [CMD, echo, $(A)]}");
    assert_eq!(
        container(&plan)["readinessProbe"]["exec"]["command"],
        json!(["echo", "$$(A)"])
    );
}

#[test]
fn a_limit_reserves_nothing() {
    let plan = Home::new().web("cpus: 0.5, mem_limit: '1024', mem_reservation: '512'");
    let expected = json!({"limits": {"cpu": "500m", "memory": "1024"}, "requests": {"cpu": "0", "memory": "512"}});
    assert_eq!(container(&plan)["resources"], expected);
}

#[test]
fn a_port_on_the_loopback_address_is_closed_to_other_machines() {
    let plan = Home::new().web("ports: [{target: 80, published: '8080'}, {target: 81, published: '8081', host_ip: 127.0.0.1}]");
    let public = spec(&plan, "Service", "web-published");
    let port = json!({"name": "tcp-8080", "port": 8080, "targetPort": 80, "protocol": "TCP"});
    assert_eq!(public["ports"], json!([port]));
    let private = spec(&plan, "Service", "web-loopback");
    assert_eq!(private["loadBalancerSourceRanges"], json!(["127.0.0.0/8"]));
    assert_eq!(private["allocateLoadBalancerNodePorts"], false);
}

#[test]
fn a_service_has_a_fixed_address_unless_it_asks_for_those_of_its_pods() {
    let fixed = Home::new().web("");
    assert!(spec(&fixed, "Service", "web")["clusterIP"].is_null());
    let direct = Home::new().web("deploy: {endpoint_mode: dnsrr}");
    assert_eq!(spec(&direct, "Service", "web")["clusterIP"], "None");
}

#[test]
fn a_step_before_the_start_is_refused_if_several_pods_would_run_it() {
    let model = "services: {web: {scale: 2, pre_start: [{command: [migrate]}]}}";
    assert!(
        Home::new()
            .refusals(model)
            .contains("each pod would run this step")
    );
}

#[test]
fn a_step_before_the_start_has_the_keys_that_compose_has_copied_from_its_service() {
    let copied = "image: web, entrypoint: [tini], mem_limit: 1000000000, read_only: true, \
                  cap_drop: [ALL], init: true, networks: {default: null}";
    let step_of = |keys: &str| {
        let plan = Home::new().web(&format!(
            "{copied}, pre_start: [{{command: [migrate], {keys}}}]"
        ));
        let step = &plan.services[0].workload["spec"]["template"]["spec"]["initContainers"][0];
        (step.clone(), container(&plan).clone())
    };
    let (step, main) = step_of(copied);
    assert_eq!(step["command"], json!(["tini"]));
    assert_eq!(step["args"], json!(["migrate"]));
    for field in ["resources", "securityContext"] {
        assert!(
            step[field].is_object() && step[field] == main[field],
            "{step}"
        );
    }
    // Before version 5.6, Compose copies nothing, and a step runs without these settings.
    let (step, _) = step_of("");
    assert!(
        step["command"].is_null() && step["resources"].is_null(),
        "{step}"
    );

    let other = "services: {web: {read_only: false, pre_start: [{read_only: true}]}}";
    assert!(
        Home::new()
            .refusals(other)
            .contains("pre_start[0].read_only")
    );
}

#[test]
fn names_that_differ_only_in_punctuation_are_refused() {
    let home = Home::new();
    assert!(
        home.refusals("services: {a_b: {}, a-b: {}}")
            .contains("also needs the Service a-b")
    );
    let volumes =
        "[{type: volume, source: a_b, target: /1}, {type: volume, source: a-b, target: /2}]";
    let model = format!("services: {{web: {{volumes: {volumes}}}}}");
    assert!(home.refusals(&model).contains("would share the claim a-b"));
}

#[test]
fn only_services_on_a_common_network_reach_each_other() {
    let model = "
networks: {back: {internal: true}}
services:
  web: {networks: {front: null}}
  api: {networks: {front: null, back: null}}
  db: {networks: {back: null}}";
    let plan = Home::new().translate(model).unwrap();
    let policy = spec(&plan, "NetworkPolicy", "db");
    let peers = &policy["ingress"][0]["from"];
    let label = "network.coracle.dev/shop_back";
    let members = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {label: "true"}}});
    assert_eq!(*peers, json!([members]));
    let is_member =
        |name| spec(&plan, "Deployment", name)["template"]["metadata"]["labels"][label] == "true";
    assert_eq!(["web", "api", "db"].map(is_member), [false, true, true]);
    assert_eq!(policy["egress"], json!([{"to": peers}]));
}

#[test]
fn a_changed_configuration_file_is_a_new_revision_and_pins_nothing() {
    let mut home = Home::new();
    let [first, again, second] = ["one", "one", "two"].map(|text| {
        home.write("web.conf", text);
        let plan = home.web("volumes: [{type: bind, source: 'DIR/web.conf', target: /web.conf}]");
        home.apply(&plan);
        plan
    });
    assert_eq!(first.services[0].revision, again.services[0].revision);
    assert_ne!(first.services[0].revision, second.services[0].revision);
    assert!(pod(&first, "web")["nodeSelector"].is_null());
}

#[test]
fn a_file_that_holds_data_is_mounted_instead_of_copied() {
    let mut home = Home::new();
    home.target.host_paths.insert(home.path("filled.json"));
    for (name, text) in [
        ("empty.json", ""),
        ("app.db", "SQLite\0"),
        ("filled.json", "{}"),
    ] {
        home.write(name, text);
        let plan = home.web(&format!(
            "volumes: [{{type: bind, source: 'DIR/{name}', target: /data}}]"
        ));
        assert_eq!(
            pod(&plan, "web")["volumes"][0]["hostPath"]["path"],
            home.path(name)
        );
    }
}

#[test]
fn an_imported_directory_replaces_every_mount_within_it_even_after_the_project_has_moved() {
    let model = "services:
  web: {volumes: [{type: bind, source: DIR/data, target: /data}]}
  db: {volumes: [{type: bind, source: DIR/data/db, target: /db}]}";
    let mut home = Home::new();
    home.target.imports = vec![real(home.path("data").as_ref())];
    let plan = home.translate(model).unwrap();
    assert_eq!(plan.sources.len(), 1);
    assert!(pod(&plan, "db")["nodeSelector"].is_null());
    assert_eq!(
        pod(&plan, "db")["containers"][0]["volumeMounts"][0]["subPath"],
        "db"
    );

    let mut moved = Home::new();
    moved.target.claims = plan.sources.keys().cloned().collect();
    assert_eq!(
        pod(&moved.translate(model).unwrap(), "db"),
        pod(&plan, "db")
    );
}

#[test]
fn an_import_is_refused_if_it_would_copy_the_wrong_files() {
    let mut home = Home::new();
    fs::create_dir_all(home.path("data/db")).unwrap();
    let model = "services: {web: {volumes: [{type: bind, source: DIR/data, target: /1}, {type: bind, source: DIR/data/db, target: /2}]}}";
    home.target.imports = vec![real(home.path("data/db").as_ref())];
    assert!(
        home.refusals(&format!("x-shared-paths: [data]\n{model}"))
            .contains("cannot be imported")
    );
    let plan = home.translate(model).unwrap();
    assert!(plan.notes.concat().contains("only the outdated original"));

    home.target.claims = plan.sources.into_keys().collect();
    home.target.imports = vec![real(home.path("data").as_ref())];
    assert!(home.refusals(model).contains("in a claim already"));
    home.target.imports = vec![home.path("typo").into()];
    assert!(home.refusals(model).contains("none of them mounts"));
}

#[test]
fn a_path_on_every_node_pins_nothing_and_is_never_created() {
    let model = "x-paths-on-every-node: [/nas]
services: {web: {volumes: [{type: bind, source: /nas/films, target: /films, bind: {create_host_path: true}}]}}";
    let plan = Home::new().translate(model).unwrap();
    assert!(pod(&plan, "web")["nodeSelector"].is_null());
    assert_eq!(
        pod(&plan, "web")["volumes"][0]["hostPath"]["type"],
        "Directory"
    );
}

#[test]
fn a_directory_pins_its_service_and_those_that_share_volumes_with_it() {
    let model = "services:
  backup: {volumes: [{type: bind, source: 'DIR/', target: /out}, {type: volume, source: data, target: /in}]}
  db: {volumes: [{type: volume, source: data, target: /data}]}
  web: {}";
    let mut home = Home::new();
    let plan = home.translate(model).unwrap();
    for name in ["backup", "db"] {
        assert_eq!(pod(&plan, name)["nodeSelector"][NODE_LABEL], "desk");
        assert!(
            plan.notes
                .concat()
                .contains(&format!("pins {name} to this machine"))
        );
        assert_eq!(
            spec(&plan, "Deployment", name)["strategy"]["type"],
            "Recreate"
        );
    }
    assert!(pod(&plan, "web")["nodeSelector"].is_null());

    home.target.node = None;
    assert!(home.refusals(model).contains("not a node of the cluster"));
}

#[test]
fn the_image_supplies_the_user_the_health_check_and_the_files_of_a_volume() {
    let mut home = Home::new();
    let image = Image {
        has_shell: false,
        pinned: None,
        recorded: None,
        command: Vec::new(),
        exposes_ports: false,
        of_steps: [].into(),
        volumes: Vec::new(),
        user: User::resolve("www:staff", "www:x:33:33::/:", "staff:x:50:"),
        health_check: serde_json::from_value(
            json!({"Test": ["CMD-SHELL", "check"], "Interval": 7_000_000_000_u64}),
        )
        .unwrap(),
        directories: Some(BTreeSet::from(["/data".into()])),
    };
    home.target.images.insert("web".into(), image);
    let plan = home.web(
        "user: 'www:staff', healthcheck: {timeout: 1.5s}, volumes: [{type: volume, target: /data}]",
    );
    assert_eq!(
        container(&plan)["securityContext"],
        json!({"runAsUser": 33, "runAsGroup": 50})
    );
    let exec = json!({"command": ["/bin/sh", "-c", "check"]});
    let probe =
        json!({"exec": exec, "periodSeconds": 7, "timeoutSeconds": 2, "failureThreshold": 3});
    assert_eq!(container(&plan)["readinessProbe"], probe);
    assert_eq!(
        pod(&plan, "web")["initContainers"][0]["command"][4],
        "/data"
    );

    home.target.images.insert("web".into(), Image::default());
    assert!(
        home.refusals("services: {web: {user: www}}")
            .contains("use numbers")
    );
}

fn home_with_image_volumes(paths: &[&str]) -> Home {
    let mut home = Home::new();
    let image = Image {
        volumes: paths.iter().map(ToString::to_string).collect(),
        ..Image::default()
    };
    home.target.images.insert("web".into(), image);
    home
}

#[test]
fn a_volume_of_the_image_is_an_anonymous_volume() {
    let implicit = home_with_image_volumes(&["data/"]).web("");
    let listed = Home::new().web("volumes: [{type: volume, target: /data}]");
    assert_eq!(implicit.permanent, listed.permanent);
    assert_eq!(implicit.services[0].workload, listed.services[0].workload);
}

#[test]
fn a_mounted_or_transient_volume_of_the_image_gets_no_claim() {
    let plan = home_with_image_volumes(&["/data", "/tmp", "/run/db"]).web("tmpfs: [/data/]");
    assert_eq!(plan.permanent.len(), 1);
}

#[test]
fn several_pods_never_share_a_volume_that_has_no_name() {
    for deploy in [
        "replicas: 2",
        "mode: global",
        "update_config: {order: start-first}",
    ] {
        for volume in ["", "{type: volume, target: /data}"] {
            let model = format!("services: {{web: {{deploy: {{{deploy}}}, volumes: [{volume}]}}}}");
            let refusals = home_with_image_volumes(&["/data"]).refusals(&model);
            assert!(refusals.contains("the same volume at /data"), "{refusals}");
        }
    }
}

#[test]
fn the_restart_policy_and_the_mode_choose_the_workload() {
    for (keys, kind) in [
        ("", "Deployment"),
        ("restart: 'no'", "Job"),
        ("restart: 'on-failure:3'", "Job"),
        ("restart: on-failure, expose: ['80']", "Deployment"),
        ("deploy: {restart_policy: {condition: none}}", "Job"),
        ("restart: 'no', healthcheck: {test: [CMD, a]}", "Deployment"),
        ("restart: 'no', healthcheck: {disable: true}", "Job"),
        ("restart: 'no', healthcheck: {test: [NONE]}", "Job"),
        (
            "restart: 'no', deploy: {restart_policy: {delay: 1s}}",
            "Job",
        ),
        ("deploy: {mode: global}", "DaemonSet"),
    ] {
        assert_eq!(
            Home::new().web(keys).services[0].workload["kind"],
            kind,
            "{keys}"
        );
    }
}

#[test]
fn a_service_follows_its_dependencies_and_restarts_with_them_on_request() {
    let model = "services:
  api: {depends_on: {migrate: {condition: service_completed_successfully, restart: true}}}
  cron: {depends_on: {migrate: {condition: service_started}}}
  migrate: {image: IMAGE}";
    let [old, new] = ["v1", "v2"].map(|image| {
        Home::new()
            .translate(&model.replace("IMAGE", image))
            .unwrap()
    });
    let [migrate, api, cron] = old.services.try_into().unwrap();
    assert_eq!(migrate.workload["kind"], "Job");
    assert_eq!(api.dependencies[0].state, State::Ready);
    assert_eq!(cron.dependencies[0].state, State::Started);
    assert_ne!(api.revision, new.services[1].revision);
    assert_eq!(cron.revision, new.services[2].revision);
}

#[test]
fn a_host_name_gets_a_note_about_the_resolver_of_docker() {
    let has_note = |keys: &str| {
        let plan = Home::new().web(keys);
        plan.notes.iter().any(|note| note.contains("127.0.0.11"))
    };
    assert!(has_note("image: web, hostname: web"));
    assert!(!has_note("image: web"));
}

#[test]
fn a_service_without_restart_may_finish_unless_it_is_a_server() {
    let mut home = Home::new();
    let may_finish = |home: &Home, keys| container(&home.web(keys))["restartPolicy"] == "OnFailure";
    assert!(may_finish(&home, ""));
    assert!(may_finish(&home, "healthcheck: {disable: true}"));
    assert!(!may_finish(&home, "restart: always"));
    assert!(!may_finish(&home, "expose: ['80']"));

    let database = Image {
        exposes_ports: true,
        ..Image::default()
    };
    home.target.images.insert("web".into(), database);
    assert!(!may_finish(&home, ""));
    assert!(may_finish(&home, "command: [psql]"));
}

#[test]
fn a_pod_names_its_indirect_dependencies_too() {
    let model = "services:
  web: {depends_on: {api: {condition: service_started}}}
  api: {depends_on: {my_db: {condition: service_started}}}
  my_db: {}";
    let plan = Home::new().translate(model).unwrap();
    let metadata = &spec(&plan, "Deployment", "web")["template"]["metadata"];
    assert_eq!(
        metadata["annotations"]["coracle.dev/depends-on"],
        "api,my-db"
    );
}

const SEED: &str = "services:
  db: {image: postgres, environment: {PASSWORD: a}}
  seed:
    image: seed
    restart: 'no'
    command: [load, '--password=${PW}', '$(HOME)']
    environment: {ROWS: '10'}
    volumes: [{type: bind, source: DIR/rows.sql, target: /rows.sql, read_only: true}]
    depends_on: {db: {condition: service_started, restart: true}}";

/// Returns the name of the Job that an apply of `model` plans for the service `seed`.
fn seed_job(home: &Home, model: &str, existing: &[Value]) -> String {
    let mut plan = home.translate(model).unwrap();
    plan.keep_unchanged_jobs(&Vec::from_iter(existing));
    let name = plan.services[1].workload["metadata"]["name"].as_str();
    name.unwrap().to_owned()
}

/// Checks that the Job `seed-earlier` stays until the user changes something.
fn check_seed_runs_only_after_a_change(home: &Home, existing: &mut [Value]) {
    assert_eq!(seed_job(home, SEED, existing), "seed-earlier");
    for (old, new) in [
        ("'10'", "'11'"),
        ("load", "dump"),
        ("=${PW}", "=x${PW}"),
        ("image: seed", "image: seed:2"),
        ("PASSWORD: a", "PASSWORD: b"),
    ] {
        let changed = SEED.replace(old, new);
        assert_ne!(seed_job(home, &changed, existing), "seed-earlier", "{new}");
    }
    home.write("rows.sql", "other rows");
    assert_ne!(seed_job(home, SEED, existing), "seed-earlier");
    home.write("rows.sql", "rows");
    let job = existing.iter_mut().find(|it| it["kind"] == "Job").unwrap();
    job["status"] = json!({"conditions": [{"type": "Failed", "status": "True"}]});
    assert_ne!(seed_job(home, SEED, existing), "seed-earlier");
}

#[test]
fn an_unchanged_job_stays_however_another_version_has_translated_it() {
    let mut home = Home::new();
    home.write("rows.sql", "rows");
    let mut plan = home.translate(SEED).unwrap();
    let job = &mut plan.services[1].workload;
    job["metadata"]["name"] = "seed-earlier".into();
    job["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["another", "way"]);
    plan.keep_unchanged_jobs(&[]);
    home.apply(&plan);
    let mut existing = Vec::from_iter(plan.objects().cloned());
    check_seed_runs_only_after_a_change(&home, &mut existing);
}

#[test]
fn the_record_of_a_job_is_the_same_in_every_version() {
    let model = "services: {seed: {image: 'seed:1', restart: 'no', environment: {A: b}}}";
    let mut plan = Home::new().translate(model).unwrap();
    plan.keep_unchanged_jobs(&[]);
    let record = plan.services[0].supporting.last().unwrap();
    assert_eq!(record["metadata"]["name"], "seed-definition");
    let values = Vec::from_iter(record["data"].as_object().unwrap().values());
    assert_eq!(values, ["MTgyOTY3ZGIwN2Y2"]);
}

#[test]
fn an_unchanged_job_of_a_version_that_had_the_values_in_its_manifests_stays() {
    let home = Home::new();
    home.write("rows.sql", "rows");
    let plan = home.translate(SEED).unwrap();
    let is_for_variables = |it: &&Value| it["metadata"]["name"].to_string().contains("-env-");
    let existing = plan.objects().filter(|it| !is_for_variables(it)).cloned();
    let mut existing = Vec::from_iter(existing);
    for object in &mut existing {
        let container = "/spec/template/spec/containers/0";
        if object["kind"] == "Deployment" {
            let container = object.pointer_mut(container).unwrap();
            container["env"] = json!([{"name": "PASSWORD", "value": "a"}]);
        } else if object["kind"] == "Job" {
            object["metadata"]["name"] = "seed-earlier".into();
            let container = object.pointer_mut(container).unwrap();
            container["args"] = json!(["load", "--password=hush", "$$(HOME)"]);
            container["env"] = json!([{"name": "ROWS", "value": "10"}]);
        }
    }
    check_seed_runs_only_after_a_change(&home, &mut existing);
}
