//! `coracle members`: lists the members with their status, and changes their roles.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::Method;
use serde_json::Value;

use super::claims;
use crate::args::{Members, MembersCommand, OneMember, Which};
use crate::connection::{
    Connection, {self},
};
use crate::kubeconfig;
use crate::terminal::{
    note, say, table, {self},
};

const PATH: &str = "/coracle/v1/members";
/// All Secrets but the join tokens, which `keys replace` ends; and how many of them a removal
/// lists.
const SECRETS: &str = "/api/v1/secrets?fieldSelector=type%21%3Dbootstrap.kubernetes.io/token";
const SECRETS_SHOWN: usize = 40;
/// The number and interval of the checks whether the other member leads.
const LOOKS: u32 = 50;
const INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run(members: Members) -> Result<()> {
    match members.command {
        None => list(&members.which).await,
        Some(MembersCommand::TransferLeader(one)) => transfer(id_of(&one).await?, &one.which).await,
        Some(MembersCommand::Remove { one, yes }) => {
            remove(id_of(&one).await?, &one.which, yes).await
        }
        Some(MembersCommand::Promote(one)) => promote(id_of(&one).await?, &one.which).await,
        Some(MembersCommand::Stop(one)) => {
            let id = id_of(&one).await?;
            let which = one.which;
            warn_of_stop(&connection::connect(&which).await?, id).await?;
            change(
                "stop",
                id,
                &which,
                &format!("member {id} did not stop"),
                |member| member["status"].is_null(),
            )
            .await?;
            say(&format!("Member {id} is stopped."));
            if let Some(hint) = switch_hint(id, &which).await {
                note(&hint);
            }
            Ok(())
        }
        Some(MembersCommand::Start(one)) => {
            let id = id_of(&one).await?;
            let which = one.which;
            change(
                "start",
                id,
                &which,
                &format!("member {id} did not start"),
                |member| !member["status"].is_null(),
            )
            .await?;
            say(&format!("Member {id} runs."));
            Ok(())
        }
    }
}

/// Advice for a user whose kubeconfig names a stopped member: kubectl, unlike this program, tries
/// no other.
async fn switch_hint(stopped: u64, which: &Which) -> Option<String> {
    let cluster = connection::entry(which).await.ok()?;
    let contexts = kubeconfig::find(&kubeconfig::path(which.kubeconfig.as_deref()).ok()?).ok()?;
    let (context, entry) = contexts
        .into_iter()
        .find(|(_, entry)| entry.ca_certificate == cluster.ca_certificate)?;
    let members = read(&Connection::to(&cluster).ok()?).await.ok()?;
    let addresses =
        members.iter().find(|member| member["id"] == stopped)?["addresses"].as_array()?;
    let is_listed = addresses
        .iter()
        .any(|address| address.as_str() == entry.server.strip_prefix("https://"));
    // The kubeconfig may reach the member by an address that the list lacks, such as loopback.
    if !is_listed && Connection::to_one(&entry).ok()?.is_alive().await {
        return None;
    }
    let other = members
        .iter()
        .find(|member| member["id"] != stopped && is_full(member) && !member["status"].is_null())?;
    Some(format!(
        "kubectl's context {context:?} uses {}, which is down. `coracle kubeconfig --server {}` switches to a member that runs.",
        entry.server, other["id"]
    ))
}

/// A number is an id; any other text is a name.
async fn id_of(one: &OneMember) -> Result<u64> {
    if let Ok(id) = one.member.parse() {
        return Ok(id);
    }
    let members = read(&connection::connect(&one.which).await?).await?;
    let id = members
        .iter()
        .find(|member| member["name"] == one.member)
        .and_then(|member| member["id"].as_u64());
    id.with_context(|| {
        format!(
            "no member is called {:?}; `coracle members` shows them",
            one.member
        )
    })
}

async fn list(which: &Which) -> Result<()> {
    let list = connection::connect(which).await?.get(PATH).await?;
    let members = list["members"].as_array().cloned().unwrap_or_default();
    if members.is_empty() {
        say(
            "The cluster has one member. Other machines can join once it listens at an address that they reach: `coracle up --listen 0.0.0.0:6443`.",
        );
        return Ok(());
    }
    let commit = members
        .iter()
        .filter_map(|member| member["status"]["commit"].as_u64())
        .max()
        .unwrap_or(0);
    let titles = [
        "ID", "NAME", "ROLE", "TERM", "COMMIT", "LAG", "VERSION", "ADDRESS",
    ]
    .map(str::to_owned);
    let rows: Vec<[String; 8]> = std::iter::once(titles)
        .chain(members.iter().map(|member| row(member, commit)))
        .collect();
    table(&rows);
    if !members
        .iter()
        .any(|member| member["status"]["role"] == "Leader")
    {
        say(
            "The cluster has no leader and accepts no writes. A majority of the voters must run and reach each other.",
        );
        say("If they are lost for good, `coracle status` shows how to recover.");
    }
    if let Some(line) = upgrade(&members, list["featureLevel"].as_u64()) {
        say(&line);
    }
    Ok(())
}

/// The note to print while members of two versions work together.
fn upgrade(members: &[Value], cluster: Option<u64>) -> Option<String> {
    let newest = members
        .iter()
        .filter_map(|member| member["featureLevel"].as_u64())
        .max()?;
    let is_older = |member: &&Value| {
        member["featureLevel"]
            .as_u64()
            .is_none_or(|level| level < newest)
    };
    let older: Vec<String> = members
        .iter()
        .filter(|member| is_full(member))
        .filter(is_older)
        .map(|member| text(&member["name"]))
        .collect();
    (cluster < Some(newest)).then(|| {
        if older.is_empty() {
            return format!("All members understand feature level {newest}, which the cluster is about to use.");
        }
        let older = older.join(", ");
        format!("The cluster uses feature level {newest} only after these members are upgraded: {older}.")
    })
}

/// Whether a member has the keys and serves the API.
pub(super) fn is_full(member: &Value) -> bool {
    member["wants"] != "Worker"
}

/// The servers of all full members.
pub(super) fn servers(members: &[Value]) -> Vec<String> {
    let first = members
        .iter()
        .filter(|member| is_full(member))
        .filter_map(|member| member["addresses"][0].as_str());
    first.map(|address| format!("https://{address}")).collect()
}

pub(super) async fn read(connection: &Connection) -> Result<Vec<Value>> {
    Ok(connection.get(PATH).await?["members"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

fn row(member: &Value, commit: u64) -> [String; 8] {
    let status = &member["status"];
    let number = |value: &Value| {
        value
            .as_u64()
            .map_or_else(|| "-".into(), |number| number.to_string())
    };
    let applied = status["applied"].as_u64();
    [
        number(&member["id"]),
        text(&member["name"]),
        if status.is_null() {
            "down".into()
        } else {
            text(&status["role"]).to_lowercase()
        },
        number(&status["term"]),
        number(&status["commit"]),
        applied.map_or_else(
            || "-".into(),
            |applied| commit.saturating_sub(applied).to_string(),
        ),
        text(&member["version"]),
        text(&member["addresses"][0]),
    ]
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or("-").to_owned()
}

async fn transfer(id: u64, which: &Which) -> Result<()> {
    let why = format!(
        "member {id} did not become the leader; `coracle members` shows whether it runs and how far it is behind"
    );
    change("transfer-leader", id, which, &why, |member| {
        member["status"]["role"] == "Leader"
    })
    .await?;
    say(&format!("Member {id} leads."));
    Ok(())
}

/// Whether a leader has a majority of running voters. A leader keeps its role for an election
/// timeout after it has lost them.
fn has_majority(members: &[Value]) -> bool {
    let runs = |id: &&Value| {
        members
            .iter()
            .any(|member| member["id"] == **id && !member["status"].is_null())
    };
    let leaders = members
        .iter()
        .map(|member| &member["status"])
        .filter(|status| status["role"] == "Leader");
    let mut groups = leaders.filter_map(|status| status["membership"]["voters"].as_array());
    groups.any(|voters| voters.iter().filter(runs).count() > voters.len() / 2)
}

/// Lists the claims that a stop destroys: a member in memory has only temporary volumes.
async fn warn_of_stop(connection: &Connection, id: u64) -> Result<()> {
    let members = read(connection).await?;
    let Some(member) = members.iter().find(|member| member["id"] == id) else {
        return Ok(());
    };
    let is_in_memory =
        |status: Value| status["machine"].is_object() && status["machine"]["dataDir"].is_null();
    // Without a majority a list would only wait.
    if has_majority(&members) {
        let claims = claims::local(connection, member["name"].as_str()).await;
        if !claims.is_empty()
            && connection
                .get("/coracle/v1/status?namespace=default")
                .await
                .is_ok_and(is_in_memory)
        {
            claims::warn(
                "The member is in memory, so its stop destroys the files of these claims:",
                &claims,
            );
        }
    }
    Ok(())
}

/// Lists the claims and pods that a removal puts at risk. Returns whether there are any.
async fn warn_of_removal(connection: &Connection, id: u64) -> Result<bool> {
    let members = read(connection).await?;
    let Some(member) = members.iter().find(|member| member["id"] == id) else {
        return Ok(false);
    };
    let node = text(&member["name"]);
    let heading = format!(
        "The only copy of these claims is on {node}. After the removal their pods cannot start:"
    );
    let has_claims = claims::warn(&heading, &claims::local(connection, Some(&node)).await);
    if !member["status"].is_null() {
        if has_claims {
            note(
                "To keep them available, move each one first: coracle volume move CLAIM -n NAMESPACE --to NODE",
            );
        }
        return Ok(has_claims);
    }
    let running = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
    let path = format!(
        "/api/v1/pods?fieldSelector={}",
        connection::encode(&running)
    );
    let pods = claims::items(connection, &path, "pods").await;
    let pods: Vec<String> = pods
        .iter()
        .filter_map(|pod| claims::name(&pod["metadata"]))
        .collect();
    let heading = format!(
        "{node} does not answer. If it is only cut off, these pods keep running there beside their replacements. Switch it off first:"
    );
    Ok(claims::warn(&heading, &pods) || has_claims)
}

async fn remove(id: u64, which: &Which, yes: bool) -> Result<()> {
    let connection = connection::connect(which).await?;
    // The removal destroys no file, so a script may go on after the warnings.
    if warn_of_removal(&connection, id).await?
        && !yes
        && std::io::stdin().is_terminal()
        && !terminal::ask(&format!("Remove member {id} permanently?"))
    {
        bail!("nothing was done");
    }
    // The removal may revoke this command's own token.
    let secrets = claims::items(&connection, SECRETS, "Secrets").await;
    let removal = ask(&connection, "remove", id).await?;
    if removal["isNodeDeleted"] == false {
        note(
            "Its Node or some of its pods are not deleted yet. The members keep trying, and log any refusal.",
        );
    }
    let is_done = if removal["revokesClient"] == true {
        note("This command used the member's own token, which is revoked now.");
        true
    } else {
        has_left(&connection, id).await?
    };
    if is_done {
        say(&format!("Member {id} is removed."));
    } else {
        say(&format!(
            "Member {id} will be removed as soon as a majority of the voters runs."
        ));
    }
    for token in removal["revokedTokens"]
        .as_array()
        .into_iter()
        .flatten()
        .map(text)
    {
        note(&format!(
            "Join token {token} is revoked, because the member created it or joined with it."
        ));
    }
    if removal["hasKeys"] == true {
        note(
            "The machine's disk has the cluster's keys. If it is lost or not yours any more, run on a member: coracle keys replace",
        );
        let mut names: Vec<String> = secrets
            .iter()
            .filter_map(|secret| claims::name(&secret["metadata"]))
            .collect();
        let more = names.split_off(names.len().min(SECRETS_SHOWN)).len();
        if more > 0 {
            names.push(format!(
                "and {more} more: kubectl get secrets --all-namespaces"
            ));
        }
        claims::warn(
            "It also has a copy of these Secrets. Change their values afterwards:",
            &names,
        );
    }
    let used: Vec<String> = removal["secrets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(text)
        .collect();
    claims::warn(
        "The worker's pods used these Secrets. If the machine is lost, change their values:",
        &used,
    );
    Ok(())
}

/// Waits until the Raft group lacks a member; false if that takes too long.
async fn has_left(connection: &Connection, id: u64) -> Result<bool> {
    for _ in 0..LOOKS {
        let members = read(connection).await?;
        let group = members
            .iter()
            .map(|member| &member["status"]["membership"])
            .find(|group| group.is_object());
        let lists =
            ["voters", "learners", "outgoing"].map(|list| group.map(|group| group[list].clone()));
        let holds = |list: &Option<Value>| {
            list.iter()
                .filter_map(Value::as_array)
                .flatten()
                .any(|member| *member == id)
        };
        if group.is_some() && !lists.iter().any(holds) {
            return Ok(true);
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(false)
}

async fn promote(id: u64, which: &Which) -> Result<()> {
    let connection = connection::connect(which).await?;
    ask(&connection, "promote", id).await?;
    for _ in 0..LOOKS * 2 {
        let members = read(&connection).await?;
        let groups = members
            .iter()
            .map(|member| &member["status"]["membership"]["voters"]);
        if let Some(voters) = groups
            .filter_map(Value::as_array)
            .find(|voters| voters.iter().any(|voter| *voter == id))
        {
            say(&format!("Member {id} votes."));
            if voters.len().is_multiple_of(2) {
                let have = voters.len();
                let survive = (voters.len() - 1) / 2;
                say(&format!(
                    "{have} voters survive the loss of {survive}, no more than {} would.",
                    have - 1
                ));
            }
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
    say(&format!(
        "Member {id} will vote as soon as it runs and has caught up."
    ));
    Ok(())
}

/// Asks for a change, and waits until the member is as wanted.
async fn change(
    what: &str,
    id: u64,
    which: &Which,
    why: &str,
    is_done: impl Fn(&Value) -> bool,
) -> Result<()> {
    let connection = connection::connect(which).await?;
    ask(&connection, what, id).await?;
    for _ in 0..LOOKS {
        // The answering member may be the one that stops.
        if let Ok(members) = read(&connection).await
            && members
                .iter()
                .any(|member| member["id"] == id && is_done(member))
        {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
    bail!("{why}")
}

async fn ask(connection: &Connection, what: &str, id: u64) -> Result<Value> {
    let path = format!("{PATH}/{what}?id={id}");
    connection
        .json(Method::POST, &path, "application/json", &Value::Null)
        .await
        .map(|(_, answer)| answer)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_leader_whose_followers_have_just_stopped_has_no_majority() {
        let leader =
            json!({"id": 1, "status": {"role": "Leader", "membership": {"voters": [1, 2, 3]}}});
        let running = |id| json!({"id": id, "status": {"role": "Follower"}});
        let stopped = |id| json!({"id": id});
        assert!(has_majority(&[
            leader.clone(),
            running(2),
            stopped(3),
            stopped(4)
        ]));
        assert!(!has_majority(&[leader, stopped(2), stopped(3), running(4)]));
    }
}
