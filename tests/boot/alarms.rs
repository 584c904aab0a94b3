//! `netpipe status` raises no alarm while ordinary work goes on at the tutorial's site.
//!
//! NETPIPE_TEST_SEED gives the order of the work, and NETPIPE_TEST_ROUNDS the least number of runs of `status`,
//! which is otherwise 60.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::command_output::RunOutput;
use crate::fabric::RouterNetns;
use crate::machine::Machine;
use crate::readme::sh_blocks;
use crate::tutorial::{TUTORIAL_PAGE, start_site};

/// Commands for either host. `$all` has all of its Compose services, and `$one` one of them. Each
/// leaves the site healthy.
const WORK: [&str; 9] = [
    "sed -i 's/version [0-9]*/&1/' compose.yaml; update",
    "up --force-recreate $all",
    "docker compose restart $all; up $all",
    "docker compose run --rm --no-deps app psql -h db -U postgres -c 'select pg_sleep(3)'",
    "docker compose run --rm --no-deps app sh -c 'sleep 2; exit 7' || test $? = 7",
    "docker compose run --rm --no-deps app no-such-program && exit 1; true",
    "up --scale app=4 app; up --scale app=1 app; up app",
    "docker compose stop $one; sleep $away; up $all",
    "docker compose down; sleep $away; up $all",
];

/// Leaves CPU time for the work.
const PAUSE: Duration = Duration::from_secs(1);

fn setting(name: &str) -> Option<usize> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The work at hand, and how often `status` has run.
#[derive(Default)]
struct Progress {
    step: Mutex<String>,
    runs: AtomicUsize,
}

impl Progress {
    fn step(&self) -> String {
        self.step.lock().unwrap().clone()
    }
}

#[test]
fn status_raises_no_alarm_during_ordinary_work() {
    let seed = setting("NETPIPE_TEST_SEED").unwrap_or(1);
    let least = setting("NETPIPE_TEST_ROUNDS").unwrap_or(60);
    eprintln!("NETPIPE_TEST_SEED={seed}");
    let (router, hosts) = start_site();
    let [h1, h2] = &hosts;
    h1.until("netpipe status");
    let progress = Progress::default();
    let (on_h1, on_h2, visits) = thread::scope(|scope| {
        let worker = scope.spawn(|| work(h1, seed, least, &progress));
        let repeat = |attempt: &dyn Fn() -> bool| {
            let mut results = Vec::new();
            while !worker.is_finished() {
                results.push(attempt());
                thread::sleep(PAUSE);
            }
            results
        };
        thread::scope(|scope| {
            let on_h1 = scope.spawn(|| repeat(&|| is_quiet(h1, "h1", &progress)));
            let on_h2 = scope.spawn(|| repeat(&|| is_quiet(h2, "h2", &progress)));
            let visits = repeat(&|| site_works(&router, h2, &progress));
            (on_h1.join().unwrap(), on_h2.join().unwrap(), visits)
        })
    });
    let failures = |results: &[bool]| results.iter().filter(|good| !**good).count();
    let runs = [on_h1, on_h2].concat();
    eprintln!(
        "{} alarms in {} runs of status; {} of {} visits failed",
        failures(&runs),
        runs.len(),
        failures(&visits),
        visits.len()
    );
    assert!(visits.contains(&true), "the client never got the site");
    assert_eq!(failures(&runs), 0, "NETPIPE_TEST_SEED={seed}");
}

/// Does each kind of work once, and goes on until `status` has run `least` times.
fn work(h1: &Machine, seed: usize, least: usize, progress: &Progress) {
    let blocks = sh_blocks(TUTORIAL_PAGE).concat();
    let (_, update) = blocks.split_once("update() {").unwrap();
    let (update, _) = update.split_once("\n}").unwrap();
    let mut random = fastrand::Rng::with_seed(seed as u64);
    let mut kinds = WORK.map(|line| (line, random.bool()));
    let begin = Instant::now();
    for pass in 0.. {
        random.shuffle(&mut kinds);
        for (line, here) in &mut kinds {
            if pass > 0 && progress.runs.load(Ordering::Relaxed) >= least {
                return;
            }
            // Alternate, so that two passes bring each kind of work to both hosts.
            *here = !*here;
            let place = if *here {
                let one = random.choice(["proxy", "app", "db"]).unwrap();
                format!("all='proxy app db' one={one}")
            } else {
                "DOCKER_HOST=ssh://root@h2 all=app one=app".to_owned()
            };
            let step = format!("export {place} away={}; {line}", random.u8(..20));
            eprintln!("{} s: {step}", begin.elapsed().as_secs());
            progress.step.lock().unwrap().clone_from(&step);
            h1.sh(&format!(
                "cd ~/shop; update() {{ {update}; }}
                up() {{ docker compose up -d --wait --no-deps \"$@\"; }}
                {step}"
            ));
        }
    }
}

fn is_quiet(host: &Machine, name: &str, progress: &Progress) -> bool {
    let step = progress.step();
    let status = host.run("netpipe status");
    progress.runs.fetch_add(1, Ordering::Relaxed);
    passed(&status, &format!("alarm on {name} during `{step}`"))
}

/// Some of the work takes the site down on purpose, so failed visits only help to judge an alarm.
fn site_works(router: &RouterNetns, h2: &Machine, progress: &Progress) -> bool {
    let what = format!("failed visit during `{}`", progress.step());
    let fetch = format!(
        "nsenter -t {} -n curl -ksSf -m 5 --noproxy '*' --resolve shop.localhost:443:198.18.1.10 https://shop.localhost",
        router.pid()
    );
    // A replica that ends meanwhile says nothing about the database.
    let query = "app=$(pgrep -nf '^nginx: master') || exit 0
        nsenter -t $app -m -n pg_isready -h db || test ! -e /proc/$app";
    passed(&h2.run_on_router(&fetch), &what) && passed(&h2.run(query), &what)
}

fn passed(run: &RunOutput, failure: &str) -> bool {
    let passed = run.code() == Some(0);
    if !passed {
        eprint!("{failure}:\n{}{}", run.out, run.err);
    }
    passed
}
