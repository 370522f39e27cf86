//! `coracle recover`: make a cluster of one survivor, and report which writes may be lost.

use anyhow::{Result, bail};

use crate::args::Recover;
use crate::connection;
use crate::terminal::say;

pub(crate) fn run(recover: &Recover) -> Result<()> {
    if !recover.force_new_cluster {
        bail!("pass --force-new-cluster to confirm that the other members are permanently lost");
    }
    let directory = recover.data_dir.clone().map_or_else(connection::default_data_dir, Ok)?;
    let recovered = coracle::recover(&directory, recover.member)?;
    for unreadable in &recovered.unreadable {
        say(&format!("Not usable: {unreadable}"));
    }
    say(&format!(
        "Member {} continues alone, with everything up to entry {} of term {}, made at {}.",
        recovered.member, recovered.index, recovered.term, recovered.time
    ));
    say(&format!(
        "Its commit index was {}. It keeps the later entries too, because the cluster may have acknowledged some of them.",
        recovered.commit
    ));
    say("Later writes of other members are lost. Do not restart those members with their old data.");
    super::claims::warn(
        "The only copy of these claims is on a lost member, so their pods cannot start:",
        &recovered.stranded,
    );
    if let Some(aside) = &recovered.aside {
        say(&format!("The data of the other members is now in {}.", aside.display()));
    }
    say(&format!("Revisions begin at {}: clients list again.", recovered.revision));
    say(&format!("Start it: coracle up --data-dir {}", coracle::program::shell_word(&directory)));
    Ok(())
}
