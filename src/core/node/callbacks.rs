//! Which of the operator's callbacks is due when the state of the local PostgreSQL changes.

use crate::cluster::Role;
use crate::decide::duty::Process;

/// What clients find on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Down,
    /// A primary of this cluster.
    Primary,
    Replica,
    /// The leader of a standby cluster.
    StandbyLeader,
}

impl Service {
    fn role(self) -> Role {
        match self {
            Self::Primary => Role::Primary,
            Self::StandbyLeader => Role::StandbyLeader,
            _ => Role::Replica,
        }
    }
}

/// A callback: the action and the role with which it is run.
pub(super) type Callback = (&'static str, Role);

/// The state that was last reported by callbacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Callbacks {
    service: Option<Service>,
    /// The service when PostgreSQL was last up.
    last: Option<Service>,
    /// Whether this node is stopping PostgreSQL, so that its end is no crash.
    stopping: bool,
    /// Whether it is stopped for a restart.
    restarting: bool,
    /// Whether a former primary was reported as demoted because it did not start.
    demoted: bool,
}

impl Callbacks {
    /// Records what runs; `leads`: it is a verified primary, or the leader of a standby cluster. Returns the callback that is due.
    pub(super) fn update(&mut self, process: Process, runs_epoch: bool, leads: bool) -> Option<Callback> {
        let service = match process {
            Process::Down | Process::Ending => Service::Down,
            Process::Up(Some(Role::Primary)) if leads => Service::Primary,
            Process::Up(Some(Role::Replica)) if leads && !runs_epoch => Service::StandbyLeader,
            Process::Up(Some(Role::Replica)) if !runs_epoch => Service::Replica,
            // Between two roles: reported when the change is complete.
            Process::Up(_) => return None,
        };
        self.now(service)
    }

    /// Records the present service; returns the callback that is due.
    fn now(&mut self, service: Service) -> Option<Callback> {
        let before = self.service.replace(service);
        if before == Some(service) {
            return None;
        }
        let due = match (before.unwrap_or(Service::Down), service) {
            (Service::Down, Service::Down) => None,
            (was, Service::Down) => {
                // A requested restart is one event, reported when it is complete. A crash is not reported.
                (self.stopping && !self.restarting).then_some(("on_stop", was.role()))
            }
            (Service::Down, up) => {
                let demoted = self.last == Some(Service::Primary) && up == Service::Replica;
                let other = demoted || (up == Service::StandbyLeader && self.last != Some(up));
                let action = match (other, self.restarting) {
                    (true, _) => "on_role_change",
                    (false, true) => "on_restart",
                    (false, false) => "on_start",
                };
                Some((action, up.role()))
            }
            (_, up) => Some(("on_role_change", up.role())),
        };
        if service == Service::Down {
            self.stopping = false;
        } else {
            self.last = Some(service);
            self.restarting = false;
            self.demoted = false;
        }
        due
    }

    /// Announces that this node stops PostgreSQL; `restarting`: to start it again.
    pub(super) fn expect_stop(&mut self, restarting: bool) {
        self.stopping = true;
        self.restarting = restarting;
    }

    /// After a failed start: a former primary is reported as demoted.
    pub(super) fn failed_start(&mut self) -> Option<Callback> {
        self.restarting = false;
        let was_primary = self.last == Some(Service::Primary);
        (was_primary && !std::mem::replace(&mut self.demoted, true))
            .then_some(("on_role_change", Role::Demoted))
    }

    /// After the unexpected end of a postmaster: if its start was never reported, the start has failed.
    pub(super) fn ended(&mut self) -> Option<Callback> {
        (self.service == Some(Service::Down))
            .then(|| self.failed_start())
            .flatten()
    }

    /// After PostgreSQL has reloaded its configuration.
    pub(super) fn reloaded(&self) -> Option<Callback> {
        let service = self.service.filter(|service| *service != Service::Down)?;
        Some(("on_reload", service.role()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `stop` and `restart` announce an end, `fails` is a failed start; `down`, `primary` and `replica` are the service then
    /// found.
    fn callbacks_of(script: &str) -> Vec<String> {
        let mut callbacks = Callbacks::default();
        let mut called = Vec::new();
        for word in script.split_whitespace() {
            let due = match word {
                "stop" | "restart" => {
                    callbacks.expect_stop(word == "restart");
                    None
                }
                "fails" => callbacks.failed_start(),
                "down" => callbacks.now(Service::Down),
                "primary" => callbacks.now(Service::Primary),
                _ => callbacks.now(Service::Replica),
            };
            called.extend(due.map(|(action, role)| format!("{action} {}", role.word())));
        }
        called
    }

    #[test]
    fn each_change_triggers_one_callback_with_patroni_arguments() {
        for (script, expected) in [
            ("down primary primary", "on_start primary"),
            ("primary", "on_start primary"),
            (
                "down replica replica primary",
                "on_start replica, on_role_change primary",
            ),
            ("replica stop down", "on_start replica, on_stop replica"),
            (
                "primary stop down replica",
                "on_start primary, on_stop primary, on_role_change replica",
            ),
            ("primary down replica", "on_start primary, on_role_change replica"),
            ("primary down primary", "on_start primary, on_start primary"),
            (
                "primary down fails fails replica down fails",
                "on_start primary, on_role_change demoted, on_role_change replica",
            ),
            (
                "primary restart down primary",
                "on_start primary, on_restart primary",
            ),
            (
                "replica restart down replica",
                "on_start replica, on_restart replica",
            ),
        ] {
            assert_eq!(callbacks_of(script).join(", "), expected, "{script}");
        }
    }
}
