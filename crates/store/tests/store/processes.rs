//! Tests many processes on one store. The test binary runs itself once for each process.

use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use netpipe_store::{Compare, Kv, LocalKv, Op, Txn};

const JOB_ENV_VAR: &str = "NETPIPE_TEST_KV_JOB";

/// Starts a child process that runs the named job (see the test `job`) on the store in `dir`.
/// `argument` is the number of increments, the key's number, or the first count.
fn spawn_job(job: &str, dir: &Path, argument: usize) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "processes::job", "--nocapture"])
        .env(JOB_ENV_VAR, format!("{job} {argument} {}", dir.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn wait_for_jobs(children: Vec<Child>) {
    for mut child in children {
        // Read stdout to the end, so that the child never blocks on a full pipe.
        std::io::copy(&mut child.stdout.take().unwrap(), &mut std::io::sink()).unwrap();
        assert!(child.wait().unwrap().success());
    }
}

/// The entry point of the child processes, which runs the job named in the environment. Does
/// nothing in a normal test run.
#[test]
fn job() {
    let Ok(job) = std::env::var(JOB_ENV_VAR) else {
        return;
    };

    let mut fields = job.splitn(3, ' ');
    let job = fields.next().unwrap();
    let argument = fields.next().unwrap().parse().unwrap();
    let store = LocalKv::open(Path::new(fields.next().unwrap())).unwrap();
    let store = store.with_lock_timeout(Duration::from_secs(30));

    match job {
        "increment" => {
            for _ in 0..argument {
                increment_counter(&store);
            }
        }
        "put" => {
            let key = format!("key/{argument}");
            store.put(key.as_bytes(), b"").unwrap();
        }
        "count" => {
            for number in argument..usize::MAX {
                let text = number.to_string();
                let ops = [Op::put("counter", text.clone()), Op::put("mirror", text)];
                store.txn(&Txn::unconditional(ops)).unwrap();
                writeln!(std::io::stdout().lock(), "done {number}").unwrap();
            }
        }
        job => panic!("no job {job}"),
    }
}

fn read_number(store: &LocalKv, key: &[u8]) -> usize {
    let kv = store.get(key).unwrap();
    kv.map_or(0, |kv| String::from_utf8(kv.value).unwrap().parse().unwrap())
}

fn increment_counter(store: &LocalKv) {
    loop {
        let current = store.get(b"counter").unwrap();
        let revision = current.as_ref().map_or(0, |kv| kv.mod_revision);
        let next =
            current.map_or(0, |kv| String::from_utf8(kv.value).unwrap().parse().unwrap()) + 1;
        let txn = Txn::when([Compare::mod_revision_equals("counter", revision)])
            .then([Op::put("counter", next.to_string())]);
        if store.txn(&txn).unwrap().succeeded {
            return;
        }
    }
}

#[test]
fn no_increment_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    wait_for_jobs((0..6).map(|_| spawn_job("increment", dir.path(), 25)).collect());

    let store = LocalKv::open(dir.path()).unwrap();
    assert_eq!(read_number(&store, b"counter"), 150);
    assert_eq!(store.get(b"counter").unwrap().unwrap().version, 150);
}

#[test]
fn no_increment_is_lost_between_threads() {
    let dir = tempfile::tempdir().unwrap();
    let shared = LocalKv::open(dir.path()).unwrap();
    std::thread::scope(|scope| {
        for opens_own_handle in [false, false, true, true] {
            let dir = dir.path();
            let shared = &shared;
            scope.spawn(move || {
                let own_handle = opens_own_handle.then(|| LocalKv::open(dir).unwrap());
                for _ in 0..25 {
                    increment_counter(own_handle.as_ref().unwrap_or(shared));
                }
            });
        }
    });

    assert_eq!(read_number(&shared, b"counter"), 100);
}

#[test]
fn forty_cold_puts_at_once() {
    let dir = tempfile::tempdir().unwrap();
    wait_for_jobs((0..40).map(|number| spawn_job("put", dir.path(), number)).collect());

    let store = LocalKv::open(dir.path()).unwrap();
    assert_eq!(store.get_prefix(b"key/").unwrap().len(), 40);
    assert_eq!(store.put(b"last", b"").unwrap(), 42);
}

/// Kills a `count` job once it has reported the commit `kill_at`. Returns the last commit that the
/// job reported before it died.
fn kill_after_commit(mut child: Child, kill_at: usize) -> usize {
    let output = BufReader::new(child.stdout.take().unwrap());
    let mut acknowledged = None;
    for line in output.lines().map_while(Result::ok) {
        let Some(number) = line.strip_prefix("done ") else {
            continue;
        };
        let number: usize = number.parse().unwrap();
        if number == kill_at {
            child.kill().unwrap();
        }
        acknowledged = Some(number);
    }
    child.wait().unwrap();
    acknowledged.unwrap()
}

#[test]
fn a_killed_writer_loses_nothing_it_was_told_of() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = 0;
    for round in 0..6 {
        let child = spawn_job("count", dir.path(), last + 1);
        let acknowledged = kill_after_commit(child, last + 5 + round);

        let store = LocalKv::open(dir.path()).unwrap();
        let stored = read_number(&store, b"counter");
        assert!(stored >= acknowledged, "told of {acknowledged}, found {stored}");
        assert_eq!(read_number(&store, b"mirror"), stored, "half a commit");
        last = stored;
    }
}

#[test]
fn a_lock_held_too_long_names_the_file_and_the_holder() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalKv::open(dir.path()).unwrap().with_lock_timeout(Duration::from_millis(50));
    store.put(b"a", b"").unwrap();

    let locked_file = File::open(store.path()).unwrap();
    locked_file.lock().unwrap();

    for error in [store.put(b"b", b"").unwrap_err(), store.get(b"a").unwrap_err()] {
        let error = netpipe_base::Error::from(error);
        assert!(error.to_string().contains(&store.path().display().to_string()), "{error}");
        assert!(error.to_string().contains(&std::process::id().to_string()), "{error}");
        assert_eq!(error.hints().len(), 1);
    }

    locked_file.unlock().unwrap();
    assert_eq!(store.put(b"b", b"").unwrap(), 3);
}

#[test]
fn the_files_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("a/b");
    let store = LocalKv::open(&state).unwrap();
    store.put(b"a", b"").unwrap();

    let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o7777;
    assert_eq!((mode(&state), mode(store.path())), (0o700, 0o600));
}

#[test]
fn reading_makes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let store = LocalKv::open_read_only(&state);
    assert_eq!(store.get_prefix(b"").unwrap(), []);
    assert!(store.list_leases().unwrap().is_empty());

    let error = netpipe_base::Error::from(store.put(b"a", b"").unwrap_err());
    assert_eq!(error.exit_code(), 4, "{error}");
    assert!(!state.exists());

    LocalKv::open(&state).unwrap().put(b"a", b"").unwrap();
    assert_eq!(store.get_prefix(b"").unwrap().len(), 1);
}

#[test]
fn a_directory_that_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let error = LocalKv::open(&dir.path().join("file/state")).unwrap_err();
    assert!(error.to_string().contains("file/state"), "{error}");
    assert!(!error.hints().is_empty());

    let locked = dir.path().join("locked");
    std::fs::create_dir(&locked).unwrap();
    std::fs::set_permissions(&locked, Permissions::from_mode(0o500)).unwrap();
    // Skip the rest if the directory is writable anyway, as it is for root.
    if File::create(locked.join("probe")).is_err() {
        let error = LocalKv::open(&locked).unwrap().put(b"a", b"").unwrap_err();
        let error = netpipe_base::Error::from(error);
        assert!(error.to_string().contains("kv.redb"), "{error}");
        assert!(error.hints()[0].contains("root"), "{error:?}");
    }
}

#[test]
fn a_file_that_was_replaced_is_opened_anew() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalKv::open(dir.path()).unwrap();
    store.put(b"a", b"").unwrap();

    std::fs::remove_file(store.path()).unwrap();
    assert_eq!(store.get_prefix(b"").unwrap(), []);
    assert_eq!(store.put(b"b", b"").unwrap(), 2);
    assert_eq!(LocalKv::open(dir.path()).unwrap().get_prefix(b"").unwrap().len(), 1);
}
