//! `completions` and `man`: generated from the definition of the command line, so that they always match it.

use crate::cli::{CliError, CommandStatus, Console};
use clap::{Args, Command};
use clap_complete::Shell;

/// Print completions for a shell, such as: matriarch completions bash > /etc/bash_completion.d/matriarch
#[derive(Args, Debug)]
pub struct Completions {
    /// Shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

/// Print the manual page, such as: matriarch man > /usr/local/share/man/man1/matriarch.1
#[derive(Args, Debug)]
pub struct Man {
    /// Print the page of this command, such as `switchover` or `member add`
    command: Vec<String>,
}

impl Completions {
    pub(crate) fn execute(
        self,
        command: Command,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut command = offered(&command);
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, console.program.as_str(), &mut script);
        console.print(&String::from_utf8_lossy(&script))?;
        Ok(CommandStatus::Success)
    }
}

/// The command without its hidden subcommands and arguments, which completion must not offer.
fn offered(command: &Command) -> Command {
    let subcommands = command.get_subcommands().filter(|command| !command.is_hide_set());
    let arguments = command.get_arguments().filter(|argument| !argument.is_hide_set());
    let mut shown = Command::new(command.get_name().to_owned())
        .args(arguments.cloned())
        .subcommands(subcommands.map(offered))
        .aliases(command.get_visible_aliases().map(str::to_owned));
    if let Some(about) = command.get_about() {
        shown = shown.about(about.clone());
    }
    if let Some(version) = command.get_version() {
        shown = shown.version(version.to_owned());
    }
    shown
}

impl Man {
    pub(crate) fn execute(
        self,
        command: Command,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let program = console.program.as_str();
        let mut found = &command;
        for name in &self.command {
            found = found
                .find_subcommand(name)
                .ok_or_else(|| CliError::Usage(format!("unknown command: {}", self.command.join(" "))))?;
        }
        let name = |between: &str| {
            [&[program.to_owned()], self.command.as_slice()]
                .concat()
                .join(between)
        };
        let command = found.clone().display_name(name("-")).bin_name(name(" "));
        let mut page = Vec::new();
        clap_mangen::Man::new(command)
            .render(&mut page)
            .map_err(CliError::Output)?;
        console.print(&String::from_utf8_lossy(&page))?;
        Ok(CommandStatus::Success)
    }
}
