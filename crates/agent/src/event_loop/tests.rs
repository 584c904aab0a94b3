//! Tests of the event loop and its queue on a paused clock, without a kernel.

use std::cell::RefCell;
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};

use super::{WorkQueueMessage, WorkRunner, run_work_queue_until_stopped};
use crate::queue::{RankedWorkKey, WorkHealthChange, WorkOutcome, WorkPriority};

/// A work key made of its rank and a distinguishing number.
type TestKey = (u8, u32);

impl RankedWorkKey for TestKey {
    fn rank(&self) -> Option<u8> {
        Some(self.0)
    }
}

const BRIDGE_KEY: TestKey = (0, 0);
const WEB_KEY: TestKey = (1, 0);
const DB_KEY: TestKey = (1, 1);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Takes the key and the current time in ms. Returns the run's duration in ms, and its outcome.
type FakeWorkFn = fn(TestKey, u128) -> (u64, WorkOutcome);

struct QueueSimulation {
    work: FakeWorkFn,
    started: Instant,
    sender: UnboundedSender<WorkQueueMessage<TestKey>>,
    /// If set, each run that is not `Done` causes an event for its own key this many ms after it
    /// ends.
    echo: Option<u64>,
    starts: RefCell<Vec<(TestKey, u128)>>,
    health_changes: RefCell<Vec<WorkHealthChange>>,
}

impl WorkRunner<TestKey> for QueueSimulation {
    type Subject = ();

    async fn run(&self, key: TestKey) -> ((), WorkOutcome) {
        let now = self.started.elapsed().as_millis();
        self.starts.borrow_mut().push((key, now));
        let (duration_ms, outcome) = (self.work)(key, now);
        sleep(ms(duration_ms)).await;

        if let Some(delay_ms) = self.echo.filter(|_| outcome != WorkOutcome::Done) {
            let sender = self.sender.clone();
            tokio::spawn(async move {
                sleep(ms(delay_ms)).await;
                let _ = sender.send(WorkQueueMessage::Add(key, ms(50), WorkPriority::Event));
            });
        }
        ((), outcome)
    }

    fn report_health_change(&self, _key: TestKey, (): (), change: WorkHealthChange) {
        self.health_changes.borrow_mut().push(change);
    }
}

impl QueueSimulation {
    /// Sends each event at its time in ms, and stops the loop at `end` ms. An event makes its key
    /// due 50 ms later.
    async fn play_events(
        work: FakeWorkFn,
        echo: Option<u64>,
        events: &[(u64, TestKey, WorkPriority)],
        end: u64,
    ) -> Self {
        let (sender, messages) = unbounded_channel();
        let simulation = Self {
            work,
            started: Instant::now(),
            sender,
            echo,
            starts: RefCell::default(),
            health_changes: RefCell::default(),
        };

        let source = async {
            for (at, key, priority) in events {
                tokio::time::sleep_until(simulation.started + ms(*at)).await;
                let _ = simulation.sender.send(WorkQueueMessage::Add(*key, ms(50), *priority));
            }
            tokio::time::sleep_until(simulation.started + ms(end)).await;
            let _ = simulation.sender.send(WorkQueueMessage::Stop(Ok(())));
        };

        let (result, ()) =
            tokio::join!(run_work_queue_until_stopped(messages, &simulation), source);
        result.unwrap();
        simulation
    }

    fn start_times(&self, key: TestKey) -> Vec<u128> {
        self.starts
            .borrow()
            .iter()
            .filter(|(started_key, _)| *started_key == key)
            .map(|(_, at)| *at)
            .collect()
    }
}

fn event_at(at: u64, key: TestKey) -> (u64, TestKey, WorkPriority) {
    (at, key, WorkPriority::Event)
}

fn failed_outcome() -> WorkOutcome {
    WorkOutcome::Failed("no answer".into())
}

#[tokio::test(start_paused = true)]
async fn events_merge_and_one_during_a_run_is_not_lost() {
    let events = [0, 10, 20, 100, 110].map(|at| event_at(at, WEB_KEY));
    let simulation =
        QueueSimulation::play_events(|_, _| (500, WorkOutcome::Done), None, &events, 60_000).await;
    assert_eq!(simulation.start_times(WEB_KEY), [50, 550]);
    assert_eq!(*simulation.health_changes.borrow(), []);
}

#[tokio::test(start_paused = true)]
async fn a_bridge_comes_before_its_ports_unless_it_hangs() {
    let events = [event_at(0, WEB_KEY), event_at(30, BRIDGE_KEY)];
    let quick =
        QueueSimulation::play_events(|_, _| (200, WorkOutcome::Done), None, &events, 5000).await;
    assert_eq!((quick.start_times(BRIDGE_KEY), quick.start_times(WEB_KEY)), (vec![80], vec![280]));

    let hung =
        QueueSimulation::play_events(|_, _| (30_000, WorkOutcome::Done), None, &events, 5000).await;
    assert!(hung.start_times(WEB_KEY)[0] <= 1100, "{:?}", hung.start_times(WEB_KEY));
}

#[tokio::test(start_paused = true)]
async fn slow_keys_and_a_full_pass_delay_no_event() {
    let slow = (10..30).map(|number| event_at(0, (1, number)));
    let pass = (100..1100).map(|number| (0, (1, number), WorkPriority::Background));
    let events: Vec<_> = slow.chain(pass).chain([event_at(5000, DB_KEY)]).collect();
    let work = |key, _| (if key == DB_KEY { 5 } else { 19_000 }, WorkOutcome::Done);

    let simulation = QueueSimulation::play_events(work, None, &events, 6000).await;

    assert!(simulation.start_times(DB_KEY)[0] <= 5200, "{:?}", simulation.start_times(DB_KEY));
    assert!(simulation.start_times((1, 29))[0] < 1000);
    // Background keys may take only half of the 128 slots. The event's key runs in addition.
    assert_eq!(simulation.starts.borrow().len(), 64 + 1);
}

#[tokio::test(start_paused = true)]
async fn slow_keys_that_do_end_get_no_more_threads() {
    let events: Vec<_> = (0..300).map(|number| event_at(0, (1, number))).collect();
    let simulation =
        QueueSimulation::play_events(|_, _| (900, WorkOutcome::Done), None, &events, 60_000).await;

    let starts = simulation.starts.borrow();
    let together = starts.iter().filter(|(_, at)| (5000..5900).contains(at));
    assert!((1..=16).contains(&together.count()));
    assert_eq!(starts.len(), 300);
}

#[tokio::test(start_paused = true)]
async fn a_failure_backs_off_despite_its_own_events_and_is_told_once() {
    let work = |_, now| match now {
        ..150_000 => (0, failed_outcome()),
        _ => (0, WorkOutcome::Done),
    };

    let simulation =
        QueueSimulation::play_events(work, Some(10), &[event_at(0, WEB_KEY)], 600_000).await;

    // The delay doubles from a second up to a minute.
    let seconds = [0, 1, 3, 7, 15, 31, 63, 123, 183];
    assert_eq!(simulation.start_times(WEB_KEY), seconds.map(|at| at * 1000 + 50));
    let expected = [WorkHealthChange::Failed("no answer".into()), WorkHealthChange::Healthy];
    assert_eq!(*simulation.health_changes.borrow(), expected);
}

#[tokio::test(start_paused = true)]
async fn an_event_ends_a_long_backoff() {
    let work = |_, now| match now {
        ..100_500 => (0, failed_outcome()),
        _ => (0, WorkOutcome::Done),
    };
    // The event at 100.5 s falls into the window for self-caused events after the failed run at
    // 100.45 s.
    let events = [event_at(0, WEB_KEY), event_at(100_400, WEB_KEY), event_at(100_500, WEB_KEY)];

    let simulation = QueueSimulation::play_events(work, None, &events, 600_000).await;
    assert_eq!(simulation.start_times(WEB_KEY)[7..], [100_450, 101_450]);
    assert_eq!(simulation.health_changes.borrow().last(), Some(&WorkHealthChange::Healthy));
}

#[tokio::test(start_paused = true)]
async fn a_fight_slows_down_and_ends_with_a_calm() {
    let work = |_, now| {
        if now < 3_600_000 {
            (0, WorkOutcome::Repaired("it is down".into()))
        } else {
            (0, WorkOutcome::Done)
        }
    };

    let simulation =
        QueueSimulation::play_events(work, Some(1), &[event_at(0, WEB_KEY)], 7_200_000).await;

    let starts = simulation.start_times(WEB_KEY);
    assert!(starts[9] < 1000 && starts.len() < 30, "{starts:?}");
    let expected = [WorkHealthChange::Contested("it is down".into()), WorkHealthChange::Healthy];
    assert_eq!(*simulation.health_changes.borrow(), expected);
}

#[tokio::test(start_paused = true)]
async fn repairs_that_are_rare_or_differ_are_no_fight() {
    let rare: Vec<_> = (0..30).map(|index| event_at(index * 180_000, WEB_KEY)).collect();
    let varied: Vec<_> = (0..30).map(|index| event_at(index * 1000, DB_KEY)).collect();
    // Only the run 50 ms after an event repairs something. The run that confirms it finds nothing.
    let work = |key, now| match (now % 1000 == 50, key) {
        (true, WEB_KEY) => (0, WorkOutcome::Repaired("the same".into())),
        (true, _) => (0, WorkOutcome::Repaired(format!("{}", now / 1000 % 3))),
        (false, _) => (0, WorkOutcome::Done),
    };

    for (events, key) in [(rare, WEB_KEY), (varied, DB_KEY)] {
        let simulation = QueueSimulation::play_events(work, None, &events, 6_000_000).await;
        assert_eq!(simulation.start_times(key).len(), 60);
        assert_eq!(*simulation.health_changes.borrow(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_repeats_and_a_stop_waits_for_what_runs() {
    let work = |_, _| (1000, WorkOutcome::Again(Duration::from_secs(300)));
    let simulation =
        QueueSimulation::play_events(work, None, &[event_at(0, WEB_KEY)], 602_100).await;
    assert_eq!(simulation.start_times(WEB_KEY), [50, 301_050, 602_050]);
    assert_eq!(simulation.started.elapsed(), ms(603_050));
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_container_during_a_failing_run_is_no_echo() {
    // The runs end at 19, 39, 60 and 83 s; the next one would begin 8 s later.
    let events = [event_at(0, WEB_KEY), (70_000, WEB_KEY, WorkPriority::Engine)];
    let simulation =
        QueueSimulation::play_events(|_, _| (19_000, failed_outcome()), Some(10), &events, 90_000)
            .await;
    assert_eq!(simulation.start_times(WEB_KEY)[3..], [64_050, 84_050]);
}

#[tokio::test(start_paused = true)]
async fn a_new_reason_updates_a_problem() {
    let work = |_, now| (0, WorkOutcome::Failed(format!("{}", now / 5000)));
    let simulation = QueueSimulation::play_events(work, None, &[event_at(0, WEB_KEY)], 8000).await;
    let expected =
        [WorkHealthChange::Failed("0".into()), WorkHealthChange::StillFailing("1".into())];
    assert_eq!(*simulation.health_changes.borrow(), expected);
}

#[tokio::test(start_paused = true)]
async fn events_without_end_cost_one_run_a_second() {
    let events: Vec<_> = (0..6000).map(|index| event_at(index * 10, WEB_KEY)).collect();
    let simulation =
        QueueSimulation::play_events(|_, _| (5, WorkOutcome::Done), None, &events, 70_000).await;
    let starts = simulation.start_times(WEB_KEY);
    assert!((60..70).contains(&starts.len()), "{starts:?}");
    assert!(starts.windows(2).all(|pair| pair[1] - pair[0] < 1100));
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_container_overtakes_keys_that_are_slowed_down() {
    // Both keys run five times with nothing to do, so they are throttled. An engine event then
    // lifts the throttle for one of them.
    let churn = (0..6).flat_map(|index| [WEB_KEY, DB_KEY].map(|key| event_at(index * 100, key)));
    let start = [(600, WEB_KEY, WorkPriority::Engine), event_at(700, (1, 2))];
    let events: Vec<_> = churn.chain(start).collect();

    let simulation =
        QueueSimulation::play_events(|_, _| (0, WorkOutcome::Done), None, &events, 5000).await;

    let starts = simulation.starts.borrow();
    let order: Vec<_> = starts[10..].iter().map(|(key, _)| *key).collect();
    assert_eq!(order, [WEB_KEY, (1, 2), DB_KEY]);
}

#[tokio::test(start_paused = true)]
async fn repairs_after_failures_are_no_fight() {
    let events: Vec<_> = (0..30).map(|index| event_at(index * 5000, WEB_KEY)).collect();
    // After each event, the key fails, is repaired a second later, and is then confirmed.
    let work = |_, now| match now % 5000 {
        50 => (0, failed_outcome()),
        1050 => (0, WorkOutcome::Repaired("the route is missing".into())),
        _ => (0, WorkOutcome::Done),
    };

    let simulation = QueueSimulation::play_events(work, None, &events, 200_000).await;

    assert_eq!(simulation.start_times(WEB_KEY).len(), 90);
    let changes = simulation.health_changes.borrow();
    assert!(!changes.iter().any(|change| matches!(change, WorkHealthChange::Contested(_))));
}
