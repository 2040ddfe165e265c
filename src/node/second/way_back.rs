//! Beside the primary after the switch: the old version follows the new one.
//!
//! It goes on from the slots that were made at the switch. Those stay with their node, and pg_upgrade knows only one direction; so
//! beside another primary the old version's standby is promoted, emptied, and filled by logical replication. Its schema is the right
//! one, because none has changed since the upgrade began.

use super::make::shared;
use super::pass::Pass;
use super::server::SecondServer;
use super::{Stage, control, text};
use crate::postgres::{Begin, Database, SecondData};

/// Has the server that clients used until now follow the one that they use.
pub(super) async fn turn(pass: &Pass, second: &SecondServer, databases: &[Database]) -> Result<(), String> {
    subscribe(pass, second, databases, Begin::AtSlot).await?;
    pass.note(Stage::Follows, None).map(drop)
}

/// Empties the second server, and has it copy every row from the primary.
pub(super) async fn make_anew(
    pass: &Pass,
    server: Option<&SecondServer>,
    databases: &[Database],
) -> Result<(), String> {
    let version = pass.upgrade.to;
    let Some(second) = server else {
        return Err(format!(
            "the way back is lost here, because this node has no data of PostgreSQL {version}: switch over to one that has, or \
             `matriarch upgrade finish`"
        ));
    };
    pass.second.say(format!(
        "the way back is made anew: emptying PostgreSQL {version}"
    ));
    pass.note(Stage::Emptied, None)?;
    let (first, session) = (pass.session.replication(), &second.ops.session);
    second.stop().await?;
    first.drop_upgrade_slots().await.map_err(text)?;
    first
        .drop_copy_slots(control(&second.ops.postgres).await?.system_id)
        .await
        .map_err(text)?;
    // On a timeline of its own, no other node's second server takes it for the one that it has followed.
    pass.lend_settings(&second.ops.postgres).await?;
    second.start(&pass.settings, true, None).await?;
    session.promote().await.map_err(text)?;
    second.await_role(false).await?;
    session.checkpoint().await.map_err(text)?;
    session.replication().unsubscribe_all().await.map_err(text)?;
    session.replication().drop_idle_slots().await.map_err(text)?;
    let databases = shared(second, databases).await?;
    session.contents().empty_all(&databases).await.map_err(text)?;
    first.create_upgrade_slots(&databases).await.map_err(text)?;
    subscribe(pass, second, &databases, Begin::WithCopy).await?;
    pass.note(Stage::Refilling, None).map(drop)
}

/// Whether every table has been copied; then that is noted.
pub(super) async fn is_filled(
    pass: &Pass,
    second: &SecondServer,
    databases: &[Database],
) -> Result<bool, String> {
    let session = &second.ops.session;
    let (copied, all) = session
        .replication()
        .copied_tables(databases)
        .await
        .map_err(text)?;
    pass.second.say(format!(
        "the way back is made anew: copying the rows ({copied} of {all} tables)"
    ));
    if copied < all {
        return Ok(false);
    }
    session.contents().analyze(databases).await.map_err(text)?;
    pass.note(Stage::Follows, None).map(|_| true)
}

async fn subscribe(
    pass: &Pass,
    second: &SecondServer,
    databases: &[Database],
    from: Begin,
) -> Result<(), String> {
    let (replication, conninfo) = (
        second.ops.session.replication(),
        SecondData::of(&pass.main).local_conninfo(),
    );
    replication.drop_upgrade_slots().await.map_err(text)?;
    replication
        .subscribe(databases, &conninfo, from)
        .await
        .map_err(text)
}
