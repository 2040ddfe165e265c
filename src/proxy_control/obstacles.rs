//! Lists what will prevent sessions from being moved, for the operator who is about to confirm a switchover.

use matriarch_postgres::Session;
use matriarch_proxy::read_effects;
use std::time::Duration;

/// The time limit for all databases together.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How many objects of one database are named.
const NAMED: usize = 10;

/// One sentence for each database of the local server in which no session can be moved, or which could not be read.
pub async fn move_obstacles(session: &Session) -> Vec<String> {
    let mut found = Vec::new();
    let reading = async {
        for database in session.open_databases().await.ok()? {
            let database = database.to_string();
            let effects =
                async { read_effects(&*session.connections.connect_to(&database).await.ok()?).await };
            let why = match effects.await.as_ref().map(|effects| effects.obstacles()) {
                Some([]) => continue,
                Some(all) => {
                    let (named, more) = all.split_at(NAMED.min(all.len()));
                    let more = if more.is_empty() {
                        String::new()
                    } else {
                        format!(" and {} more", more.len())
                    };
                    format!(
                        "the proxy cannot determine how these change session state: {}{more}",
                        named.join(", ")
                    )
                }
                None => "its functions could not be read".to_owned(),
            };
            let sentence = format!(
                "proxy sessions in database \"{database}\" will be terminated instead of moved (which does not affect clients of \
                 PgBouncer), because {why}"
            );
            found.push(matriarch_core::text::one_line(&sentence));
        }
        Some(())
    };
    if tokio::time::timeout(TIMEOUT, reading).await != Ok(Some(())) {
        found.push(
            "not all databases could be checked for functions that prevent the proxy from moving sessions"
                .to_owned(),
        );
    }
    found
}
