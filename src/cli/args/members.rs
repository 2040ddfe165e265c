//! Selects the members that a command acts on, and prompts where the arguments do not name them.

use super::role::Role;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::{CliError, Console, Format, refused};

/// The selection on the command line.
pub(crate) struct MemberSelection<'a> {
    /// Names of members; empty selects all or prompts, see below.
    pub(crate) names: &'a [String],
    /// `--role`.
    pub(crate) role: Option<Role>,
    /// Whether the default is not all members, but the replicas and a standby leader that is named; then an empty list of names
    /// prompts for one.
    pub(crate) replicas_by_name: bool,
    /// The verb for prompts and messages.
    pub(crate) action: &'static str,
    /// `--force`: no prompts.
    pub(crate) force: bool,
}

impl MemberSelection<'_> {
    /// Prints the members and returns the selected ones in the table's order.
    pub(crate) fn resolve(
        &self,
        cluster: &Cluster,
        console: &mut Console<'_>,
    ) -> Result<Vec<Member>, CliError> {
        console.print(&cluster.table(Format::Pretty))?;
        let role = self.role.or(self.replicas_by_name.then_some(Role::Replica));
        let role = role.unwrap_or(Role::Any);
        let mut members = cluster.members();
        let is_named_leader = |member: &Member| {
            self.replicas_by_name && Role::StandbyLeader.fits(member) && self.names.contains(&member.name)
        };
        members.retain(|member| role.fits(member) || is_named_leader(member));
        if members.is_empty() && self.names.is_empty() {
            return Err(refused!(
                "cluster {} has no member to {}",
                cluster.name(),
                self.action
            ));
        }
        let mut names = self.names.to_vec();
        if !names.is_empty() {
            let is_member = |name: &String| members.iter().any(|member| member.name == *name);
            let unknown: Vec<String> = names.extract_if(.., |name| !is_member(name)).collect();
            if names.is_empty() {
                return Err(refused!("No {} among provided members", self.shown(role)));
            }
            for unknown_name in unknown {
                console.note(&format!("note: skipping {unknown_name}: no matching member"));
            }
        } else if !self.replicas_by_name {
            return Ok(members);
        } else if !self.force {
            let all: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
            let question = format!(
                "Which member do you want to {} [{}]?",
                self.action,
                all.join(", ")
            );
            let name = console.ask(&question, Some(""))?;
            if !all.contains(&name.as_str()) {
                return Err(refused!("{name} is not a member of cluster"));
            }
            names.push(name);
        }
        members.retain(|member| names.contains(&member.name));
        Ok(members)
    }

    /// A default role is quoted in the message, as patronictl quotes it.
    fn shown(&self, role: Role) -> String {
        match self.role {
            None if role == Role::Any => format!("'{role}'"),
            _ => role.to_string(),
        }
    }
}

/// Names separated by commas.
pub(crate) fn names(members: &[Member]) -> String {
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    names.join(", ")
}

/// Asks the user to confirm the action on these members.
pub(crate) fn confirm_members(
    console: &mut Console<'_>,
    force: bool,
    action: &str,
    members: &[Member],
    when: &str,
) -> Result<(), CliError> {
    if force {
        return Ok(());
    }
    let question = format!(
        "Are you sure you want to {action} members {}{when}?",
        names(members)
    );
    if console.confirm(&question)? {
        Ok(())
    } else {
        Err(refused!("Aborted {action}"))
    }
}
