//! Groups the commands in `--help`, which clap cannot do by itself.

use std::fmt::Write;

const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Monitoring",
        &[
            "status", "rehearse", "list", "topology", "explain", "history", "version",
        ],
    ),
    (
        "Operation",
        &[
            "switchover",
            "failover",
            "drill",
            "restart",
            "reload",
            "reinit",
            "drain",
            "undrain",
            "pause",
            "resume",
            "flush",
        ],
    ),
    (
        "Configuration",
        &[
            "show-config",
            "edit-config",
            "rotate-passwords",
            "member",
            "remove",
        ],
    ),
    (
        "Upgrades and standby clusters",
        &[
            "upgrade",
            "site",
            "demote-cluster",
            "promote-cluster",
            "procedure",
        ],
    ),
    (
        "Installation",
        &["init", "check", "migrate", "run", "stop", "demo"],
    ),
    (
        "Backups and disaster recovery",
        &["backup", "restore", "bootstrap", "recover"],
    ),
    ("Other", &["dsn", "query", "report", "completions", "man"]),
];

/// The same command with a help text that lists its subcommands by group.
pub(super) fn grouped(command: clap::Command) -> clap::Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}:");
        for name in names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let _ = writeln!(
                template,
                "  {name:<16} {}",
                about.map(ToString::to_string).unwrap_or_default()
            );
        }
    }
    command.help_template(
        template + "\nOptions:\n{options}\n\nRun `matriarch COMMAND --help` for the options of a command.\n",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let command = crate::cli::Cli::command();
        let mut visible: Vec<_> = command
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
            .map(clap::Command::get_name)
            .collect();
        let mut listed: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }
}
