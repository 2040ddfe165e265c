//! Before a cutover or rollback: what logical replication does not replicate is carried over, and both versions are compared.

use super::target::Target;
use crate::node::auxiliary::Auxiliary;
use matriarch_core::cluster::{Failure, transient};
use matriarch_postgres::{Database, Schemas, Session};

/// What both versions held when they were found equal.
pub(super) struct Compared {
    /// The objects of the primary and of its target instance.
    schemas: (Schemas, Schemas),
    /// The tables that are not published, by their databases.
    pub(super) unpublished: Vec<(String, String)>,
}

impl Compared {
    /// Fails if an object has changed in one of the versions since then.
    pub(super) async fn require_unchanged(&self, old: &Session, new: &Session) -> Result<(), Failure> {
        let old = old.contents();
        let new = new.contents();
        let (old_change, new_change) = tokio::try_join!(
            old.change_since(&self.schemas.0),
            new.change_since(&self.schemas.1)
        )?;
        old_change.or(new_change).map_or(Ok(()), |change| {
            Err(transient!(
                "{change} after the versions were compared. Hint: suspend the job that does this, and \
                 repeat the command"
            ))
        })
    }
}

impl Target {
    /// Gives the target instance the primary's owners, and fails if the schemas differ even so. Returns the primary's.
    pub(super) async fn compare(&self, instance: &Auxiliary) -> Result<Schemas, Failure> {
        let old = self.session.contents();
        let new = instance.ops.session.contents();
        let wanted = old.schemas().await?;
        new.create_roles_of(&old).await?;
        let present = new.adopt_owners(&wanted).await?;
        old.require_equal(
            &wanted,
            &new,
            &present,
            (self.upgrade.serving, self.upgrade.target),
        )
        .await?;
        Ok(wanted)
    }

    /// Makes the target instance equal to the primary in everything but roles and sequences.
    pub(super) async fn carry_over(
        &self,
        instance: &Auxiliary,
        databases: &[Database],
    ) -> Result<Compared, Failure> {
        let old = self.session.contents();
        let new = instance.ops.session.contents();
        let wanted = self.compare(instance).await?;
        let unpublished = old.unpublished(databases).await?;
        self.session
            .replication()
            .await_copy(super::cutover::CATCH_UP)
            .await?;
        old.require_same_template(&new).await?;
        new.empty_unlogged(databases).await?;
        new.adopt_rows(&old, &unpublished).await?;
        new.adopt_views(&old, &wanted).await?;
        let present = new.schemas().await?;
        old.require_equal(
            &wanted,
            &new,
            &present,
            (self.upgrade.serving, self.upgrade.target),
        )
        .await?;
        Ok(Compared {
            schemas: (wanted, present),
            unpublished,
        })
    }
}
