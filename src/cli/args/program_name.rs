//! The name under which the program was called. Scripts written for Patroni call it `patronictl`.

use std::ffi::OsStr;
use std::path::Path;

/// The name of the program in `argv[0]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramName {
    /// `matriarch`, and any name not listed below.
    Matriarch,
    /// `patronictl`, usually a symbolic link.
    Patronictl,
}

/// How a command ended that was able to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandStatus {
    /// Everything that was asked for has been done.
    Success,
    /// A node or the user refused a part; the output says which.
    Refused,
    /// It is not known whether the request was carried out.
    Unknown,
}

impl ProgramName {
    /// Reads the name from the first argument of the process.
    pub(crate) fn of(argv0: Option<&OsStr>) -> Self {
        let stem = argv0.and_then(|name| Path::new(name).file_stem());
        if stem.is_some_and(|stem| stem == "patronictl") {
            Self::Patronictl
        } else {
            Self::Matriarch
        }
    }

    /// The name as shown in usage texts and version output.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Matriarch => "matriarch",
            Self::Patronictl => "patronictl",
        }
    }

    /// The exit code. As `patronictl` a refusal exits with 0, because its scripts parse the output instead.
    pub(crate) fn code(self, status: CommandStatus) -> u8 {
        match (self, status) {
            (Self::Matriarch, CommandStatus::Refused) => 1,
            (Self::Matriarch, CommandStatus::Unknown) => 3,
            (Self::Patronictl, CommandStatus::Unknown) => 1,
            _ => 0,
        }
    }
}

impl CommandStatus {
    pub(crate) fn from_success(success: bool) -> Self {
        if success { Self::Success } else { Self::Refused }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_name_is_derived_from_argv0() {
        for (argv0, program) in [
            ("/usr/local/bin/patronictl", ProgramName::Patronictl),
            ("patronictl.py", ProgramName::Patronictl),
            ("./matriarch", ProgramName::Matriarch),
            ("patronictl-old", ProgramName::Matriarch),
        ] {
            assert_eq!(ProgramName::of(Some(OsStr::new(argv0))), program, "{argv0}");
        }
        assert_eq!(ProgramName::of(None), ProgramName::Matriarch);
    }
}
