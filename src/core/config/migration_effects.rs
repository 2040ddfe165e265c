//! The settings of Patroni that Matriarch accepts, but that act differently. `docs/from-patroni.md` gives the reasons.

use super::units::show_ms;
use super::{Config, WatchdogMode, watchdog_timeout_s};
use crate::cluster::SyncMode;
use crate::decide::lease::PATRONI_LEAST_TTL_MS;
use serde_json::Value;

/// Each key with what changes. `dcs` is the dynamic configuration with which the cluster starts, without defaults.
pub(super) fn changed_effects(config: &Config, dcs: &Value) -> Vec<(&'static str, String)> {
    let settings = &config.bootstrap.settings;
    let ttl = show_ms(settings.ttl_ms);
    let has = |path: &str| dcs.pointer(path).is_some();
    let is_short = settings.ttl_ms < PATRONI_LEAST_TTL_MS;
    let fences_early = settings.synchronous_mode != SyncMode::Off && settings.fence_after_ms > 0;
    let section = config.postgresql.as_ref();
    let watchdog = match (config.watchdog.mode, watchdog_timeout_s(settings.ttl_ms, config.watchdog.safety_margin_s)) {
        (WatchdogMode::Off, _) => None,
        (_, None) => Some(format!("cannot be used, because a ttl of {ttl} is too short for its timeout. \
            Hint: raise ttl, or set watchdog.mode: off")),
        (_, Some(seconds)) => is_short.then(|| format!(
            "with a ttl of {ttl}, its timeout is {seconds} s: if the primary's machine stalls for that long, it is reset. Hint: if it can \
             stall, choose a longer ttl, or set watchdog.mode: off; a daemon that hangs is fenced without a watchdog"
        )),
    };
    let effects = [
        ("watchdog", watchdog.is_some(), watchdog.unwrap_or_default()),
        (
            "ttl",
            is_short,
            format!("a primary whose machine stalls for {} is replaced, and so is one that fails its self-tests for {}",
show_ms(if fences_early { settings.fence_after_ms } else { settings.ttl_ms }), show_ms(settings.primary_hang_timeout_ms)),
        ),
        (
            "primary_start_timeout",
            is_short && settings.primary_start_timeout_s > 0,
            "with this ttl, a crashed primary is replaced at once if a standby has all its WAL, instead of being restarted".to_owned(),
        ),
        (
            "synchronous_mode",
            fences_early,
            format!(
                "an unreachable primary is fenced after {}, so that it cannot acknowledge commits, and is then replaced. Hint: to tolerate \
                 longer stalls, raise fence_after",
                show_ms(settings.fence_after_ms)
            ),
        ),
        (
            "synchronous_mode_strict",
            settings.synchronous_mode != SyncMode::Off && !has("/synchronous_mode_strict"),
            "is not set, so with three or more data nodes it becomes true: commits wait while there is no standby. \
             Hint: to let the primary acknowledge them alone, set it to false under bootstrap.dcs".to_owned(),
        ),
        ("loop_wait", has("/loop_wait"), "causes no waiting; failures are handled when they occur".to_owned()),
        ("retry_timeout", has("/retry_timeout"), "does not extend the primary's lease while the other nodes are unreachable".to_owned()),
        (
            "failsafe_mode",
            settings.failsafe_mode,
            "matters only if the voters are witnesses; a primary that reaches no other node stops, and serves no reads".to_owned(),
        ),
        ("check_timeline", dcs.get("check_timeline") == Some(&false.into()), "a standby on an older timeline is never promoted".to_owned()),
        (
            "ignore_slots",
            has("/ignore_slots") || has("/slots"),
            "slots that are not configured are no longer dropped and follow the primary, so an unused one retains WAL; \
             `matriarch status` reports it".to_owned(),
        ),
        (
            "remove_data_directory_on_rewind_failure",
            !has("/postgresql/remove_data_directory_on_rewind_failure") && section.is_some_and(|it| it.remove_on_rewind_failure.is_none()),
            "is not set, so a member that cannot be rewound is reinitialized automatically; its old data is kept until the copy \
             is complete".to_owned(),
        ),
    ];
    effects
        .into_iter()
        .filter(|(_, applies, _)| *applies)
        .map(|(key, _, text)| (key, text))
        .collect()
}
