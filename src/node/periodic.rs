//! A check that is repeated beside the node loop, which never waits for it.
//!
//! Its result is a value or an error, and belongs to one subject, such as a postmaster. A value expires when the next attempt misses its
//! deadline. That attempt is not canceled, so a file system that hangs blocks only one thread.

use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{Failure, Moment, transient};
use matriarch_watch::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The work of a [`Periodic`] task, with what it keeps between two attempts.
pub(super) trait Check: Send + 'static {
    /// What it needs from the node loop.
    type Input: Send + Sync;
    /// What it finds.
    type Value: Clone + Send + Sync;

    /// What is checked, for the message about a missed deadline.
    const SUBJECT: &str;
    /// How long an attempt may take, ms.
    const DEADLINE_MS: u64;
    /// The pause before the first attempt on a subject, ms.
    const DELAY_MS: u64 = 0;

    /// How two consecutive inputs differ.
    fn compare(_before: &Self::Input, _now: &Self::Input) -> Change {
        Change::Irrelevant
    }

    /// Forgets what it has kept about the previous subject.
    fn reset(&mut self) {}

    /// Makes one attempt.
    fn run(&mut self, input: &Arc<Self::Input>) -> impl Future<Output = Result<Self::Value, Failure>> + Send;

    /// The pause before the next attempt, ms.
    fn pause_ms(&self) -> u64;
}

/// The effect of a new input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The next attempt uses it.
    Irrelevant,
    /// The next attempt begins without a pause.
    Urgent,
    /// The running attempt is canceled, and the last result is discarded.
    Subject,
}

impl Change {
    pub(super) fn of_subject<T: PartialEq>(before: T, now: T) -> Self {
        if before == now {
            Self::Irrelevant
        } else {
            Self::Subject
        }
    }
}

/// The number of a subject, and its latest input. Without one, the task is idle.
type Assignment<C> = (u64, Option<Arc<<C as Check>::Input>>);

#[derive(Clone)]
struct Finding<T> {
    subject: u64,
    /// `None` before the first attempt has ended.
    result: Option<Result<T, Failure>>,
    /// When the next result is due.
    expires: Option<Moment>,
}

/// The handle of the task that repeats a check; dropping it ends the task.
pub(super) struct Periodic<C: Check> {
    assignment: watch::Sender<Assignment<C>>,
    findings: watch::Receiver<Finding<C::Value>>,
    current: Finding<C::Value>,
    _task: OwnedTask,
}

impl<C: Check> Periodic<C> {
    pub(super) fn start(runtime: &Handle, check: C) -> Self {
        let current = Finding {
            subject: 0,
            result: None,
            expires: None,
        };
        let (assignment, assignments) = watch::channel((0, None));
        let (publish, findings) = watch::channel(current.clone());
        Self {
            assignment,
            findings,
            current,
            _task: runtime.spawn(repeat(check, assignments, publish)).into(),
        }
    }

    /// Passes on the current input, and collects the latest result. Returns whether [`result`](Self::result) may have changed.
    pub(super) fn update(&mut self, input: Option<Arc<C::Input>>, now: Moment) -> bool {
        let change = match (self.input(), &input) {
            (Some(before), Some(input)) => C::compare(&before, input),
            (None, None) => Change::Irrelevant,
            _ => Change::Subject,
        };
        let mut has_changed = change == Change::Subject;
        if has_changed {
            self.current = Finding {
                subject: self.current.subject + 1,
                result: None,
                expires: input.is_some().then(|| now.plus(C::DELAY_MS + C::DEADLINE_MS)),
            };
        }
        self.assignment.send_if_modified(|assignment| {
            *assignment = (self.current.subject, input);
            change != Change::Irrelevant
        });
        if self.findings.has_changed().unwrap_or(false)
            && let found = self.findings.latest_and_update()
            && found.subject == self.current.subject
        {
            self.current = found;
            has_changed = true;
        }
        if self.current.expires.take_if(|due| now >= *due).is_some() {
            let seconds = C::DEADLINE_MS / 1_000;
            self.current.result = Some(Err(transient!(
                "the check of {} has not finished within {seconds} s",
                C::SUBJECT
            )));
            has_changed = true;
        }
        has_changed
    }

    /// The input of the last update.
    pub(super) fn input(&self) -> Option<Arc<C::Input>> {
        self.assignment.latest().1
    }

    /// The result as of the last update; `None` while there is none for the current subject.
    pub(super) fn result(&self) -> Option<Result<&C::Value, &Failure>> {
        self.current.result.as_ref().map(Result::as_ref)
    }

    /// The result, if it is a value.
    pub(super) fn value(&self) -> Option<&C::Value> {
        self.result()?.ok()
    }

    /// The result, if it is an error.
    pub(super) fn error(&self) -> Option<&Failure> {
        self.result()?.err()
    }
}

async fn repeat<C: Check>(
    mut check: C,
    mut assignments: watch::Receiver<Assignment<C>>,
    findings: watch::Sender<Finding<C::Value>>,
) {
    while let Ok((subject, _)) = assignments.when(|(_, input)| input.is_some()).await {
        check.reset();
        let mut inputs = assignments.clone();
        let attempts = async {
            tokio::time::sleep(Duration::from_millis(C::DELAY_MS)).await;
            while let (latest, Some(input)) = inputs.latest_and_update()
                && latest == subject
            {
                let result = Some(Box::pin(check.run(&input)).await);
                let pause_ms = check.pause_ms();
                let expires = Some(clock::now().plus(pause_ms + C::DEADLINE_MS));
                findings.send_replace(Finding {
                    subject,
                    result,
                    expires,
                });
                let _ = tokio::time::timeout(Duration::from_millis(pause_ms), inputs.changed()).await;
            }
        };
        tokio::select! {
            () = attempts => {}
            changed = assignments.when(|(latest, _)| *latest != subject) => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second half of its input, unless that is zero: then it hangs. The first half is the subject.
    struct Echo;

    impl Check for Echo {
        type Input = (char, u32);
        type Value = u32;
        const SUBJECT: &str = "a number";
        const DEADLINE_MS: u64 = 60_000;

        fn compare(before: &Self::Input, now: &Self::Input) -> Change {
            match Change::of_subject(before.0, now.0) {
                Change::Irrelevant if before != now => Change::Urgent,
                change => change,
            }
        }

        async fn run(&mut self, input: &Arc<Self::Input>) -> Result<u32, Failure> {
            if input.1 == 0 {
                std::future::pending::<()>().await;
            }
            Ok(input.1)
        }

        fn pause_ms(&self) -> u64 {
            600_000
        }
    }

    async fn await_echo(task: &mut Periodic<Echo>, input: (char, u32)) {
        while task.value() != Some(&input.1) {
            task.update(Some(Arc::new(input)), clock::now());
            assert_eq!(task.error(), None);
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_value_expires_while_an_attempt_hangs_and_does_not_outlive_its_subject() {
        let mut task = Periodic::start(&Handle::current(), Echo);
        await_echo(&mut task, ('a', 1)).await;
        await_echo(&mut task, ('a', 2)).await;
        assert!(!task.update(Some(Arc::new(('a', 0))), clock::now()));
        tokio::task::yield_now().await;
        assert!(task.update(Some(Arc::new(('a', 0))), clock::now().plus(660_000)));
        let why = task.error().unwrap().to_string();
        assert_eq!(why, "the check of a number has not finished within 60 s");
        await_echo(&mut task, ('b', 3)).await;
        assert!(task.update(Some(Arc::new(('c', 0))), clock::now()));
        assert_eq!(task.result(), None);
    }
}
