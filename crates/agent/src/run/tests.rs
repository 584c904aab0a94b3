//! The loop and its queue on a paused clock, without a kernel.

use std::cell::RefCell;
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};

use super::{Message, Runner, run};
use crate::queue::{Notice, Outcome, Priority, Ranked};

/// A rank and a number.
type Key = (u8, u32);

impl Ranked for Key {
    fn rank(&self) -> Option<u8> {
        Some(self.0)
    }
}

const BRIDGE: Key = (0, 0);
const WEB: Key = (1, 0);
const DB: Key = (1, 1);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Gets the key and the time in ms; gives how many ms the run takes, and its outcome.
type Work = fn(Key, u128) -> (u64, Outcome);

struct Scene {
    work: Work,
    begin: Instant,
    sender: UnboundedSender<Message<Key>>,
    /// Each run causes an event for its own key, so many ms after its end.
    echo: Option<u64>,
    starts: RefCell<Vec<(Key, u128)>>,
    notices: RefCell<Vec<Notice>>,
}

impl Runner<Key> for Scene {
    type Subject = ();

    async fn run(&self, key: Key) -> ((), Outcome) {
        let now = self.begin.elapsed().as_millis();
        self.starts.borrow_mut().push((key, now));
        let (takes, outcome) = (self.work)(key, now);
        sleep(ms(takes)).await;
        if let Some(after) = self.echo.filter(|_| outcome != Outcome::Done) {
            let sender = self.sender.clone();
            tokio::spawn(async move {
                sleep(ms(after)).await;
                let _ = sender.send(Message::Add(key, ms(50), Priority::Event));
            });
        }
        ((), outcome)
    }

    fn notice(&self, _key: Key, (): (), notice: Notice) {
        self.notices.borrow_mut().push(notice);
    }
}

impl Scene {
    /// Plays events, each at its time in ms, and stops the loop at `end`.
    async fn play(
        work: Work,
        echo: Option<u64>,
        events: &[(u64, Key, Priority)],
        end: u64,
    ) -> Self {
        let (sender, messages) = unbounded_channel();
        let scene = Self {
            work,
            begin: Instant::now(),
            sender,
            echo,
            starts: RefCell::default(),
            notices: RefCell::default(),
        };
        let source = async {
            for (at, key, priority) in events {
                tokio::time::sleep_until(scene.begin + ms(*at)).await;
                let _ = scene.sender.send(Message::Add(*key, ms(50), *priority));
            }
            tokio::time::sleep_until(scene.begin + ms(end)).await;
            let _ = scene.sender.send(Message::Stop(Ok(())));
        };
        tokio::join!(run(messages, &scene), source).0.unwrap();
        scene
    }

    fn starts(&self, of: Key) -> Vec<u128> {
        let all = self.starts.borrow();
        let own = all.iter().filter(|(key, _)| *key == of);
        own.map(|(_, at)| *at).collect()
    }
}

fn event(at: u64, key: Key) -> (u64, Key, Priority) {
    (at, key, Priority::Event)
}

fn failed() -> Outcome {
    Outcome::Failed("no answer".into())
}

#[tokio::test(start_paused = true)]
async fn events_merge_and_one_during_a_run_is_not_lost() {
    let events = [0, 10, 20, 100, 110].map(|at| event(at, WEB));
    let scene = Scene::play(|_, _| (500, Outcome::Done), None, &events, 60_000).await;
    assert_eq!(scene.starts(WEB), [50, 550]);
    assert_eq!(*scene.notices.borrow(), []);
}

#[tokio::test(start_paused = true)]
async fn a_bridge_comes_before_its_ports_unless_it_hangs() {
    let events = [event(0, WEB), event(30, BRIDGE)];
    let quick = Scene::play(|_, _| (200, Outcome::Done), None, &events, 5000).await;
    assert_eq!(
        (quick.starts(BRIDGE), quick.starts(WEB)),
        (vec![80], vec![280])
    );
    let hung = Scene::play(|_, _| (30_000, Outcome::Done), None, &events, 5000).await;
    assert!(hung.starts(WEB)[0] <= 1100, "{:?}", hung.starts(WEB));
}

#[tokio::test(start_paused = true)]
async fn slow_keys_and_a_full_pass_delay_no_event() {
    let slow = (10..30).map(|number| event(0, (1, number)));
    let pass = (100..1100).map(|number| (0, (1, number), Priority::Background));
    let events: Vec<_> = slow.chain(pass).chain([event(5000, DB)]).collect();
    let work = |key, _| (if key == DB { 5 } else { 19_000 }, Outcome::Done);
    let scene = Scene::play(work, None, &events, 6000).await;
    assert!(scene.starts(DB)[0] <= 5200, "{:?}", scene.starts(DB));
    assert!(scene.starts((1, 29))[0] < 1000);
    // Threads are bounded.
    assert_eq!(scene.starts.borrow().len(), 64 + 1);
}

#[tokio::test(start_paused = true)]
async fn slow_keys_that_do_end_get_no_more_threads() {
    let events: Vec<_> = (0..300).map(|number| event(0, (1, number))).collect();
    let scene = Scene::play(|_, _| (900, Outcome::Done), None, &events, 60_000).await;
    let starts = scene.starts.borrow();
    let together = starts.iter().filter(|(_, at)| (5000..5900).contains(at));
    assert!((1..=16).contains(&together.count()));
    assert_eq!(starts.len(), 300);
}

#[tokio::test(start_paused = true)]
async fn a_failure_backs_off_despite_its_own_events_and_is_told_once() {
    let work = |_, now| {
        (
            0,
            if now < 150_000 {
                failed()
            } else {
                Outcome::Done
            },
        )
    };
    let scene = Scene::play(work, Some(10), &[event(0, WEB)], 600_000).await;
    let seconds = [0, 1, 3, 7, 15, 31, 63, 123, 183];
    assert_eq!(scene.starts(WEB), seconds.map(|at| at * 1000 + 50));
    let told = [Notice::Failed("no answer".into()), Notice::Healthy];
    assert_eq!(*scene.notices.borrow(), told);
}

#[tokio::test(start_paused = true)]
async fn an_event_ends_a_long_backoff() {
    let work = |_, now| {
        (
            0,
            if now < 100_500 {
                failed()
            } else {
                Outcome::Done
            },
        )
    };
    // The second event falls into the echo of the run that the first one causes.
    let events = [event(0, WEB), event(100_400, WEB), event(100_500, WEB)];
    let scene = Scene::play(work, None, &events, 600_000).await;
    assert_eq!(scene.starts(WEB)[7..], [100_450, 101_450]);
    assert_eq!(scene.notices.borrow().last(), Some(&Notice::Healthy));
}

#[tokio::test(start_paused = true)]
async fn a_fight_slows_down_and_ends_with_a_calm() {
    let work = |_, now| match now < 3_600_000 {
        true => (0, Outcome::Repaired("it is down".into())),
        false => (0, Outcome::Done),
    };
    let scene = Scene::play(work, Some(1), &[event(0, WEB)], 7_200_000).await;
    let starts = scene.starts(WEB);
    assert!(starts[9] < 1000 && starts.len() < 30, "{starts:?}");
    let told = [Notice::Contested("it is down".into()), Notice::Healthy];
    assert_eq!(*scene.notices.borrow(), told);
}

#[tokio::test(start_paused = true)]
async fn repairs_that_are_rare_or_differ_are_no_fight() {
    let rare: Vec<_> = (0..30).map(|nth| event(nth * 180_000, WEB)).collect();
    let varied: Vec<_> = (0..30).map(|nth| event(nth * 1000, DB)).collect();
    let work = |key, now| match (now % 1000 == 50, key) {
        (true, WEB) => (0, Outcome::Repaired("the same".into())),
        (true, _) => (0, Outcome::Repaired(format!("{}", now / 1000 % 3))),
        (false, _) => (0, Outcome::Done),
    };
    for (events, key) in [(rare, WEB), (varied, DB)] {
        let scene = Scene::play(work, None, &events, 6_000_000).await;
        assert_eq!(scene.starts(key).len(), 60);
        assert_eq!(*scene.notices.borrow(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_repeats_and_a_stop_waits_for_what_runs() {
    let work = |_, _| (1000, Outcome::Again(Duration::from_secs(300)));
    let scene = Scene::play(work, None, &[event(0, WEB)], 602_100).await;
    assert_eq!(scene.starts(WEB), [50, 301_050, 602_050]);
    assert_eq!(scene.begin.elapsed(), ms(603_050));
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_container_during_a_failing_run_is_no_echo() {
    // The runs end at 19, 39, 60 and 83 s; the next one would begin 8 s later.
    let events = [event(0, WEB), (70_000, WEB, Priority::Engine)];
    let scene = Scene::play(|_, _| (19_000, failed()), Some(10), &events, 90_000).await;
    assert_eq!(scene.starts(WEB)[3..], [64_050, 84_050]);
}

#[tokio::test(start_paused = true)]
async fn a_new_reason_updates_a_problem() {
    let work = |_, now| (0, Outcome::Failed(format!("{}", now / 5000)));
    let scene = Scene::play(work, None, &[event(0, WEB)], 8000).await;
    let told = [Notice::Failed("0".into()), Notice::Still("1".into())];
    assert_eq!(*scene.notices.borrow(), told);
}

#[tokio::test(start_paused = true)]
async fn events_without_end_cost_one_run_a_second() {
    let events: Vec<_> = (0..6000).map(|nth| event(nth * 10, WEB)).collect();
    let scene = Scene::play(|_, _| (5, Outcome::Done), None, &events, 70_000).await;
    let starts = scene.starts(WEB);
    assert!((60..70).contains(&starts.len()), "{starts:?}");
    assert!(starts.windows(2).all(|two| two[1] - two[0] < 1100));
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_container_overtakes_keys_that_are_slowed_down() {
    // Both keys run five times in vain. The next event for each waits, until the engine names one.
    let churn = (0..6).flat_map(|nth| [WEB, DB].map(|key| event(nth * 100, key)));
    let start = [(600, WEB, Priority::Engine), event(700, (1, 2))];
    let events: Vec<_> = churn.chain(start).collect();
    let scene = Scene::play(|_, _| (0, Outcome::Done), None, &events, 5000).await;
    let starts = scene.starts.borrow();
    let order: Vec<_> = starts[10..].iter().map(|(key, _)| *key).collect();
    assert_eq!(order, [WEB, (1, 2), DB]);
}

#[tokio::test(start_paused = true)]
async fn repairs_after_failures_are_no_fight() {
    let events: Vec<_> = (0..30).map(|nth| event(nth * 5000, WEB)).collect();
    let work = |_, now| match now % 5000 {
        50 => (0, failed()),
        1050 => (0, Outcome::Repaired("the route is missing".into())),
        _ => (0, Outcome::Done),
    };
    let scene = Scene::play(work, None, &events, 200_000).await;
    assert_eq!(scene.starts(WEB).len(), 90);
    let notices = scene.notices.borrow();
    assert!(
        !notices
            .iter()
            .any(|one| matches!(one, Notice::Contested(_)))
    );
}
