//! Runs properties: functions that panic on an input for which a claim is false. Only tests use
//! this crate, and it must not know the code that they test. Start reading at `fuzz_bytes`.
//!
//! In a normal test run, proptest gives a property a few hundred inputs from a fixed seed. Under
//! `scripts/fuzz`, the property gets coverage-guided inputs until the time is up.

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

/// Tests a property with the samples, and then with `cases` more inputs: mostly mutated samples,
/// otherwise random bytes.
pub fn fuzz_bytes(cases: u32, samples: &[Vec<u8>], property: PropertyFn<'_>) {
    let failing_input = samples.iter().find(|sample| panics_on_input(property, sample)).cloned();
    let failing_input = failing_input.or_else(|| match coverage_guided::GuidedFuzzer::from_env() {
        Some(fuzzer) => fuzzer.fuzz_until_failure(samples, property),
        None => find_failure_with_proptest(cases, samples, property),
    });

    if let Some(input) = failing_input {
        let input = shrink_failing_input(input, property);
        eprintln!("the failing input: b\"{}\"", input.escape_ascii());
        property(&input);
        panic!("the property fails only at times");
    }
}

/// Tests a property of text, in the same way as [`fuzz_bytes`]. Invalid UTF-8 in an input is
/// replaced.
pub fn fuzz_text(cases: u32, samples: &[&str], property: &dyn Fn(&str)) {
    let samples: Vec<Vec<u8>> = samples.iter().map(|&text| text.into()).collect();
    fuzz_bytes(cases, &samples, &|input| {
        property(&String::from_utf8_lossy(input));
    });
}

/// Tests a property that generates its own values. The fuzzed input supplies the generator's
/// choices.
pub fn fuzz_generated(cases: u32, property: &dyn Fn(&mut ValueGenerator<'_>)) {
    let samples = generate_samples(cases / 2, &|generator| generator.0.to_vec());
    fuzz_bytes(cases / 2, &samples, &|input| {
        property(&mut ValueGenerator(input));
    });
}

/// Returns `count` samples that `sample` builds from random choices.
pub fn generate_samples(
    count: u32,
    sample: &dyn Fn(&mut ValueGenerator<'_>) -> Vec<u8>,
) -> Vec<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(rng_seed_from_env());
    let mut choices = [0; 512];
    let next_sample = |_| {
        random.fill(&mut choices);
        sample(&mut ValueGenerator(&choices))
    };
    (0..count).map(next_sample).collect()
}

/// Asserts that a message is safe for a terminal and a log, whatever input it quotes.
#[track_caller]
pub fn assert_printable(message: &str) {
    let is_unprintable = |c: char| c.is_control() && c != '\n';
    assert!(!message.is_empty(), "an empty message");
    assert!(!message.contains(is_unprintable), "not escaped: {message:?}");
}

/// Asserts that an error is one line, and that the error and its hints are safe for a terminal and
/// a log.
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
    let mutations = (0..samples.len(), vec(any::<u64>(), 1..5));
    let inputs = (0..8u8, mutations, vec(any::<u8>(), 0..96));
    let inputs = inputs.prop_map(|(kind, (sample_index, seeds), random)| {
        if kind == 0 {
            return random;
        }
        let mut input = samples[sample_index].clone();
        for seed in seeds {
            mutate_input(&mut input, samples, &mut fastrand::Rng::with_seed(seed));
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
        Err(TestError::Abort(reason)) => panic!("{reason}"),
    }
}

/// Returns whether the property panics on an input. The panic message is suppressed, so that only
/// the shrunk input's panic is printed.
fn panics_on_input(property: PropertyFn<'_>, input: &[u8]) -> bool {
    thread_local!(static SUPPRESS_PANIC_OUTPUT: Cell<bool> = const { Cell::new(false) });
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !SUPPRESS_PANIC_OUTPUT.get() {
                previous_hook(info);
            }
        }));
    });

    SUPPRESS_PANIC_OUTPUT.set(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| property(input)));
    SUPPRESS_PANIC_OUTPUT.set(false);
    outcome.is_err()
}

/// Shrinks a failing input, by removing ever smaller pieces as long as it still fails.
fn shrink_failing_input(mut input: Vec<u8>, property: PropertyFn<'_>) -> Vec<u8> {
    let mut size = input.len();
    while size > 0 {
        let mut offset = 0;
        while offset + size <= input.len() {
            let shorter = [&input[..offset], &input[offset + size..]].concat();
            if panics_on_input(property, &shorter) {
                input = shorter;
            } else {
                offset += size;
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
    let failing_input = find_failure_with_proptest(256, &samples, property).unwrap();
    assert_eq!(find_failure_with_proptest(256, &samples, property).as_ref(), Some(&failing_input));
    assert_eq!(shrink_failing_input(failing_input, property), [0xff]);
}
