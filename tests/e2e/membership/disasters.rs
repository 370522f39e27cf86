//! Disasters, handled as a user would: with the commands that Coracle's own messages print.

use std::fs;

use serde_json::json;

use crate::harness::{Advice, Cluster, Notes, User, eventually, machines, program};
use crate::membership::workers::worker;
use crate::tests;

tests! {
    the_printed_commands_bring_the_data_back_after_losing_a_machine_the_majority_and_everything: [WasmTargets, Members(4)],
    a_recovered_member_has_no_power_over_the_majority_or_its_worker: [Kubectl, WasmTargets, Members(4)],
    a_worker_stays_with_a_majority_that_outlived_a_recovery_and_is_then_switched_off: [WasmTargets, Members(4)],
}

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        env: [{name: DB_HOST, value: db.example.internal}, {name: DB_USER, value: express}, {name: DB_PASSWORD, value: correct-horse}]
        ports: [{containerPort: 3000}]
";

/// Runs a printed `coracle up`. The harness passes the same data directory, and keeps the process.
#[track_caller]
fn start_as_printed(machine: &mut Cluster, up: &Advice, more: &[&str]) {
    let data_dir = machine.data_dir().display().to_string();
    assert_eq!(up.arguments(), ["up", "--data-dir", &data_dir]);
    machine.start(more);
}

/// Waits until `status` prints a command, and returns all that it printed.
#[track_caller]
fn status_with(machine: &User, beginning: &str) -> String {
    eventually(&format!("status prints `{beginning}`"), || {
        let status = machine.coracle(&["status"]);
        if status.stdout.contains(beginning) {
            Ok(status.stdout)
        } else {
            Err(status)
        }
    })
}

/// Follows `status` to `why`, and returns what that says before it advises any deletion.
fn explanation(machine: &User) -> String {
    let status = machine.coracle(&["status"]).stdout;
    if !status.contains("More: coracle why") {
        return status;
    }
    let mut text = Advice::at(&status, "More: coracle why").run(machine).stdout;
    text.truncate(text.find("kubectl delete").unwrap_or(text.len()));
    text
}

fn advised_restore(machine: &User) -> Advice {
    Advice::awaited(|| explanation(machine), " --from BACKUP")
}

/// A backup and its passphrase, stored separately from all machines.
struct Backup {
    place: User,
    /// The output of `snapshot save`.
    message: String,
}

impl Backup {
    #[track_caller]
    fn save(machine: &User) -> Self {
        let place = User::new();
        place.write("passphrase", "correct horse battery");
        let command = format!(
            "snapshot save {0}/backup --passphrase-file {0}/passphrase",
            place.directory().display()
        );
        let message = machine
            .coracle(&command.split(' ').collect::<Vec<_>>())
            .ok();
        Self { place, message }
    }

    /// Runs the advised restore of a claim, with this backup in place of the word `BACKUP`.
    #[track_caller]
    fn restore_claim(&self, machine: &User) {
        let place = self.place.directory().display();
        advised_restore(machine)
            .fill("BACKUP", &format!("{place}/backup"))
            .with(&format!("--passphrase-file {place}/passphrase"))
            .run(machine)
            .ok();
    }
}

/// Waits until the cluster has exactly these nodes, every pod of the Deployment responds, and
/// `status` reports no problem.
#[track_caller]
fn until_healthy(machine: &User, nodes: &[&str]) {
    eventually("the Deployment runs on the remaining nodes", || {
        let found = machine.names("nodes");
        let pods = machine.names("pods?labelSelector=app=web");
        let answers = |pod: &String| machine.read(&format!("pods/{pod}:3000/proxy/")).code == 200;
        let status = machine.coracle(&["status"]).stdout;
        let is_healthy = found == nodes
            && pods.len() == 4
            && pods.iter().all(answers)
            && !status.contains("coracle why");
        if is_healthy {
            Ok(())
        } else {
            Err(format!("{found:?} {pods:?}\n{status}"))
        }
    });
}

fn the_printed_commands_bring_the_data_back_after_losing_a_machine_the_majority_and_everything() {
    let [mut a, mut b, mut c] =
        machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let mut shed = worker(&a, "shed");
    let orders = Notes::start(&a, "orders", "c");
    let photos = Notes::start(&a, "photos", "shed");
    a.apply(WEB);
    until_healthy(&a, &["a", "b", "c", "shed"]);
    orders.add(&a, "monday");
    let monday = Backup::save(&a);

    // One machine is lost, with the only copy of a claim.
    c.kill();
    advised_restore(&a);
    let removal =
        Advice::awaited(|| explanation(&a), "so that the pods are replaced").with("--yes");
    eventually("the others have a leader", || {
        Some(removal.run(&a))
            .filter(|ran| ran.code == Some(0))
            .ok_or(&removal)
    });
    monday.restore_claim(&a);
    orders.until_served(&a, &["monday"]);
    until_healthy(&a, &["a", "b", "shed"]);
    assert_eq!(a.field("pod/orders-0", "/spec/nodeName"), "a");
    orders.add(&a, "tuesday");
    let tuesday = Backup::save(&a);
    photos.add(&a, "in-no-backup");

    // Quorum is lost, again along with that claim. The worker survives.
    a.kill();
    let status = status_with(&b, "coracle recover");
    Advice::at(&status, "    coracle down --yes").run(&b).ok();
    b.wait_for_exit();
    let recover = Advice::at(&status, "    coracle recover");
    let unconfirmed = recover.run(&b).fails();
    assert!(
        unconfirmed.contains("default/orders (on a)") && unconfirmed.contains("pass --yes"),
        "{unconfirmed}"
    );
    let recovered = recover.with("--yes").run(&b).ok();
    start_as_printed(&mut b, &Advice::at(&recovered, "Start it: coracle up"), &[]);
    tuesday.restore_claim(&b);
    orders.until_served(&b, &["monday", "tuesday"]);
    photos.until_served(&b, &["in-no-backup"]);
    until_healthy(&b, &["b", "shed"]);
    // Only a worker that follows the recovered cluster starts a new pod.
    b.delete("pod/photos-0");
    photos.until_served(&b, &["in-no-backup"]);
    orders.add(&b, "wednesday");
    let wednesday = Backup::save(&b);

    // All machines are lost.
    b.kill();
    shed.kill();
    let mut new = Cluster::not_started();
    let restored = Advice::at(&wednesday.message, "If all members are lost:")
        .fill("DIR", &new.data_dir().display().to_string())
        .run(&new)
        .ok();
    let listen = format!("{}:0", new.ip());
    let up = Advice::at(&restored, "Start it: coracle up");
    start_as_printed(&mut new, &up, &["--name", "new", "--listen", &listen]);
    orders.until_served(&new, &["monday", "tuesday", "wednesday"]);
    photos.until_served(&new, &["in-no-backup"]);
    until_healthy(&new, &["new"]);
}

fn a_recovered_member_has_no_power_over_the_majority_or_its_worker() {
    let [a, mut b, mut laptop] =
        machines::three([&["--name", "a"], &["--name", "b"], &["--name", "laptop"]]);
    let mut shed = worker(&a, "shed");
    a.import("unused", "(module)");
    let diary = Notes::start(&a, "diary", "laptop");
    let photos = Notes::start(&a, "photos", "shed");
    diary.add(&a, "monday");
    laptop.signal("INT");
    eventually("the majority accepts a later write", || {
        Some(a.try_create("configmap/later", json!({})))
            .filter(|response| matches!(response.code, 201 | 409))
            .ok_or("refused")
    });
    let warnings = laptop
        .coracle(&["recover", "--force-new-cluster", "--data-dir", "data"])
        .fails();
    assert!(
        warnings.contains("import them again") && warnings.contains("library/unused"),
        "{warnings}"
    );
    laptop
        .coracle(&[
            "recover",
            "--force-new-cluster",
            "--yes",
            "--data-dir",
            "data",
        ])
        .ok();
    laptop.start(&[]);
    let status = status_with(&a, "separate cluster");
    assert!(!status.contains("--delete-data"), "{status}");

    // A starting member has no leader yet, and a starting worker does not follow a member yet.
    b.signal("KILL");
    b.start(&[]);
    status_with(&b, "separate cluster");
    shed.signal("KILL");
    shed.start(&[]);
    a.delete("pod/photos-0");
    photos.until_served(&a, &[]);
    // The worker runs its pod for the majority, and never confirms an end to the laptop.
    laptop.coracle(&["members", "remove", "shed", "--yes"]).ok();
    eventually("the worker is refused", || {
        Some(shed.output())
            .filter(|output| output.contains("separate cluster"))
            .ok_or_else(|| shed.output())
    });
    a.delete("pod/photos-0");
    photos.until_served(&a, &[]);
    b.read("configmap/later").ok();

    // Following the messages, the user resolves the split and brings the laptop back with its
    // files.
    laptop.signal("INT");
    let removal = Advice::at(&status, "This cluster has its majority. To keep it");
    removal.with("--yes").run(&a).ok();
    let hint = a.coracle(&["why", "pvc/diary"]).ok();
    assert!(
        hint.contains("rename its data directory") && hint.contains("join again as laptop"),
        "{hint}"
    );
    fs::rename(laptop.data_dir(), laptop.path("old")).unwrap();
    let again = a.joined(&machines::token(&a), &["--name", "laptop"]);
    fs::rename(laptop.path("old/volumes"), again.data_dir().join("volumes")).unwrap();
    diary.until_served(&a, &["monday"]);
}

fn a_worker_stays_with_a_majority_that_outlived_a_recovery_and_is_then_switched_off() {
    let [mut a, mut b, mut laptop] =
        machines::three([&["--name", "a"], &["--name", "b"], &["--name", "laptop"]]);
    let mut shed = worker(&a, "shed");
    let photos = Notes::start(&a, "photos", "shed");
    photos.add(&a, "monday");
    laptop.signal("INT");
    let recover = "recover --force-new-cluster --yes --data-dir data";
    laptop.coracle(&recover.split(' ').collect::<Vec<_>>()).ok();
    laptop.start(&[]);
    until_printed(&shed, "this worker stays with");

    // The worker remembers this across a restart.
    a.kill();
    b.kill();
    shed.kill();
    shed.begin(program(shed.directory()), &["up"]);
    until_printed(&shed, "this worker does not follow laptop");
    let again = Advice::at(&shed.output(), "or, if they are lost for good, run");
    a.begin(program(a.directory()), &["up"]);
    b.start(&[]);
    a.until_up();
    a.delete("pod/photos-0");
    photos.until_served(&a, &["monday"]);

    // If quorum is lost after all, the worker joins the recommended second recovery.
    a.kill();
    b.kill();
    laptop.signal("INT");
    let again = again.with("--yes --data-dir data");
    again.run(&laptop).ok();
    laptop.start(&[]);
    laptop.delete("pod/photos-0");
    photos.until_served(&laptop, &["monday"]);
}

#[track_caller]
fn until_printed(machine: &Cluster, words: &str) {
    eventually(&format!("the member prints `{words}`"), || {
        let output = machine.output();
        if output.contains(words) {
            Ok(())
        } else {
            Err(output)
        }
    });
}
