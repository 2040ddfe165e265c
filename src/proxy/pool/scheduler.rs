//! Decides which sessions hold the connections to one server. No I/O and no clock.
//!
//! ```text
//!  enqueue -> Waiting -> Busy <-> Idle -> Asked -> release: the connection is passed on, closed or kept
//!  join ----------------^                   '---> pin -> Pinned -> release
//! ```
//!
//! Every connection belongs to a session, so there is no list of free ones. A pool grows up to its size; after that, a waiting
//! session makes the one that has been idle longest give up its connection.

use crate::cluster::{Epoch, PoolStatus, UNMOVED};
use std::collections::{BTreeMap, VecDeque};

/// A connection goes to one of the first so many waiting sessions if that runs on the same thread, which saves moving the socket.
/// The first one is passed over at most as often.
const LOOKAHEAD: usize = 8;

/// Sessions can share connections if their keys are equal: the primary's epoch, and a digest of their log-in.
pub(crate) type PoolKey = (Option<Epoch>, [u8; 32]);
/// Identifies one claim of a connection. Later claims have higher numbers.
pub(super) type Ticket = u64;

/// Numbers of connections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Limits {
    /// Of one pool, without pinned ones.
    pub(super) pool: usize,
    /// In all.
    pub(super) total: usize,
    /// That are pinned.
    pub(super) pinned: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Busy,
    /// Since this tick.
    Idle(u64),
    /// It is to give up its connection.
    Asked,
    /// Its connection is being closed.
    Closing,
    /// With the reason's name in [`UNMOVED`].
    Pinned(&'static str),
}

/// What becomes of a connection that a session can do without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// No other session needs it.
    Keep,
    /// This claim gets it.
    Pass(Ticket),
    /// It makes room for another pool, or exceeds a limit.
    Close,
}

/// What matters about a waiting session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    /// The thread that serves it.
    pub(crate) thread: usize,
    /// Whether a new connection is of use to it. If not, it gets one only when its pool has none.
    pub(crate) can_log_in: bool,
}

#[derive(Debug, Default)]
struct Pool {
    /// The number of connections that are neither pinned nor closing.
    size: usize,
    asked: usize,
    idle: BTreeMap<u64, Ticket>,
    queue: VecDeque<(Ticket, Claim)>,
    /// How often the first in the queue was passed over.
    passed_over: usize,
}

impl Pool {
    /// The first waiting session that may open a connection.
    fn opener(&self, limits: Limits) -> Option<Ticket> {
        (self.size < limits.pool).then_some(())?;
        self.queue
            .iter()
            .find(|(_, claim)| claim.can_log_in || self.size == 0)
            .map(|(ticket, _)| *ticket)
    }

    /// How many connections it would open if the server had room.
    fn shortage(&self, limits: Limits) -> usize {
        self.opener(limits).map_or(0, |_| {
            self.queue
                .len()
                .saturating_sub(self.asked)
                .min(limits.pool - self.size)
        })
    }
}

/// The pools of one server.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    pub(super) limits: Limits,
    /// The claims that have been granted or asked to release; the caller wakes their sessions.
    pub(super) woken: Vec<Ticket>,
    claims: BTreeMap<Ticket, (PoolKey, State)>,
    pools: BTreeMap<PoolKey, Pool>,
    waiting: usize,
    closing: usize,
    pinned: usize,
    tick: u64,
}

impl Scheduler {
    fn total(&self) -> usize {
        self.claims.len() - self.waiting
    }

    /// The number of connections beyond the total limit.
    pub(super) fn excess(&self) -> usize {
        self.total().saturating_sub(self.limits.total)
    }

    fn state(&self, ticket: Ticket) -> Option<State> {
        self.claims.get(&ticket).map(|(_, state)| *state)
    }

    /// Changes or ends a claim, and keeps the counts in step.
    fn set(&mut self, ticket: Ticket, new: Option<State>) {
        let Some((key, state)) = self.claims.get_mut(&ticket) else {
            return;
        };
        let (key, old) = (*key, std::mem::replace(state, new.unwrap_or(State::Closing)));
        let pool = self.pools.entry(key).or_default();
        for (state, step) in std::iter::once((old, -1)).chain(new.map(|new| (new, 1))) {
            let count = match state {
                State::Waiting => &mut self.waiting,
                State::Closing => &mut self.closing,
                State::Pinned(_) => &mut self.pinned,
                State::Busy | State::Idle(_) | State::Asked => &mut pool.size,
            };
            *count = count.saturating_add_signed(step);
            match state {
                State::Asked => pool.asked = pool.asked.saturating_add_signed(step),
                State::Idle(since) if step > 0 => drop(pool.idle.insert(since, ticket)),
                State::Idle(since) => drop(pool.idle.remove(&since)),
                State::Waiting => {
                    if let Ok(at) = pool.queue.binary_search_by_key(&ticket, |(ticket, _)| *ticket) {
                        pool.queue.remove(at);
                    }
                }
                _ => {}
            }
        }
        if pool.size == 0 && pool.queue.is_empty() {
            self.pools.remove(&key);
        }
        if new.is_none() {
            self.claims.remove(&ticket);
        }
    }

    fn add(&mut self, key: PoolKey) -> Ticket {
        self.tick += 1;
        self.waiting += 1;
        self.claims.insert(self.tick, (key, State::Waiting));
        self.tick
    }

    /// Counts the connection on which a client has logged in, as pinned if there is a reason; `None` if there is no room for it.
    /// A pinned one may exceed the total until an idle session has made room: see [`Self::excess`].
    pub(super) fn join(&mut self, key: PoolKey, pin: Option<&'static str>) -> Option<Ticket> {
        let has_room = match pin {
            Some(_) => self.pinned < self.limits.pinned,
            None => {
                self.total() < self.limits.total
                    && self
                        .pools
                        .get(&key)
                        .is_none_or(|pool| pool.size < self.limits.pool)
            }
        };
        has_room.then(|| {
            let ticket = self.add(key);
            self.set(ticket, Some(pin.map_or(State::Busy, State::Pinned)));
            self.dispatch();
            ticket
        })
    }

    /// Adds a session that needs a connection.
    pub(super) fn enqueue(&mut self, key: PoolKey, claim: Claim) -> Ticket {
        let ticket = self.add(key);
        self.pools
            .entry(key)
            .or_default()
            .queue
            .push_back((ticket, claim));
        self.dispatch();
        ticket
    }

    pub(super) fn is_waiting(&self, ticket: Ticket) -> bool {
        self.state(ticket) == Some(State::Waiting)
    }

    /// Whether any session waits for a connection.
    pub(super) fn is_contended(&self) -> bool {
        self.waiting > 0
    }

    /// Whether the pool of this claim has other connections.
    pub(super) fn has_others(&self, ticket: Ticket) -> bool {
        self.claims
            .get(&ticket)
            .and_then(|(key, _)| self.pools.get(key))
            .is_some_and(|pool| pool.size > 1)
    }

    /// Records that a session is idle. Returns whether it should try to release its connection.
    pub(super) fn offer(&mut self, ticket: Ticket) -> bool {
        if self.state(ticket) == Some(State::Busy) {
            self.tick += 1;
            self.set(ticket, Some(State::Idle(self.tick)));
            self.dispatch();
        }
        matches!(self.state(ticket), Some(State::Asked | State::Pinned(_)))
    }

    /// Records that a session uses its connection again.
    pub(super) fn withdraw(&mut self, ticket: Ticket) {
        if matches!(self.state(ticket), Some(State::Idle(_) | State::Asked)) {
            self.set(ticket, Some(State::Busy));
            self.dispatch();
        }
    }

    /// Takes a connection out of its pool. Beyond the limit it stays there as busy, and the result is `false`.
    pub(super) fn pin(&mut self, ticket: Ticket, why: &'static str) -> bool {
        let fits = self.pinned < self.limits.pinned || matches!(self.state(ticket), Some(State::Pinned(_)));
        self.set(ticket, Some(if fits { State::Pinned(why) } else { State::Busy }));
        self.dispatch();
        fits
    }

    /// Decides on a connection that its session can do without.
    pub(super) fn release(&mut self, ticket: Ticket, thread: usize) -> Release {
        self.set(ticket, Some(State::Busy));
        let release = self.decide(ticket, thread).unwrap_or(Release::Keep);
        match release {
            Release::Pass(next) => {
                self.wake(next, State::Busy);
                self.set(ticket, None);
            }
            Release::Close => self.set(ticket, Some(State::Closing)),
            Release::Keep => {}
        }
        self.dispatch();
        release
    }

    fn decide(&mut self, ticket: Ticket, thread: usize) -> Option<Release> {
        let (limits, (key, _)) = (self.limits, *self.claims.get(&ticket)?);
        let own = self.pools.get(&key)?;
        // Pools that compete for the server get equal shares; with more pools than connections, the longest wait decides.
        let comes_first = |other: &&Pool| {
            own.queue.front().is_none_or(|(first, _)| {
                other.size + 1 < own.size || other.size == 0 && other.opener(limits) < Some(*first)
            })
        };
        let needed: usize = self
            .pools
            .values()
            .filter(comes_first)
            .map(|other| other.shortage(limits))
            .sum();
        if own.size > limits.pool || self.total() + needed.min(limits.total) > limits.total + self.closing {
            return Some(Release::Close);
        }
        let own = self.pools.get_mut(&key)?;
        let local = own
            .queue
            .iter()
            .take(LOOKAHEAD)
            .position(|(_, claim)| claim.thread == thread);
        let at = local.filter(|_| own.passed_over < LOOKAHEAD).unwrap_or(0);
        own.passed_over = if at == 0 { 0 } else { own.passed_over + 1 };
        own.queue.get(at).map(|(next, _)| Release::Pass(*next))
    }

    /// Records that a connection is being closed; it counts for the server until [`Self::leave`].
    pub(super) fn close(&mut self, ticket: Ticket) {
        self.set(ticket, Some(State::Closing));
        self.dispatch();
    }

    /// Ends a claim.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.set(ticket, None);
        self.dispatch();
    }

    fn wake(&mut self, ticket: Ticket, state: State) {
        self.set(ticket, Some(state));
        self.woken.push(ticket);
    }

    /// Lets waiting sessions open connections, and asks idle ones for theirs.
    fn dispatch(&mut self) {
        while self.waiting + self.excess() > 0
            && let Some((ticket, state)) = self.next_step()
        {
            self.wake(ticket, state);
        }
    }

    fn next_step(&self) -> Option<(Ticket, State)> {
        let pools = || self.pools.values();
        if self.total() < self.limits.total
            && let Some((_, ticket)) = pools()
                .filter_map(|pool| Some((pool.size, pool.opener(self.limits)?)))
                .min()
        {
            return Some((ticket, State::Busy));
        }
        let shortage: usize = pools().map(|pool| pool.shortage(self.limits)).sum();
        let freed = self.closing
            + pools()
                .map(|pool| pool.asked.saturating_sub(pool.queue.len()))
                .sum::<usize>();
        let own = pools()
            .filter(|pool| pool.asked < pool.queue.len())
            .find_map(|pool| pool.idle.first_key_value());
        let any = || {
            pools()
                .filter_map(|pool| pool.idle.first_key_value())
                .min()
                .filter(|_| shortage + self.excess() > freed)
        };
        own.or_else(any).map(|(_, ticket)| (*ticket, State::Asked))
    }

    /// Adds the current numbers.
    pub(super) fn report(&self, status: &mut PoolStatus) {
        status.pools += u64::try_from(self.pools.len()).unwrap_or_default();
        for (_, state) in self.claims.values() {
            let count = match state {
                State::Waiting => Some(&mut status.waiting),
                State::Idle(_) => Some(&mut status.idle),
                State::Pinned(why) => UNMOVED
                    .iter()
                    .position(|known| known == why)
                    .and_then(|at| status.pinned.get_mut(at)),
                State::Busy | State::Asked | State::Closing => Some(&mut status.active),
            };
            count.into_iter().for_each(|count| *count += 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: Limits = Limits {
        pool: 3,
        total: 5,
        pinned: 2,
    };

    /// What a session does by itself: it finishes its transaction, and releases its connection when asked.
    fn cooperate(scheduler: &mut Scheduler, ticket: Ticket) {
        match scheduler.claims.get(&ticket).copied() {
            Some((_, State::Busy)) => drop(scheduler.offer(ticket)),
            Some((_, State::Closing)) => scheduler.leave(ticket),
            Some((key, State::Asked)) => {
                if let Release::Pass(next) = scheduler.release(ticket, 0) {
                    assert_eq!(scheduler.claims[&next].0, key, "a connection has left its pool");
                }
            }
            _ => {}
        }
    }

    proptest! {
        #[test]
        fn limits_hold_and_every_waiting_session_is_served(steps in proptest::collection::vec((0..9_u8, 0..7_u8, 0..99_usize), 0..150)) {
            let mut scheduler = Scheduler { limits: LIMITS, ..Scheduler::default() };
            for (step, pool, pick) in steps {
                let key = (None, [pool; 32]);
                let ticket = scheduler.claims.keys().cycle().nth(pick).copied().unwrap_or_default();
                let allowed = scheduler.excess() + usize::from(step == 0 && pick < 20);
                match (step, scheduler.state(ticket)) {
                    (0, _) => drop(scheduler.join(key, (pick < 20).then_some("locks"))),
                    (1, _) => drop(scheduler.enqueue(key, Claim { thread: pick % 2, can_log_in: pick > 20 })),
                    (2, _) => scheduler.leave(ticket),
                    (3, _) => scheduler.withdraw(ticket),
                    (4, Some(State::Asked)) => drop(scheduler.pin(ticket, "locks")),
                    (5, Some(State::Pinned(_))) => drop(scheduler.release(ticket, 0)),
                    _ => cooperate(&mut scheduler, ticket),
                }
                prop_assert!(scheduler.excess() <= allowed && scheduler.pinned <= LIMITS.pinned);
                prop_assert!(scheduler.pools.values().all(|pool| pool.size <= LIMITS.pool));
            }
            let tickets: Vec<Ticket> = scheduler.claims.keys().copied().collect();
            for ticket in tickets.repeat(4 * tickets.len()) {
                cooperate(&mut scheduler, ticket);
            }
            prop_assert_eq!(scheduler.waiting + scheduler.excess(), 0, "{:?}", scheduler);
            tickets.into_iter().for_each(|ticket| scheduler.leave(ticket));
            prop_assert!(scheduler.pools.is_empty());
        }
    }

    #[test]
    fn a_session_on_another_thread_is_passed_over_a_bounded_number_of_times() {
        let mut scheduler = Scheduler {
            limits: Limits { pool: 1, ..LIMITS },
            ..Scheduler::default()
        };
        let (key, on) = ((None, [0; 32]), |thread| Claim {
            thread,
            can_log_in: true,
        });
        let mut holder = scheduler.enqueue(key, on(0));
        let first = scheduler.enqueue(key, on(1));
        for _ in 0..=LOOKAHEAD {
            scheduler.enqueue(key, on(0));
            let Release::Pass(next) = scheduler.release(holder, 0) else {
                panic!()
            };
            holder = next;
        }
        assert_eq!(holder, first);
    }
}
