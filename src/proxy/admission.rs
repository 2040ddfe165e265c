//! Admits a client only if its server would admit it from its own address, with the same credentials (`docs/design.md`, section 6).
//!
//! ```text
//!  Evidence::read     the role and the rules, from the server that the client is routed to
//!  Admission::decide  the rule for the client's address: refuse, or send the StartupMessage
//!  Admission::verify  what the server demands of the proxy must satisfy that rule
//! ```
//!
//! The server still checks the credentials itself, so the proxy can only refuse more than the server does.

use super::access_rules::LoadedRules;
use super::error_response::Refusal;
use super::hba::{self, Attempt, Demand, Rule};
use super::messages::ProxyRole;
use super::startup::Startup;
use super::state::{ProxyState, lock};
use super::stream::Stream;
use super::superuser::{self, Failure, RoleRecord};
use ipnet::IpNet;
use matriarch_base::clock;
use matriarch_core::cluster::{Code, Condition, Endpoint, Moment};
use matriarch_core::hba::{Match, UNKNOWN_NETWORKS, host_name_matches};
use matriarch_watch::Latest;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// The interval at which the rules are read without a login. A valid file is then known before a later edit can break it.
const REFRESH: Duration = Duration::from_secs(2);
/// How long the rules of a running server may be unreadable before that is reported, in milliseconds.
const UNREADABLE_MS: u64 = 5_000;
/// How long a rule is reported after it has last caused a refusal, in milliseconds; and how many are.
const REPORTED: (u64, usize) = (600_000, 5);
/// The interval at which the proxy's own login is tried again, in milliseconds: after a success, and after a failure.
const LOGIN_CHECK_MS: (u64, u64) = (60_000, 5_000);
/// The time limit for resolving a host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Where a client connects from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    /// Whether the client is on this machine.
    pub(crate) is_local: bool,
    pub(crate) is_encrypted: bool,
}

impl Origin {
    /// Whether the client would reach a server from the same address as the proxy. A loopback address that it has chosen is its own.
    fn has_proxy_address(self) -> bool {
        self.is_local
            && !matches!(self.address, IpAddr::V4(ip) if ip.is_loopback() && ip.octets() != [127, 0, 0, 1])
    }
}

/// The rules of all servers, and the problems with them.
#[derive(Default)]
pub(crate) struct AccessRules {
    pub(super) loaded: LoadedRules,
    /// The servers whose rules cannot be read, and since when.
    unreadable: Mutex<BTreeMap<Endpoint, Moment>>,
    /// The last trial of the proxy's own login, by server.
    logins: Mutex<BTreeMap<Endpoint, LoginCheck>>,
    /// Why logins were refused that PostgreSQL might have admitted, and when last.
    refusals: Mutex<BTreeMap<String, Moment>>,
}

/// An open connection does not show that the proxy could open another, so it also tries a new one.
struct LoginCheck {
    /// What the login depends on; it is tried again when either changes.
    inputs: (ProxyRole, RoleRecord),
    valid_until: Moment,
    refusal: Option<String>,
}

impl AccessRules {
    /// Tries the proxy's own login at this server, unless the last result still applies.
    async fn check_login(&self, server: &Endpoint, inputs: (ProxyRole, RoleRecord)) {
        if lock(&self.logins)
            .get(server)
            .is_some_and(|last| last.inputs == inputs && clock::now() < last.valid_until)
        {
            return;
        }
        let (refusal, valid_ms) = match superuser::check_login(&inputs.0, server).await {
            Ok(()) => (None, LOGIN_CHECK_MS.0),
            Err(Failure::Refused(why)) => (Some(why), LOGIN_CHECK_MS.1),
            Err(Failure::Network | Failure::NoDatabase) => (
                lock(&self.logins)
                    .get(server)
                    .and_then(|last| last.refusal.clone()),
                LOGIN_CHECK_MS.1,
            ),
        };
        let valid_until = clock::now().plus(valid_ms);
        lock(&self.logins).insert(
            server.clone(),
            LoginCheck {
                inputs,
                valid_until,
                refusal,
            },
        );
    }

    /// Whether clients can be admitted to this server; `None` while a failure is recent.
    pub(crate) fn is_readable(&self, server: &Endpoint) -> Option<bool> {
        match lock(&self.unreadable).get(server) {
            Some(since) => (clock::now().since(*since) >= UNREADABLE_MS).then_some(false),
            None => Some(true),
        }
    }

    /// The rules of a server that was last reloaded at this time.
    async fn of(&self, proxy: &ProxyState, server: &Endpoint, at: SystemTime) -> Option<Arc<[Rule]>> {
        if let Some(rules) = self.loaded.get(server, at, clock::now()) {
            return Some(rules);
        }
        let file = proxy.superuser.rules(proxy, server).await?;
        if file
            .rules
            .as_ref()
            .is_some_and(|rules| self.loaded.are_new(server, rules))
        {
            lock(&self.refusals).clear();
        }
        self.loaded.update(server, file, at, clock::now())
    }

    /// What `matriarch status` reports.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let now = clock::now();
        let mut refusals = lock(&self.refusals);
        refusals.retain(|_, at| now.since(*at) < REPORTED.0);
        let mut found: Vec<_> = refusals
            .keys()
            .map(|text| Condition::new(Code::ProxyRuleUnusable, text))
            .collect();
        for (server, _) in lock(&self.unreadable)
            .iter()
            .filter(|(_, at)| now.since(**at) >= UNREADABLE_MS)
        {
            let text = format!(
                "its proxy refuses logins to {server}, because it cannot read the roles and pg_hba.conf of that server"
            );
            found.push(Condition::new(Code::ProxyRulesUnreadable, text));
        }
        for (server, check) in lock(&self.logins).iter() {
            found.extend(check.refusal.iter().map(|why| {
                let text = format!("its proxy can no longer log in to {server}, and will refuse clients once it has to reconnect: {why}");
                Condition::new(Code::ProxyRulesUnreadable, text)
            }));
        }
        found
    }
}

/// Saves the rules in this directory whenever they change. Never returns.
pub(super) async fn save(proxy: Arc<ProxyState>, dir: PathBuf) {
    loop {
        if let Err(why) = proxy.access.loaded.save_change(dir.clone()).await {
            proxy.note_once(format!(
                "the proxy could not save the servers' access rules in {}: {why}",
                dir.display()
            ));
        }
    }
}

/// Keeps the rules of the servers that clients are routed to up to date. Never returns.
pub(super) async fn run(proxy: Arc<ProxyState>) {
    loop {
        let routes = proxy.routes.latest();
        proxy.access.loaded.retain(&routes.all);
        let role = proxy.options.latest().own_role.clone();
        let own = Startup {
            user: role
                .as_ref()
                .map(|role| role.username.clone())
                .unwrap_or_default(),
            ..Startup::default()
        };
        lock(&proxy.access.logins)
            .retain(|server, _| routes.rw.as_ref() == Some(server) || routes.ro.contains(server));
        let read = routes.rw.iter().chain(&routes.ro).map(async |server| {
            let evidence = Evidence::read(&proxy, server, &own).await;
            match role.clone().zip(evidence.role) {
                Some(inputs) => Box::pin(proxy.access.check_login(server, inputs)).await,
                None => drop(lock(&proxy.access.logins).remove(server)),
            }
            let since = lock(&proxy.access.unreadable).get(server).copied();
            evidence
                .rules
                .is_none()
                .then(|| (server.clone(), since.unwrap_or_else(clock::now)))
        });
        let unreadable = futures_util::future::join_all(read).await;
        *lock(&proxy.access.unreadable) = unreadable.into_iter().flatten().collect();
        tokio::time::sleep(REFRESH).await;
    }
}

/// What decides a login at one server, as far as it could be read.
#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) role: Option<RoleRecord>,
    rules: Option<Arc<[Rule]>>,
    /// The addresses of the server's machine.
    networks: Vec<IpNet>,
}

impl Evidence {
    /// Asks the server.
    pub(crate) async fn read(proxy: &ProxyState, server: &Endpoint, startup: &Startup) -> Self {
        let Some(role) = proxy.superuser.role(proxy, server, startup).await else {
            return Self::default();
        };
        let options = proxy.options.latest();
        let known = options.servers.iter().find(|known| known.endpoint == *server);
        let networks = known.into_iter().flat_map(|known| &known.networks);
        let networks = networks.filter_map(|text| text.parse().ok()).collect();
        Self {
            rules: proxy.access.of(proxy, server, role.loaded_at).await,
            role: Some(role),
            networks,
        }
    }
}

/// The permission to authenticate a client.
#[derive(Default)]
pub(crate) struct Admission {
    /// The rule for the client; `None` if the server sees the proxy exactly as it would see the client.
    rule: Option<Rule>,
    /// The rules that can apply to the proxy's connection.
    own: Vec<Rule>,
}

impl Admission {
    /// Finds the client's rule. `server` is the proxy's connection for that client.
    ///
    /// # Errors
    /// [`Refusal::RulesUnknown`] if another attempt may succeed.
    pub(crate) async fn decide(
        proxy: &ProxyState,
        evidence: &Evidence,
        (origin, startup): (Origin, &Startup),
        server: &Stream,
    ) -> Result<Self, Refusal> {
        let is_equivalent = origin.has_proxy_address() && origin.is_encrypted == server.is_encrypted();
        let (Some(role), Some(rules), Some(address)) =
            (&evidence.role, &evidence.rules, server.local_address())
        else {
            return is_equivalent.then(Self::default).ok_or(Refusal::RulesUnknown);
        };
        let mut attempt = Attempt {
            startup,
            groups: &role.groups,
            address,
            is_encrypted: server.is_encrypted(),
            networks: &evidence.networks,
        };
        let own = hba::candidates(rules, &attempt);
        if is_equivalent {
            return Ok(Self { rule: None, own });
        }
        attempt.is_encrypted = origin.is_encrypted;
        if !origin.has_proxy_address() {
            attempt.address = origin.address;
        }
        for rule in rules.iter() {
            let mut matches = rule.matches(&attempt);
            if matches != Match::No
                && let Some(name) = rule.host_name()
            {
                matches = matches.min(has_name(attempt.address, name).await);
            }
            return match (matches, rule.needs_direct_connection()) {
                (Match::No, _) => continue,
                (Match::Yes, _) if rule.method == "reject" => Err(Refusal::Rejected),
                (Match::Unknown(UNKNOWN_NETWORKS), _) if evidence.networks.is_empty() => {
                    Err(Refusal::RulesUnknown)
                }
                (Match::Unknown(what), _) | (_, Some(what)) => Err(cannot_evaluate(proxy, rule, what)),
                (Match::Yes, None) => Ok(Self {
                    rule: Some(rule.clone()),
                    own,
                }),
            };
        }
        Err(Refusal::NoEntry)
    }

    /// Checks the server's first response: its demand, or `None` if its pg_hba.conf rejects the proxy.
    pub(crate) fn verify(&self, proxy: &ProxyState, demand: Option<Demand>) -> Result<(), Refusal> {
        let Some(rule) = &self.rule else {
            // The server would have identified the proxy's operating system user.
            let ident = self
                .own
                .iter()
                .find(|own| own.method == "ident" && demand == Some(Demand::Nothing));
            return ident.map_or(Ok(()), |rule| {
                Err(cannot_evaluate(proxy, rule, "ident authentication"))
            });
        };
        let own = match (demand, self.own.first()) {
            (Some(demand), _) if rule.is_met_by(demand, &self.own) => return Ok(()),
            (Some(Demand::Nothing), Some(own)) if own.method == "pam" && rule.method == "pam" => {
                return Err(cannot_evaluate(
                    proxy,
                    rule,
                    "a PAM service that asks for no password",
                ));
            }
            (Some(_), Some(own)) => format!("authenticates the proxy's address by {own}"),
            (Some(_), None) => "uses another method for the proxy's address".to_owned(),
            (None, _) => "rejects them from the proxy's address".to_owned(),
        };
        let hint = "give the members' addresses a rule with the same method for these users and databases";
        Err(report(proxy, rule, &format!("the server {own}. Hint: {hint}")))
    }
}

fn cannot_evaluate(proxy: &ProxyState, rule: &Rule, what: &str) -> Refusal {
    report(
        proxy,
        rule,
        &format!(
            "it cannot evaluate {what}. Hint: change the rule, or connect these clients directly to PostgreSQL"
        ),
    )
}

fn report(proxy: &ProxyState, rule: &Rule, why: &str) -> Refusal {
    let text = format!("the proxy refuses logins that reach {rule}, because {why}");
    proxy.note_once(text.clone());
    let mut refusals = lock(&proxy.access.refusals);
    if refusals.len() < REPORTED.1 || refusals.contains_key(&text) {
        refusals.insert(text, clock::now());
    }
    Refusal::RuleUnusable
}

/// Whether the reverse lookup of the address gives this name or suffix, and the forward lookup confirms it.
async fn has_name(address: IpAddr, pattern: &str) -> Match {
    let pattern = pattern.to_ascii_lowercase();
    let resolves =
        move |name: &str| io::Result::Ok((name, 0).to_socket_addrs()?.any(|found| found.ip() == address));
    let lookup = move || {
        let is_suffix = pattern.starts_with('.');
        // Many clients have no reverse entry, and finding that out can be slow.
        if !is_suffix && matches!(resolves(&pattern), Ok(false)) {
            return Ok(false);
        }
        match matriarch_base::sys::host_name(address)?.map(|name| name.to_ascii_lowercase()) {
            Some(name) if host_name_matches(&pattern, &name) => resolves(&name),
            _ => Ok(false),
        }
    };
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::task::spawn_blocking(lookup)).await {
        Ok(Ok(Ok(matches))) => matches.into(),
        _ => Match::Unknown("a host name while name resolution fails"),
    }
}
