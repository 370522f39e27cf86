//! `coracle status`, a one-screen overview of the cluster, and `coracle version`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle::cli::shell_word;
use coracle_routes::table::{GetStatus, ListPorts, ListVolumes};
use coracle_routes::types::StatusParameters;
use coracle_why::{
    BudgetUsage, HealthSummary, Machine, Members, Overview, Role, UnhealthyObject, relative,
};
use indicatif::HumanBytes;

use super::snapshot::record;
use super::volume::replicated;
use crate::args::{ClusterSelector, Status};
use crate::connection::{self, Connection};
use crate::failure::advised;
use crate::terminal::{Tone, columns, paint, print_documents, print_line};

/// The maximum number of node ports shown.
const PORTS_SHOWN: usize = 8;
/// The maximum number of replicated volumes shown.
const VOLUMES_SHOWN: usize = 8;
/// A disk gets a warning if its free space is less than its size divided by this.
const DISK_LOW_DIVISOR: u64 = 20;
/// How long `version` waits for a cluster.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(status: Status) -> Result<()> {
    let connection = connection::connect(&status.selector).await?;
    let parameters = StatusParameters {
        namespace: status.namespace.unwrap_or_default(),
    };
    let response = connection.call_unchecked(GetStatus, &parameters, &()).await;
    let what = || format!("no status from {}", connection.server());
    let response = response
        .with_context(what)
        .map_err(|error| advised(error, "`coracle up` starts a member"))?;
    connection::check(&response).with_context(what)?;
    if let Some(output) = status.output {
        // Print the raw JSON, because a newer member may report fields that this binary does not
        // know.
        print_documents(output, &[serde_json::from_slice(response.body())?]);
        return Ok(());
    }
    let Overview {
        now,
        version,
        created,
        members,
        machine,
        nodes,
        pods,
        failing,
        claim_risks,
        services,
        unread,
    } = connection::decode::<GetStatus>(response)?;
    let created = created
        .map(|created| format!(", created {}", relative(&created, &now)))
        .unwrap_or_default();
    section(
        "Cluster",
        [format!(
            "Coracle {version} at {}{created}",
            connection.server()
        )],
    );
    section(
        "Members",
        members
            .iter()
            .flat_map(|members| member_lines(members, machine.as_ref(), &now)),
    );
    let health = |summary| health_lines(&connection, summary);
    section("Nodes", nodes.iter().flat_map(health));
    section("Pods", pods.iter().flat_map(health));
    let failures = cause_lines(&connection, &failing).map(|line| paint(Tone::Bad, &line));
    section("Failing", failures);
    section("Volumes", volume_lines(&connection, &claim_risks).await);
    section(
        "Backups",
        record::status_lines(&connection, members.as_ref(), &now).await,
    );
    // If the caller lacks permission to list open ports, show all addresses.
    let open = connection.call(ListPorts, &(), &()).await.ok();
    let ports = services.iter().take(PORTS_SHOWN).map(|port| {
        let name = format!("{}/{}", port.namespace, port.name);
        if port.protocol == "TCP"
            && open
                .as_ref()
                .is_some_and(|open| !open.tcp.contains(&port.port))
        {
            return [
                name,
                format!(
                    "this member has not opened port {}; another program may be using it",
                    port.port
                ),
            ];
        }
        let scheme = if port.protocol == "TCP" {
            "http"
        } else {
            "udp"
        };
        [
            name,
            format!("{scheme}://{}:{}", connection.host(), port.port),
        ]
    });
    let more = (services.len() > PORTS_SHOWN)
        .then(|| "`kubectl get services -A` shows the others.".to_owned());
    section(
        "Services",
        columns(&ports.collect::<Vec<_>>()).into_iter().chain(more),
    );
    if let Some(machine) = &machine {
        section("Data", [disk(machine)]);
        section("Store", store(machine));
        let budgets: Vec<_> = machine.budgets.iter().map(budget_row).collect();
        section("Budgets", columns(&budgets));
        let expiries = machine.certificates.iter().map(|certificate| {
            let name = &certificate.name;
            format!("{name} expires {}", relative(&certificate.expires, &now))
        });
        section("Certificates", [expiries.collect::<Vec<_>>().join(", ")]);
    }
    section("Not read", unread);
    if let Some(members) = members.filter(|members| !members.has_majority()) {
        print_quorum_advice(&members, machine.as_ref());
    }
    if let Some(first) = [&pods, &nodes]
        .into_iter()
        .flatten()
        .find_map(|summary| summary.unhealthy.first())
        .or(failing.first())
    {
        print_line(&format!(
            "\nMore: coracle why {}{}",
            first.subject,
            scope(&connection, first)
        ));
    }
    Ok(())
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
    print_line(&format!("    coracle down --data-dir {directory}"));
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

fn member_lines(members: &Members, machine: Option<&Machine>, now: &str) -> Vec<String> {
    let rows = members.items.iter().map(|member| {
        let remark = match (&member.unreachable_since, machine) {
            (Some(since), _) if member.was_shut_down => {
                format!("shut down {}", relative(since, now))
            }
            (Some(since), _) => format!("lost {}", relative(since, now)),
            (None, Some(machine)) if member.id == members.own => {
                format!("this member, started {}", relative(&machine.started, now))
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

/// Returns the copies of the replicated volumes, if the caller may list them, and then the risks.
async fn volume_lines(connection: &Connection, risks: &[String]) -> Vec<String> {
    let list = connection.call(ListVolumes, &(), &()).await;
    let volumes = list.unwrap_or_default().volumes;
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
    let line = format!(
        "{directory}, {} of {} free",
        HumanBytes(free),
        HumanBytes(all)
    );
    if free < all / DISK_LOW_DIVISOR {
        paint(Tone::Bad, &format!("{line}: the disk is nearly full"))
    } else {
        line
    }
}

fn store(machine: &Machine) -> Option<String> {
    let quota = machine.store_quota_bytes?;
    let line = format!(
        "{} of {} used",
        HumanBytes(machine.store_bytes),
        HumanBytes(quota)
    );
    let remedy = "full; raise `coracle settings --store-quota`, or delete objects";
    Some(if machine.store_bytes < quota {
        line
    } else {
        paint(Tone::Bad, &format!("{line}: {remedy}"))
    })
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
        Some(format!(
            "Kubernetes {} at {}",
            response["gitVersion"].as_str()?,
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
