//! Polls other clusters: a standby leader the one that it follows, and a primary those that could be promoted in its place.

use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{
    ClusterInfo, ClusterRole, Endpoint, PostgresReport, Report, RewindSource, Settings, State, Survey,
};
use matriarch_core::config::Config;
use matriarch_core::decide::remote::{RemoteServer, choose};
use matriarch_postgres::{Postgres, PostgresError};
use matriarch_watch::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Interval of the polls; it doubles while nothing changes.
const INTERVAL: Backoff = Backoff::new(500, 2_000);
/// The same on a primary from which all known clusters stream. The end of a stream causes a poll.
const QUIET_INTERVAL: Backoff = Backoff::new(INTERVAL.first_ms, 8_000);
/// The shortest interval, ms. A stream that cannot continue begins and ends many times a second.
const SHORTEST_MS: u64 = INTERVAL.first_ms / 2;
/// Once a server of a cluster has answered, the others get this long, and twice the time that it took, ms.
const GRACE_MS: u64 = 1_000;

/// The inputs and the outputs of the polls.
pub(super) struct RemotePoller {
    pub(super) postgres: watch::Receiver<Option<Postgres>>,
    pub(super) config: watch::Receiver<Arc<Config>>,
    pub(super) state: watch::Receiver<Arc<State>>,
    pub(super) settings: watch::Receiver<Arc<Settings>>,
    pub(super) report: watch::Receiver<Arc<Report>>,
    /// The server to follow, as it last answered; `None` until one has.
    pub(super) chosen: watch::Sender<Option<Arc<RemoteServer>>>,
    pub(super) survey: watch::Sender<Arc<Survey>>,
}

impl RemotePoller {
    /// Runs until the node loop has ended.
    pub(super) async fn run(self) {
        let mut state = self.state.clone();
        loop {
            let epoch = state.latest().epoch;
            tokio::select! {
                () = self.poll_in_epoch() => {}
                Ok(_) = state.when(|state| state.epoch != epoch) => {}
                () = self.chosen.closed() => return,
            }
        }
    }

    /// Never returns.
    async fn poll_in_epoch(&self) {
        let mut interval_ms = 0;
        let mut reports = self.report.clone();
        loop {
            let state = self.state.latest();
            let report = reports.latest();
            let is_holder = state.primacy.holder() == Some(report.member());
            let postgres = if is_holder { self.postgres.latest() } else { None };
            let upstream = if postgres.is_some() && state.primacy.is_standby() {
                self.config.latest().upstream_servers(&self.settings.latest())
            } else {
                Vec::new()
            };
            let is_unlisted = |chosen: &mut Arc<RemoteServer>| !upstream.contains(&chosen.endpoint);
            self.chosen
                .send_if_modified(|chosen| chosen.take_if(is_unlisted).is_some());
            let has_work = if state.primacy.is_standby() {
                !upstream.is_empty()
            } else {
                !state.remote_clusters.is_empty() || !followers(&report).is_empty()
            };
            let mut survey = Survey::default();
            if has_work && let Some(postgres) = postgres {
                survey.epoch = state.epoch;
                if let Err(why) = postgres.repair_pgpass().await {
                    tracing::debug!("{why}");
                }
                if state.primacy.is_standby() {
                    survey
                        .connected
                        .extend(self.poll_upstream(&postgres, upstream, streams(&report)).await)
                } else {
                    poll_standby_clusters(&postgres, &state, followers(&report), &mut survey).await
                }
            }
            let is_quiet = survey.known.len() == state.remote_clusters.len()
                && (1..=followers(&report).len()).contains(&survey.known.len())
                && survey.unidentified.is_empty();
            if *self.survey.latest() != survey {
                self.survey.send_replace(Arc::new(survey));
            }
            let backoff = if is_quiet { QUIET_INTERVAL } else { INTERVAL };
            interval_ms = backoff.next_ms(interval_ms);
            tokio::time::sleep(Duration::from_millis(SHORTEST_MS)).await;
            let has_changed = |now: &Arc<Report>| {
                (streams(&report) && !streams(now)) || followers(&report) != followers(now)
            };
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(interval_ms - SHORTEST_MS)) => {}
                Ok(_) = reports.when(has_changed) => interval_ms = 0,
            }
        }
    }

    /// Chooses the server to follow, and returns its cluster. While the stream from a primary works, only that server is asked.
    async fn poll_upstream(
        &self,
        postgres: &Postgres,
        endpoints: Vec<Endpoint>,
        is_streaming: bool,
    ) -> Option<ClusterInfo> {
        let current = self.chosen.latest();
        let system_id = self.state.latest().system_id;
        let identify = |endpoint: Endpoint| {
            let postgres = postgres.clone();
            let known = current.clone().filter(|known| known.endpoint == endpoint);
            async move { postgres.identify_remote(endpoint, known.as_deref()).await }
        };
        let mut answers = Vec::new();
        if let Some(primary) = current
            .as_ref()
            .filter(|server| is_streaming && server.is_primary && server.is_reachable)
        {
            answers.extend(identify(primary.endpoint.clone()).await);
        }
        if !answers.iter().any(|server| server.is_primary) {
            // The WAL receiver logs the errors.
            answers = ask_all(endpoints, identify).await.unwrap_or_default();
        }
        let Some(mut next) = choose(&answers, system_id, current.as_deref()).cloned() else {
            let unreachable = |server: Arc<RemoteServer>| RemoteServer {
                is_reachable: false,
                ..(*server).clone()
            };
            self.chosen.send_replace(current.map(unreachable).map(Arc::new));
            return None;
        };
        let same = current
            .filter(|before| (&before.endpoint, before.is_primary) == (&next.endpoint, next.is_primary));
        if same.is_none() && next.belongs_to(system_id) {
            let role = if next.is_primary {
                "the primary"
            } else {
                "a standby; no primary is reachable"
            };
            tracing::info!("following {} of the upstream cluster ({role})", next.endpoint);
        }
        let before = same
            .filter(|before| before.end.timeline == next.end.timeline)
            .map(|before| before.rewind);
        next.rewind = match before {
            _ if !next.is_primary || next.cluster.is_none() => RewindSource::Unusable,
            Some(RewindSource::Unusable) if is_streaming => RewindSource::Unusable,
            Some(RewindSource::Ready) => RewindSource::Ready,
            _ => postgres.rewind_source(&next).await.unwrap_or_else(|why| {
                if before == Some(RewindSource::NotYet) {
                    tracing::warn!(
                        "pg_rewind cannot connect to the upstream primary, so a member that diverges is \
                         cloned instead: {why}"
                    );
                }
                // One failure may be that of a restart.
                before.map_or(RewindSource::NotYet, |_| RewindSource::Unusable)
            }),
        };
        let cluster = if Some(next.system_id) == system_id {
            next.cluster.clone()
        } else {
            None
        };
        self.chosen.send_replace(Some(Arc::new(next)));
        cluster
    }
}

/// Asks all recorded clusters at the same time, and then the standby leaders among `followers` that belong to none of them.
async fn poll_standby_clusters(
    postgres: &Postgres,
    state: &State,
    followers: &[Endpoint],
    survey: &mut Survey,
) {
    let mut asked = JoinSet::new();
    for known in state.remote_clusters.values().cloned() {
        let postgres = postgres.clone();
        let ask = move |endpoint| {
            let postgres = postgres.clone();
            async move { postgres.remote_cluster(&endpoint).await }
        };
        asked.spawn(async move { (known.id, known.servers.len(), ask_all(known.servers, ask).await) });
    }
    let mut all = asked.join_all().await;
    all.sort_by_key(|(id, ..)| *id);
    for (id, servers, answers) in all {
        let is_complete = answers.as_ref().is_ok_and(|answers| answers.len() == servers);
        let newest = |answers: Vec<ClusterInfo>| {
            answers
                .into_iter()
                .filter(|info| info.id == id)
                .max_by_key(|info| (info.version(), info.lossless_since, info.servers.clone()))
        };
        match answers.map(newest) {
            Ok(Some(info)) => survey.known.push(info),
            Ok(None) if is_complete => survey.replaced.push(id),
            Ok(None) => drop(
                survey
                    .unreachable
                    .insert(id, "the servers that answer belong to another cluster".to_owned()),
            ),
            Err(why) => drop(survey.unreachable.insert(id, why.to_string())),
        }
    }
    let is_new = |follower: &&Endpoint| {
        !state
            .remote_clusters
            .values()
            .any(|known| known.servers.contains(follower))
    };
    for follower in followers.iter().filter(is_new).take(State::REMOTE_CLUSTERS) {
        match postgres.remote_cluster(follower).await {
            Ok(info)
                if info.role == ClusterRole::Primary || survey.answers().any(|other| other.id == info.id) => {
            }
            Ok(info) => {
                survey.replaced.retain(|id| *id != info.id);
                survey.connected.push(info);
            }
            Err(why) => survey.unidentified.push((follower.clone(), why.to_string())),
        }
    }
}

/// Asks the servers of one cluster at the same time. Fails with the first error if none answers.
async fn ask_all<T: Send + 'static, F: Future<Output = Result<T, PostgresError>> + Send + 'static>(
    endpoints: Vec<Endpoint>,
    ask: impl Fn(Endpoint) -> F,
) -> Result<Vec<T>, PostgresError> {
    let began = clock::now();
    let mut asked = endpoints.into_iter().map(ask).collect::<JoinSet<_>>();
    let mut answers = Vec::new();
    let mut error = None;
    while answers.is_empty()
        && let Some(Ok(answer)) = asked.join_next().await
    {
        match answer {
            Ok(answer) => answers.push(answer),
            Err(why) => error = error.or(Some(why)),
        }
    }
    let others = async {
        while let Some(Ok(answer)) = asked.join_next().await {
            answers.extend(answer);
        }
    };
    let _ = tokio::time::timeout(
        Duration::from_millis(GRACE_MS + 2 * clock::now().since(began)),
        others,
    )
    .await;
    match error {
        Some(error) if answers.is_empty() => Err(error),
        _ => Ok(answers),
    }
}

fn streams(report: &Report) -> bool {
    report.postgres.as_ref().is_some_and(PostgresReport::is_streaming)
}

fn followers(report: &Report) -> &[Endpoint] {
    report.remote.as_ref().map_or(&[], |remote| &remote.followers)
}
