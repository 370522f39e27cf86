//! `coracle status`, a one-screen overview of the cluster, and `coracle version`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle::program::shell_word;
use coracle::why::{Machine, Members, Overview, Role, Tally, relative};
use coracle_routes::table::{GetStatus, ListPorts};
use coracle_routes::types::StatusParameters;
use indicatif::HumanBytes;

use crate::args::{Status, Which};
use crate::connection;
use crate::terminal::{Tone, columns, data, paint, say};

/// The maximum number of node ports shown.
const PORTS_SHOWN: usize = 8;
/// A disk gets a warning if its free space is less than its size divided by this.
const DISK_LOW_PART: u64 = 20;
/// How long `version` waits for a cluster.
const VERSION_WAIT: Duration = Duration::from_secs(2);

pub(crate) async fn run(status: Status) -> Result<()> {
    let connection = connection::connect(&status.which).await?;
    let parameters = StatusParameters {
        namespace: status.namespace.unwrap_or_default(),
    };
    let response = connection.call_unchecked(GetStatus, &parameters, &()).await;
    let response = response.and_then(|response| connection::check(&response).map(|()| response));
    let response = response.with_context(|| {
        format!(
            "no status from {} (`coracle up` starts a member)",
            connection.server()
        )
    })?;
    if let Some(output) = status.output {
        // Print the raw JSON, because a newer member may report fields that this binary does not
        // know.
        data(output, &[serde_json::from_slice(response.body())?]);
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
        services,
        unread,
    } = connection::decode::<GetStatus>(response)?;
    let created = created
        .map(|created| format!(", created {}", relative(&created, &now)))
        .unwrap_or_default();
    part(
        "Cluster",
        [format!(
            "Coracle {version} at {}{created}",
            connection.server()
        )],
    );
    part(
        "Members",
        members
            .iter()
            .flat_map(|members| member_lines(members, machine.as_ref(), &now)),
    );
    part("Nodes", nodes.iter().flat_map(tally_lines));
    part("Pods", pods.iter().flat_map(tally_lines));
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
                    "this member has not opened port {}; another program may hold it",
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
    part(
        "Services",
        columns(&ports.collect::<Vec<_>>()).into_iter().chain(more),
    );
    if let Some(machine) = &machine {
        part("Data", [disk(machine)]);
        part("Store", store(machine));
        let ends = machine
            .certificates
            .iter()
            .map(|one| format!("{} ends {}", one.name, relative(&one.expires, &now)));
        part("Certificates", [ends.collect::<Vec<_>>().join(", ")]);
    }
    part("Not read", unread);
    if let Some(members) = members.filter(|members| !members.has_majority()) {
        say_how_to_regain_a_majority(&members, machine.as_ref());
    }
    if let Some(first) = [&pods, &nodes]
        .into_iter()
        .flatten()
        .find_map(|tally| tally.unwell.first())
    {
        say(&format!(
            "\nMore: coracle why {}{}",
            first.subject,
            scope(first.namespace.as_deref())
        ));
    }
    Ok(())
}

/// Prints the lossless way to regain quorum first, and recovery as the last resort.
fn say_how_to_regain_a_majority(members: &Members, machine: Option<&Machine>) {
    // A second recovery would create a third cluster. The warning about the first one already says
    // what to do.
    if members.items.iter().any(|member| member.is_separate) {
        return;
    }
    say(
        "\nTo regain a majority, start the missing voters, or repair the network to them. That loses nothing.",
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
    say(&format!(
        "Only if they are lost for good, make a new cluster of {own}. It may lack the last writes. Run there:"
    ));
    say(&format!("    coracle down --data-dir {directory}"));
    say(&format!(
        "    coracle recover --force-new-cluster --data-dir {directory}"
    ));
}

/// Prints lines with a title in front of the first one.
fn part(mut title: &str, lines: impl IntoIterator<Item = String>) {
    for line in lines {
        say(&format!(
            "{}{line}",
            paint(Tone::Strong, &format!("{:14}", std::mem::take(&mut title)))
        ));
    }
}

fn member_lines(members: &Members, machine: Option<&Machine>, now: &str) -> Vec<String> {
    let rows = members.items.iter().map(|member| {
        let remark = match (&member.away_since, machine) {
            (Some(since), _) => format!("lost {}", relative(since, now)),
            (None, Some(machine)) if member.id == members.own => {
                format!("answers here, started {}", relative(&machine.started, now))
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
        if member.role == Role::Away {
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

fn tally_lines(tally: &Tally) -> Vec<String> {
    let Tally {
        total,
        well,
        unwell,
    } = tally;
    if *total == 0 {
        return vec!["none".into()];
    }
    let mut lines = vec![paint(
        if well == total {
            Tone::Good
        } else {
            Tone::Warning
        },
        &format!("{well} of {total} well"),
    )];
    for alike in
        unwell.chunk_by(|one, next| one.cause == next.cause && one.namespace == next.namespace)
    {
        let others = if alike.len() > 1 {
            format!(" and {} more", alike.len() - 1)
        } else {
            String::new()
        };
        lines.push(format!(
            "{}{}{others}: {}",
            alike[0].subject,
            scope(alike[0].namespace.as_deref()),
            alike[0].cause
        ));
    }
    let hidden = total.saturating_sub(*well).saturating_sub(unwell.len());
    lines.extend((hidden > 0).then(|| format!("and {hidden} more")));
    lines
}

/// Returns a flag such as ` -n shop`, or an empty string for the default namespace.
pub(super) fn scope(namespace: Option<&str>) -> String {
    namespace
        .filter(|namespace| *namespace != "default")
        .map(|namespace| format!(" -n {namespace}"))
        .unwrap_or_default()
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
    if free < all / DISK_LOW_PART {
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

/// Prints this binary's version, and the cluster's if it responds.
pub(crate) async fn version(which: &Which) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let level = coracle::program::FEATURE_LEVEL;
    part(
        "Program",
        [format!(
            "Coracle {version} for {}/{}, feature level {level}",
            std::env::consts::OS,
            std::env::consts::ARCH
        )],
    );
    let asked = async {
        let connection = connection::connect(which).await.ok()?;
        let answer = connection.get("/version").await.ok()?;
        Some(format!(
            "Kubernetes {} at {}",
            answer["gitVersion"].as_str()?,
            connection.server()
        ))
    };
    let cluster = tokio::time::timeout(VERSION_WAIT, asked)
        .await
        .ok()
        .flatten();
    part(
        "Cluster",
        [cluster.unwrap_or_else(|| "none answers".into())],
    );
    Ok(())
}
