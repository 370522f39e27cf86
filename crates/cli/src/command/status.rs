//! `coracle status`, which prints a member's overview of the cluster and exits with its verdict, and
//! `coracle version`.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use coracle::cli::shell_word;
use coracle_base::human_duration;
use coracle_routes::table::GetStatus;
use coracle_routes::types::StatusParameters;
use coracle_why::time::relative;
use coracle_why::{
    BackupState, Backups, BudgetUsage, ClusterAddress, HealthSummary, Machine, Members, Overview,
    Role, Section, UnhealthyObject, VolumeRecord, WorkloadFailover, WorkloadRisk,
};
use indicatif::HumanBytes;

use crate::args::{ClusterSelector, Status};
use crate::connection::{self, Connection};
use crate::failure::{WithExitCode, advised};
use crate::replicated;
use crate::terminal::{Tone, columns, note, paint, print_documents, print_line};

/// The maximum number of node ports shown.
const PORTS_SHOWN: usize = 8;
/// The maximum number of replicated volumes shown.
const VOLUMES_SHOWN: usize = 8;
/// The maximum number of risks shown without `--all`, and of workloads for each.
const RISKS_SHOWN: usize = 8;
const SUBJECTS_SHOWN: usize = 3;
/// Codes 1 and 2 mean that there is no status, and that the arguments are invalid.
const NEEDS_ATTENTION: WithExitCode = WithExitCode {
    code: 3,
    message: "the cluster needs attention",
};
/// How long `version` waits for a cluster.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(status: Status) -> Result<()> {
    let connection = connection::connect(&status.selector).await?;
    let parameters = StatusParameters {
        namespace: status.namespace.clone().unwrap_or_default(),
    };
    let preferred = connection.server();
    let response = connection.call_unchecked(GetStatus, &parameters, &()).await;
    let what = || format!("no status from {}", connection.server());
    let response = response
        .with_context(what)
        .map_err(|error| advised(error, "`coracle up` starts a member"))?;
    connection::check(&response).with_context(what)?;
    // Otherwise, the user would take the other member's details for those of this machine.
    if connection.server() != preferred {
        note(&format!(
            "warning: {preferred} does not respond, so this is the status of another member. \
             If the member has stopped, run `coracle up` on its machine."
        ));
    }
    if let Some(output) = status.output {
        // Print the raw JSON, because a newer member may report fields that this binary does not
        // know.
        print_documents(output, &[serde_json::from_slice(response.body())?]);
    }
    let overview = connection::decode::<GetStatus>(response)?;
    if status.output.is_none() {
        print(&connection, &status, &overview);
    }
    if !overview.needs_attention {
        return Ok(());
    }
    let problems = overview.problems.iter();
    let mut sections: Vec<String> = problems.map(|it| it.section.to_string()).collect();
    sections.dedup();
    Err(anyhow!("see {}", sections.join(", ")).context(NEEDS_ATTENTION))
}

/// One namespace may use only a share of a budget, so it runs short well before the limit.
fn is_short(budget: &BudgetUsage) -> bool {
    budget.waiting > 0 || budget.used > budget.limit / 2
}

fn print(connection: &Connection, status: &Status, overview: &Overview) {
    let Overview {
        version,
        address,
        nodes,
        pods,
        failing,
        ..
    } = overview;
    let members = overview.members.as_ref();
    let machine = overview.machine.as_ref();
    // In the other sections, the details already say what is wrong.
    let with_problems = |title: Section, mut lines: Vec<String>| {
        let problems = overview.problems.iter().filter(|it| it.section == title);
        lines.extend(problems.map(|problem| paint(Tone::Bad, &problem.message)));
        section(&title.to_string(), lines);
    };
    let now = overview.now;
    let created = overview.created;
    let created = created.map(|created| format!(", created {}", relative(created, now)));
    section(
        "Cluster",
        [format!(
            "Coracle {version} at {}{}",
            connection.server(),
            created.unwrap_or_default()
        )],
    );
    with_problems(Section::Address, address_lines(address, members));
    if let Some(members) = members {
        section("Members", member_lines(members, machine, now));
    }
    let health = |summary| health_lines(connection, summary);
    section("Nodes", nodes.iter().flat_map(health));
    section("Pods", pods.iter().flat_map(health));
    let failures = cause_lines(connection, failing).map(|line| paint(Tone::Bad, &line));
    section("Failing", failures);
    let risks = risk_lines(connection, status, &overview.workload_risks);
    section("At risk", risks);
    let failovers = failover_lines(connection, status, &overview.failovers);
    section("Failover", failovers);
    let volumes = overview.volumes.as_deref().unwrap_or_default();
    section("Volumes", volume_lines(volumes, &overview.claim_risks));
    if let Some(backups) = &overview.backups {
        with_problems(Section::Backups, backup_lines(backups, now));
    }
    let host = address.address.as_deref().unwrap_or(connection.host());
    let services = &overview.services;
    let ports = services.iter().take(PORTS_SHOWN).map(|port| {
        let name = format!("{}/{}", port.namespace, port.name);
        if port.is_closed {
            return [name, format!("port {}: see Failing", port.port)];
        }
        let scheme = if port.protocol == "TCP" {
            "http"
        } else {
            "udp"
        };
        [name, format!("{scheme}://{host}:{}", port.port)]
    });
    let more = (services.len() > PORTS_SHOWN)
        .then(|| "`kubectl get services -A` shows the others.".to_owned());
    section(
        "Services",
        columns(&ports.collect::<Vec<_>>()).into_iter().chain(more),
    );
    if let Some(machine) = machine {
        with_problems(Section::Data, vec![disk(machine)]);
        with_problems(Section::Store, Vec::from_iter(store(machine)));
        let budgets: Vec<_> = machine
            .budgets
            .iter()
            .filter(|budget| status.all || is_short(budget))
            .map(budget_row)
            .collect();
        section("Budgets", columns(&budgets));
        let expiries = machine.certificates.iter().map(|certificate| {
            let name = &certificate.name;
            format!("{name} expires {}", relative(certificate.expires, now))
        });
        let expiries = expiries.collect::<Vec<_>>().join(", ");
        with_problems(Section::Certificates, vec![expiries]);
    }
    section("Not read", overview.unread.iter().cloned());
    if let Some(members) = members.filter(|members| !members.has_majority()) {
        print_quorum_advice(members, machine);
    }
    if let Some(first) = [pods, nodes]
        .into_iter()
        .flatten()
        .find_map(|summary| summary.unhealthy.first())
        .or(failing.first())
    {
        print_line(&format!(
            "\nMore: coracle why {}{}",
            first.subject,
            scope(connection, first)
        ));
    }
}

fn address_lines(cluster: &ClusterAddress, members: Option<&Members>) -> Vec<String> {
    let mut members = members.iter().flat_map(|members| &members.items);
    let holder = members.find(|member| Some(member.id) == cluster.holder);
    let shared = cluster.address.iter().map(|address| match holder {
        Some(holder) => format!("{address}, held by {}", holder.name),
        None => address.clone(),
    });
    shared.chain(cluster.name.clone()).collect()
}

fn backup_lines(backups: &Backups, now: SystemTime) -> Vec<String> {
    let mut lines = Vec::new();
    if backups.state == BackupState::Active {
        lines.push(format!(
            "every {} in {} on {}, keeping {}",
            human_duration(Duration::from_secs(backups.every_seconds)),
            backups.directory,
            backups.member,
            backups.keep
        ));
    }
    if let Some(time) = backups.last_complete {
        lines.push(format!("last complete one {}", relative(time, now)));
    } else if backups.state == BackupState::Active {
        lines.push("no complete one yet".to_owned());
    }
    if let Some(data) = &backups.left_out {
        lines.push(format!("they leave out {data}"));
    }
    if let Some(lack) = &backups.awaits_upgrade {
        lines.push(format!(
            "the next complete one waits until all members are upgraded: {lack}"
        ));
    }
    lines
}

fn risk_lines(connection: &Connection, status: &Status, risks: &[WorkloadRisk]) -> Vec<String> {
    let lines = risks.iter().map(|risk| {
        let subjects = subject_list(connection, status, &risk.namespace, &risk.subjects);
        let line = format!("without {}: {subjects}: {}", risk.node, risk.cause);
        paint(Tone::Warning, &line)
    });
    first_lines(status, lines.collect())
}

fn failover_lines(
    connection: &Connection,
    status: &Status,
    failovers: &[WorkloadFailover],
) -> Vec<String> {
    let lines = failovers.iter().map(|failover| {
        let subjects = subject_list(connection, status, &failover.namespace, &failover.subjects);
        match failover.patience_seconds {
            Some(seconds) => format!("replaced after {seconds}s of silence: {subjects}"),
            None if failover.has_stand_in => format!("a stand-in within seconds: {subjects}"),
            None => format!("each pod waits for its machine: {subjects}"),
        }
    });
    first_lines(status, lines.collect())
}

/// Lists workloads of one namespace. Without `--all`, it names only the first ones.
fn subject_list(
    connection: &Connection,
    status: &Status,
    namespace: &str,
    subjects: &[String],
) -> String {
    let mut shown = subjects.to_vec();
    if !status.all && shown.len() > SUBJECTS_SHOWN {
        shown.truncate(SUBJECTS_SHOWN);
        shown.push(format!("and {} more", subjects.len() - SUBJECTS_SHOWN));
    }
    format!(
        "{}{}",
        shown.join(", "),
        connection.namespace_flag(namespace)
    )
}

fn first_lines(status: &Status, mut lines: Vec<String>) -> Vec<String> {
    if !status.all && lines.len() > RISKS_SHOWN {
        lines.truncate(RISKS_SHOWN);
        lines.push("`coracle status --all` shows the others.".to_owned());
    }
    lines
}

/// Explains how to regain quorum without losing data, and then suggests recovery as a last resort.
fn print_quorum_advice(members: &Members, machine: Option<&Machine>) {
    // A second recovery would create a third cluster. The warning about the first one already says
    // what to do.
    if members.items.iter().any(|member| member.is_separate) {
        return;
    }
    print_line(
        "\nTo regain a majority, start the missing voters or repair the network to them. No data is lost that way.",
    );
    let directory = match machine.map(|machine| &machine.data_dir) {
        Some(Some(directory)) => shell_word(Path::new(directory)),
        // An in-memory cluster has no log to recover from.
        Some(None) => return,
        // The caller lacks permission to read the machine's details.
        None => "DIR".to_owned(),
    };
    let own = members
        .items
        .iter()
        .find(|member| member.id == members.own)
        .map_or("a survivor", |own| &own.name);
    print_line(&format!(
        "If they are permanently lost, start a new cluster from {own} as a last resort. It may lack the latest writes. Run there:"
    ));
    print_line(&format!("    coracle down --yes --data-dir {directory}"));
    print_line(&format!(
        "    coracle recover --force-new-cluster --data-dir {directory}"
    ));
}

/// Prints lines with a title in front of the first one.
fn section(mut title: &str, lines: impl IntoIterator<Item = String>) {
    for line in lines {
        print_line(&format!(
            "{}{line}",
            paint(Tone::Strong, &format!("{:14}", std::mem::take(&mut title)))
        ));
    }
}

fn member_lines(members: &Members, machine: Option<&Machine>, now: SystemTime) -> Vec<String> {
    let rows = members.items.iter().map(|member| {
        let remark = match (member.unreachable_since, machine) {
            (Some(since), _) if member.was_shut_down => {
                format!("shut down {}", relative(since, now))
            }
            (Some(since), _) => format!("lost {}", relative(since, now)),
            (None, Some(machine)) if member.id == members.own => {
                format!("this member, started {}", relative(machine.started, now))
            }
            _ => String::new(),
        };
        [
            member.name.clone(),
            format!("{:?}", member.role).to_lowercase(),
            member.address.clone().unwrap_or_default(),
            remark,
        ]
    });
    let lines = columns(&rows.collect::<Vec<_>>())
        .into_iter()
        .zip(&members.items);
    let lines = lines.map(|(line, member)| {
        if member.role == Role::Unreachable {
            paint(Tone::Bad, &line)
        } else {
            line
        }
    });
    let warnings = members
        .warnings
        .iter()
        .map(|warning| paint(Tone::Warning, warning));
    lines
        .chain([members.summary.clone()])
        .chain(warnings)
        .collect()
}

/// Returns the copies of the replicated volumes, and then the risks.
fn volume_lines(volumes: &[VolumeRecord], risks: &[String]) -> Vec<String> {
    let shown = volumes.iter().take(VOLUMES_SHOWN);
    let mut lines = columns(&shown.map(replicated::row).collect::<Vec<_>>());
    if volumes.len() > VOLUMES_SHOWN {
        lines.push("`coracle volume list` shows the others.".to_owned());
    }
    lines.extend(risks.iter().map(|risk| paint(Tone::Warning, risk)));
    lines
}

fn health_lines(connection: &Connection, summary: &HealthSummary) -> Vec<String> {
    let HealthSummary {
        total,
        healthy,
        unhealthy,
        ..
    } = summary;
    if *total == 0 {
        return vec!["none".into()];
    }
    let mut lines = vec![paint(
        if healthy == total {
            Tone::Good
        } else {
            Tone::Warning
        },
        &format!("{healthy} of {total} healthy"),
    )];
    lines.extend(cause_lines(connection, unhealthy));
    let hidden = total
        .saturating_sub(*healthy)
        .saturating_sub(unhealthy.len());
    lines.extend((hidden > 0).then(|| format!("and {hidden} more")));
    lines
}

/// Returns one line for each run of objects with the same cause.
fn cause_lines(
    connection: &Connection,
    objects: &[UnhealthyObject],
) -> impl Iterator<Item = String> {
    let runs =
        objects.chunk_by(|one, next| one.cause == next.cause && one.namespace == next.namespace);
    runs.map(|alike| {
        let others = if alike.len() > 1 {
            format!(" and {} more", alike.len() - 1)
        } else {
            String::new()
        };
        format!(
            "{}{}{others}: {}",
            alike[0].subject,
            scope(connection, &alike[0]),
            alike[0].cause
        )
    })
}

/// Returns the flag that selects an object's namespace, if it has one.
fn scope(connection: &Connection, object: &UnhealthyObject) -> String {
    let namespace = object.namespace.as_deref();
    namespace.map_or_else(String::new, |name| connection.namespace_flag(name))
}

fn disk(machine: &Machine) -> String {
    let Some(directory) = &machine.data_dir else {
        return "in memory: nothing is kept".into();
    };
    let Some((free, all)) = machine.disk_free_bytes.zip(machine.disk_bytes) else {
        return directory.clone();
    };
    format!(
        "{directory}, {} of {} free",
        HumanBytes(free),
        HumanBytes(all)
    )
}

fn store(machine: &Machine) -> Option<String> {
    let quota = machine.store_quota_bytes?;
    Some(format!(
        "{} of {} used",
        HumanBytes(machine.store_bytes),
        HumanBytes(quota)
    ))
}

/// Returns a budget's resource, its use, and its largest holders.
fn budget_row(budget: &BudgetUsage) -> [String; 3] {
    let amount = |amount: u64| {
        if budget.in_bytes {
            HumanBytes(amount).to_string()
        } else {
            amount.to_string()
        }
    };
    let queue = match budget.waiting {
        0 => String::new(),
        waiting => format!(", {waiting} waiting"),
    };
    let holders = budget.holders.iter();
    let holders = holders.map(|holder| format!("{} ({})", holder.owner, amount(holder.amount)));
    [
        budget.resource.clone(),
        format!("{} of {}{queue}", amount(budget.used), amount(budget.limit)),
        holders.collect::<Vec<_>>().join(", "),
    ]
}

/// Prints this binary's version, and the cluster's if it responds.
pub(crate) async fn version(selector: &ClusterSelector) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let level = coracle::cli::FEATURE_LEVEL;
    section(
        "Client",
        [format!(
            "Coracle {version} for {}/{}, feature level {level}",
            std::env::consts::OS,
            std::env::consts::ARCH
        )],
    );
    let query = async {
        let connection = connection::connect(selector).await.ok()?;
        let response = connection.get("/version").await.ok()?;
        let version: ServerVersion = serde_json::from_value(response).ok()?;
        Some(format!(
            "Kubernetes {} at {}",
            version.git_version,
            connection.server()
        ))
    };
    let cluster = tokio::time::timeout(VERSION_TIMEOUT, query)
        .await
        .ok()
        .flatten();
    section(
        "Cluster",
        [cluster.unwrap_or_else(|| "not reachable".into())],
    );
    Ok(())
}

/// The response of `/version`.
#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServerVersion {
    git_version: String,
}
