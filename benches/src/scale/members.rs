//! Three members in three processes. One misses the creation of all pods and catches up, and then
//! leaders are killed.

use std::time::{Duration, Instant};

use coracle_api::cluster::fake_node;
use serde_json::json;

use super::fleet::Fleet;
use super::{Size, progress};
use crate::members::{Extras, kill_leader, leader, three};
use crate::{Report, Target};

const KILLS: usize = 3;

pub(super) async fn measure(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut members = three(directory.path(), &<[Extras; 3]>::default()).await?;
    let leader = leader(&members).await?;
    let mut fleet = Fleet::new(members[leader].api());
    let mut connection = fleet.api.connect().await?;
    for number in 0..nodes {
        let metadata = json!({"name": format!("fake-{number}"), "annotations": {fake_node::ANNOTATION: "fake"}});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
        connection.bytes("POST", "/api/v1/nodes", &node).await?;
    }
    let away = (leader + 1) % members.len();
    members[away].kill();
    fleet.grow(pods).await?;

    let began = Instant::now();
    members[away].start_again()?;
    fleet.api = members[away].api();
    fleet.until_ready().await?;
    let what = format!("a member that missed {pods} pods has caught up, its start included");
    report.figure(
        &what,
        began.elapsed().as_secs_f64(),
        "s",
        Target::AtMost(20.0),
    );

    let mut slowest = Duration::ZERO;
    for kill in 0..KILLS {
        let time = kill_leader(&mut members, kill).await?;
        progress(&format!("a new leader took a write after {time:.0?}"));
        slowest = slowest.max(time);
        fleet.until_ready().await?;
    }
    report.time(
        &format!("a leader is killed, a new one takes writes: slowest of {KILLS}"),
        slowest,
        Target::AtMost(1000.0),
    );
    Ok(())
}
