//! Runs properties: functions that panic on an input for which a claim is false. Only tests use it, and it must not
//! know the code that they test.
//!
//! In a test, proptest gives a property some hundred inputs from a fixed seed. Under `scripts/fuzz`
//! the same property gets inputs until the time is up, guided by coverage.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "only tests use this crate"
)]

mod coverage_guided;
mod generator;
mod mutate;

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use proptest::collection::vec;
use proptest::prelude::{Strategy, any};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};

pub use generator::ValueGenerator;
use mutate::mutate_input;

type PropertyFn<'a> = &'a dyn Fn(&[u8]);

/// Tries the samples, then `cases` inputs: mostly samples with a few changes, else random bytes.
pub fn fuzz_bytes(cases: u32, samples: &[Vec<u8>], property: PropertyFn<'_>) {
    let failed = samples
        .iter()
        .find(|one| panics_on_input(property, one))
        .cloned();
    let failed = failed.or_else(|| match coverage_guided::GuidedFuzzer::from_env() {
        Some(run) => run.fuzz_until_failure(samples, property),
        None => find_failure_with_proptest(cases, samples, property),
    });
    if let Some(input) = failed {
        let input = shrink_failing_input(input, property);
        eprintln!("the failing input: b\"{}\"", input.escape_ascii());
        property(&input);
        panic!("the property fails only at times");
    }
}

/// As [`fuzz_bytes`], for a property of texts.
pub fn fuzz_text(cases: u32, samples: &[&str], property: &dyn Fn(&str)) {
    let samples: Vec<Vec<u8>> = samples.iter().map(|&text| text.into()).collect();
    fuzz_bytes(cases, &samples, &|input| {
        property(&String::from_utf8_lossy(input));
    });
}

/// For a property that makes its own values: the input is the list of its choices.
pub fn fuzz_generated(cases: u32, property: &dyn Fn(&mut ValueGenerator<'_>)) {
    let samples = generate_samples(cases / 2, &|draw| draw.0.to_vec());
    fuzz_bytes(cases / 2, &samples, &|input| {
        property(&mut ValueGenerator(input));
    });
}

/// Samples that a function makes from random choices.
pub fn generate_samples(
    count: u32,
    sample: &dyn Fn(&mut ValueGenerator<'_>) -> Vec<u8>,
) -> Vec<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(rng_seed_from_env());
    let mut choices = [0; 512];
    let one = |_| {
        random.fill(&mut choices);
        sample(&mut ValueGenerator(&choices))
    };
    (0..count).map(one).collect()
}

/// Claims that a message is fit for a terminal and a log, whatever input it quotes.
#[track_caller]
pub fn assert_printable(message: &str) {
    let is_odd = |c: char| c.is_control() && c != '\n';
    assert!(!message.is_empty(), "an empty message");
    assert!(!message.contains(is_odd), "not escaped: {message:?}");
}

/// Claims the same of an error and its hints, and that the error is one line.
#[track_caller]
pub fn assert_error_printable(error: &netpipe_base::Error) {
    let message = error.to_string();
    assert!(!message.contains('\n'), "not one line: {message:?}");
    assert_printable(&message);
    for hint in error.hints() {
        assert_printable(hint);
    }
}

fn rng_seed_from_env() -> u64 {
    std::env::var("NETPIPE_TEST_SEED").map_or(1, |seed| seed.parse().unwrap())
}

fn find_failure_with_proptest(
    cases: u32,
    samples: &[Vec<u8>],
    property: PropertyFn<'_>,
) -> Option<Vec<u8>> {
    let changed = (0..samples.len(), vec(any::<u64>(), 1..5));
    let inputs = (0..8u8, changed, vec(any::<u8>(), 0..96));
    let inputs = inputs.prop_map(|(kind, (nth, changes), random)| {
        if kind == 0 {
            return random;
        }
        let mut input = samples[nth].clone();
        for change in changes {
            mutate_input(&mut input, samples, &mut fastrand::Rng::with_seed(change));
        }
        input
    });
    let mut runner = TestRunner::new(Config {
        cases,
        rng_seed: RngSeed::Fixed(rng_seed_from_env()),
        failure_persistence: None,
        max_shrink_iters: 1024,
        ..Config::default()
    });
    let outcome = runner.run(&inputs, |input| {
        if panics_on_input(property, &input) {
            Err(TestCaseError::fail("it panics"))
        } else {
            Ok(())
        }
    });
    match outcome {
        Ok(()) => None,
        Err(TestError::Fail(_, input)) => Some(input),
        Err(TestError::Abort(why)) => panic!("{why}"),
    }
}

/// Whether the property panics. The panic prints nothing: only that of the shortest input does.
fn panics_on_input(property: PropertyFn<'_>, input: &[u8]) -> bool {
    thread_local!(static SUPPRESS_PANIC_OUTPUT: Cell<bool> = const { Cell::new(false) });
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |about| {
            if !SUPPRESS_PANIC_OUTPUT.get() {
                usual(about);
            }
        }));
    });
    SUPPRESS_PANIC_OUTPUT.set(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| property(input)));
    SUPPRESS_PANIC_OUTPUT.set(false);
    outcome.is_err()
}

/// A failing input without the pieces that it fails without.
fn shrink_failing_input(mut input: Vec<u8>, property: PropertyFn<'_>) -> Vec<u8> {
    let mut size = input.len();
    while size > 0 {
        let mut at = 0;
        while at + size <= input.len() {
            let shorter = [&input[..at], &input[at + size..]].concat();
            if panics_on_input(property, &shorter) {
                input = shorter
            } else {
                at += size
            }
        }
        size /= 2;
    }
    input
}

#[test]
fn a_false_claim_is_found_and_shrunk_in_the_same_way_each_time() {
    let property: PropertyFn<'_> = &|input| assert!(!input.contains(&0xff));
    let samples = [b"a sample for which it holds".to_vec()];
    let found = find_failure_with_proptest(256, &samples, property).unwrap();
    assert_eq!(
        find_failure_with_proptest(256, &samples, property).as_ref(),
        Some(&found)
    );
    assert_eq!(shrink_failing_input(found, property), [0xff]);
}
