//! What the tasks of the PgBouncer instances contribute to this node's report.

use matriarch_core::cluster::{Code, Condition, PgbouncerStatus, Revision};
use matriarch_core::config::SocketAddress;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Whether an instance serves its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Unknown,
    Up,
    /// It responds, but keeps clients waiting as described.
    Waiting(String),
    /// It cannot be used, as described.
    Down(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) health: Health,
    /// Why its clients do not reach the primary, although it may respond.
    pub(super) misdirected: Option<String>,
    /// Why it does not have the current access rules.
    pub(super) stale_rules: Option<String>,
    /// See [`PgbouncerStatus::answered`].
    pub(super) answered: Option<Revision>,
}

/// The state of each instance of `notify.pgbouncer`, by its address.
#[derive(Clone, Debug, Default)]
pub struct PgbouncerStates(BTreeMap<String, Instance>);

impl PgbouncerStates {
    /// The state of all together; `None` if there is none.
    pub fn summary(&self) -> Option<PgbouncerStatus> {
        let is_up = |instance: &Instance| match instance.health {
            _ if instance.misdirected.is_some() => Some(false),
            Health::Unknown => None,
            Health::Down(_) => Some(false),
            Health::Up | Health::Waiting(_) => Some(true),
        };
        Some(PgbouncerStatus {
            answered: self.0.values().map(|instance| instance.answered).min()?,
            is_up: self.0.values().map(is_up).min()?,
        })
    }

    /// Their problems, on a node that has the virtual IP or not.
    pub fn conditions(&self, has_vip: bool) -> impl Iterator<Item = Condition> {
        self.0.iter().filter_map(move |(address, instance)| {
            let condition = |code, text: &str| Condition::new(code, format!("PgBouncer at {address} {text}"));
            match (&instance.health, &instance.misdirected) {
                (Health::Down(text), _) => Some(condition(Code::PgbouncerDown, text).critical_if(has_vip)),
                (_, Some(text)) => Some(condition(Code::PgbouncerDown, text).critical_if(true)),
                (Health::Up, None) => instance.stale_rules.as_ref().map(|why| {
                    condition(
                        Code::SettingRejected,
                        &format!("does not have the rules of pg_hba.conf: {why}"),
                    )
                }),
                (Health::Unknown, None) => Some(condition(Code::NotMeasured, "has not responded yet")),
                (Health::Waiting(text), None) => Some(condition(Code::PgbouncerWaiting, text)),
            }
        })
    }
}

/// Changes the state of one instance.
#[derive(Clone)]
pub(super) struct Publisher {
    states: watch::Sender<PgbouncerStates>,
    address: String,
}

impl Publisher {
    /// Adds the instance to `states`.
    pub(super) fn new(states: &watch::Sender<PgbouncerStates>, address: &SocketAddress) -> Self {
        let publisher = Self {
            states: states.clone(),
            address: address.to_string(),
        };
        publisher.update(|_| ());
        publisher
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Instance)) {
        self.states.send_if_modified(|states| {
            let instance = states.0.entry(self.address.clone()).or_default();
            let before = instance.clone();
            change(instance);
            *instance != before
        });
    }
}
