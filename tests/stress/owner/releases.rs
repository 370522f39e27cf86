//! Releases a shop whose manifests leave its database to the name of its first Deployment, and runs
//! a till beside it with `coracle run`.
//!
//! Each workload has a node port of its own, so a request surely reaches the one that it is about.

use std::fs;

use coracle_api::phrases::WOULD_START_EMPTY;
use serde_json::{Value, json};

use super::application::{IMAGE, Listing, Rows};
use super::failure::{Kind, Result};
use super::session::Session;
use super::stats::Outcome;
use super::step::{Action, Step};

const FIRST_NODE_PORT: u16 = 31_800;
const NODE_PORTS: u16 = 900;
/// The name of the program of `coracle run`, and of its Secret.
const TILL: &str = "till";
const TILL_FILE: &str = "ledger.wasm";

/// A namespace, and the rows that its workloads have confirmed.
pub(super) struct Shop {
    namespace: String,
    /// The scope of its first Deployment.
    scope: String,
    serving: Workload,
    rows: Rows,
    till: Option<Till>,
}

struct Till {
    port: u16,
    rows: Rows,
}

struct Workload {
    name: String,
    port: u16,
    /// A Job runs the same server, and so ends only when it is deleted.
    is_job: bool,
    scope: Option<String>,
}

impl Workload {
    fn objects(&self) -> [Value; 2] {
        let labels = json!({"app": self.name});
        let container = json!({"name": "main", "image": IMAGE, "args": ["database"]});
        let mut template =
            json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
        if let Some(scope) = &self.scope {
            template["metadata"]["annotations"] = json!({"coracle.dev/key-value-scope": scope});
        }
        let mut workload = if self.is_job {
            template["spec"]["restartPolicy"] = "OnFailure".into();
            json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": template}})
        } else {
            let spec = json!({"selector": {"matchLabels": labels}, "template": template});
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec})
        };
        workload["metadata"] = json!({"name": self.name});
        [workload, service(&self.name, self.port)]
    }
}

fn service(app: &str, port: u16) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("port-{port}")},
        "spec": {"type": "NodePort", "selector": {"app": app}, "ports": [{"port": 8080, "nodePort": port}]},
    })
}

impl Session<'_> {
    /// Takes one of the steps about the shop. All members must run.
    pub(super) fn release(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        let mut shop = match self.shop.take() {
            Some(shop) => shop,
            None => self.open_shop()?,
        };
        let outcome = match step.action {
            Action::RunAgain => self.run_again(&mut shop, step, machine)?,
            _ => self.add_workload(&mut shop, step, machine)?,
        };
        self.shop = Some(shop);
        self.check_shop()?;
        Ok(outcome)
    }

    /// Checks that the shop and the till have all their rows. All members must run.
    pub(super) fn check_shop(&mut self) -> Result {
        let Some(mut shop) = self.shop.take() else {
            return Ok(());
        };
        self.until(|session| session.add_row(shop.serving.port, &mut shop.rows))?;
        if let Some(till) = &mut shop.till {
            self.until(|session| session.add_row(till.port, &mut till.rows))?;
        }
        self.shop = Some(shop);
        Ok(())
    }

    fn open_shop(&mut self) -> Result<Shop> {
        let serving = self.new_workload();
        let mut shop = Shop {
            namespace: serving.name.clone(),
            scope: format!("deployment.{}", serving.name),
            serving,
            rows: Rows::new(),
            till: None,
        };
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": shop.namespace}});
        self.deploy_in(&shop, &[namespace])?;
        self.deploy_in(&shop, &shop.serving.objects())?;
        self.until(|session| session.add_row(shop.serving.port, &mut shop.rows))?;
        Ok(shop)
    }

    /// Starts a canary, a Job or the shop under a new name. Half of them do not say whose data they
    /// want, and may be refused. Whatever one confirms must be in the shop's database afterward.
    fn add_workload(&mut self, shop: &mut Shop, step: Step, machine: usize) -> Result<Outcome> {
        let is_rename = step.action == Action::RenameShop;
        let mut workload = Workload {
            is_job: step.action == Action::Job,
            scope: step.variant.is_multiple_of(2).then(|| shop.scope.clone()),
            ..self.new_workload()
        };
        if is_rename {
            self.delete_in(shop, &shop.serving.objects())?;
        }
        let line = format!("coracle apply {}", self.save_for(shop, &workload.objects()));
        let outcome = self.attempt(step, machine, &line)?;
        self.start_all()?;
        if outcome != Outcome::Succeeded {
            self.insist(machine, &line)?;
        }
        let is_refusal = |text: &str| workload.scope.is_none() && text.contains(WOULD_START_EMPTY);
        self.until(
            |session| match session.add_row(workload.port, &mut shop.rows) {
                Err(failure) if is_refusal(&failure.detail) => Ok(()),
                added => added,
            },
        )?;
        if is_rename {
            workload.scope = Some(shop.scope.clone());
            self.deploy_in(shop, &workload.objects())?;
            shop.serving = workload;
        } else {
            self.delete_in(shop, &workload.objects())?;
        }
        Ok(outcome)
    }

    /// Runs the till with one option, and checks that it keeps the others.
    fn run_again(&mut self, shop: &mut Shop, step: Step, machine: usize) -> Result<Outcome> {
        let run = format!(
            "coracle run ../{TILL_FILE} --name {TILL} -n {}",
            shop.namespace
        );
        if shop.till.is_none() {
            let file = self.directory.join(TILL_FILE);
            fs::write(file, &self.shared.guest).expect("the guest is written");
            let port = self.new_port();
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": TILL}, "stringData": {"PIN": "1"}});
            self.deploy_in(shop, &[secret, service(TILL, port)])?;
            let options = "--internal --replicas 2 --memory 128Mi -e CURRENCY=EUR";
            let line = format!("{run} {options} --secret {TILL} -- database");
            self.insist(machine, &line)?;
            let mut rows = Rows::new();
            self.until(|session| session.add_row(port, &mut rows))?;
            shop.till = Some(Till { port, rows });
        }
        let (option, value) = match step.variant {
            variant @ 0..2 => ("--replicas", (variant + 1).to_string()),
            variant => ("--memory", format!("{}Mi", 128 + variant)),
        };
        let line = format!("{run} {option} {value}");
        let mut expected = self.until(|session| session.settings_of_till(shop))?;
        let outcome = self.attempt(step, machine, &line)?;
        self.start_all()?;
        let found = self.until(|session| session.settings_of_till(shop))?;
        expected[option] = match outcome {
            Outcome::Succeeded => value.into(),
            _ => found[option].clone(),
        };
        if found != expected {
            let detail = format!("`{line}` has left {found} instead of {expected}");
            return Err(Kind::WrongSettings.because(detail));
        }
        Ok(outcome)
    }

    /// Returns the till's settings, by the options that set them.
    fn settings_of_till(&mut self, shop: &Shop) -> Result<Value> {
        let machine = self.running()[0];
        let machine = &mut self.machines[machine];
        let namespace = format!("namespaces/{}", shop.namespace);
        let deployment = machine.get(&format!("/apis/apps/v1/{namespace}/deployments/{TILL}"))?;
        let service = machine.get(&format!("/api/v1/{namespace}/services/{TILL}"))?;
        let container = &deployment["spec"]["template"]["spec"]["containers"][0];
        Ok(json!({
            "--": container["args"],
            "-e": container["env"],
            "--internal": service["spec"]["type"],
            "--memory": container["resources"]["limits"]["memory"],
            "--replicas": deployment["spec"]["replicas"].to_string(),
            "--secret": container["envFrom"],
        }))
    }

    /// Stores a row through a node port, and checks that its database has all confirmed ones.
    fn add_row(&mut self, port: u16, confirmed: &mut Rows) -> Result {
        let row = self.unique();
        let address = format!("{}:{port}", self.machines[self.running()[0]].ip());
        let served = Listing::fetch("the shop", &address, &format!("/add/{row}"))?.rows;
        confirmed.insert(row);
        let lost = &*confirmed - &served;
        if lost.is_empty() {
            return Ok(());
        }
        let detail = format!("{address} lacks the rows {lost:?}, and serves {served:?}");
        Err(Kind::LostRows.because(detail))
    }

    fn new_port(&mut self) -> u16 {
        self.ports_taken += 1;
        FIRST_NODE_PORT + self.ports_taken % NODE_PORTS
    }

    fn new_workload(&mut self) -> Workload {
        Workload {
            name: format!("shop-{}", self.unique()),
            port: self.new_port(),
            is_job: false,
            scope: None,
        }
    }

    /// Writes a manifest for the shop's namespace, and returns the options that name it.
    fn save_for(&mut self, shop: &Shop, objects: &[Value]) -> String {
        let file = format!("{}.json", self.unique());
        let manifest = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        fs::write(self.directory.join(&file), manifest.to_string()).expect("a file is written");
        format!("-f ../{file} -n {}", shop.namespace)
    }

    fn deploy_in(&mut self, shop: &Shop, objects: &[Value]) -> Result {
        let line = format!("coracle apply {}", self.save_for(shop, objects));
        self.insist(self.running()[0], &line).map(drop)
    }

    fn delete_in(&mut self, shop: &Shop, objects: &[Value]) -> Result {
        let manifest = self.save_for(shop, objects);
        let line = format!("kubectl delete {manifest} --ignore-not-found");
        self.insist(self.running()[0], &line).map(drop)
    }
}
