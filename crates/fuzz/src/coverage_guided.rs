//! The search of `scripts/fuzz`: an input that takes a new way through the code is kept, and changed
//! further. The compiler counts the ways (LLVM's SanitizerCoverage, "Inline 8bit-counters").

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::{PropertyFn, mutate_input, panics_on_input};

/// Most counters are zero, so they are compared with zeros in blocks, by the C library.
static ZERO_COUNTER_BLOCK: [u8; 512] = [0; 512];

static EDGE_COUNTERS: AtomicPtr<u8> = AtomicPtr::new(std::ptr::null_mut());
static EDGE_COUNT: AtomicUsize = AtomicUsize::new(0);

/// An instrumented program calls this before `main`, with the counters of all its crates.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
extern "C" fn __sanitizer_cov_8bit_counters_init(start: *mut u8, end: *mut u8) {
    EDGE_COUNTERS.store(start, Relaxed);
    EDGE_COUNT.store(end.addr() - start.addr(), Relaxed);
}

pub(super) struct GuidedFuzzer {
    corpus: PathBuf,
    end: Instant,
    /// How often the last input took each edge.
    counts: Vec<u8>,
    /// For each edge, a bit for each power of two that its count has reached.
    seen: Vec<u8>,
}

impl GuidedFuzzer {
    pub fn from_env() -> Option<Self> {
        let corpus = std::env::var_os("NETPIPE_FUZZ_CORPUS")?.into();
        let seconds = std::env::var("NETPIPE_FUZZ_SECONDS").unwrap();
        let edges = EDGE_COUNT.load(Relaxed);
        assert!(edges > 0, "this build counts no edges: use scripts/fuzz");
        Some(Self {
            corpus,
            end: Instant::now() + Duration::from_secs(seconds.parse().unwrap()),
            counts: vec![0; edges],
            seen: vec![0; edges],
        })
    }

    /// The first input that fails before the time is up.
    pub fn fuzz_until_failure(
        mut self,
        samples: &[Vec<u8>],
        property: PropertyFn<'_>,
    ) -> Option<Vec<u8>> {
        let saved = fs::read_dir(&self.corpus).unwrap();
        let saved = saved.map(|entry| fs::read(entry.unwrap().path()).unwrap());
        let mut waiting: Vec<_> = saved.chain(samples.iter().cloned()).collect();
        // After a failure, also a hang or an abort, the input is in this file for the next run.
        let last = self.corpus.join("last");
        let file = File::create(&last).unwrap();
        let mut kept = samples.to_vec();
        let mut tried = 0;
        let mut random = fastrand::Rng::new();
        while !waiting.is_empty() || Instant::now() < self.end {
            let input = waiting.pop().unwrap_or_else(|| {
                let mut input = kept[random.usize(..kept.len())].clone();
                for _ in 0..1u8 << random.u8(..3) {
                    mutate_input(&mut input, &kept, &mut random);
                }
                input
            });
            file.write_all_at(&input, 0).unwrap();
            file.set_len(input.len() as u64).unwrap();
            tried += 1;
            if self.run_with_coverage(property, &input) {
                return Some(input);
            }
            if self.record_new_coverage() {
                let mut hash = DefaultHasher::new();
                input.hash(&mut hash);
                fs::write(self.corpus.join(format!("{:016x}", hash.finish())), &input).unwrap();
                kept.push(input);
            }
        }
        fs::remove_file(last).unwrap();
        let edges = self.seen.iter().filter(|seen| **seen != 0).count();
        eprintln!("fuzz: {tried} inputs, {} kept, {edges} edges", kept.len());
        None
    }

    /// Whether the input fails. The counters are copied at once, for this loop is counted too.
    #[allow(unsafe_code)]
    fn run_with_coverage(&mut self, property: PropertyFn<'_>, input: &[u8]) -> bool {
        let counters = EDGE_COUNTERS.load(Relaxed);
        let edges = self.counts.len();
        // SAFETY: the counters are `edges` writable bytes, to which no reference exists.
        unsafe { counters.write_bytes(0, edges) };
        let failed = panics_on_input(property, input);
        // SAFETY: as above, and `counts` is another allocation of the same size.
        unsafe { counters.copy_to_nonoverlapping(self.counts.as_mut_ptr(), edges) };
        failed
    }

    fn record_new_coverage(&mut self) -> bool {
        let mut is_new = false;
        let blocks = self.counts.chunks(ZERO_COUNTER_BLOCK.len());
        for (counts, seen) in blocks.zip(self.seen.chunks_mut(ZERO_COUNTER_BLOCK.len())) {
            if *counts == ZERO_COUNTER_BLOCK[..counts.len()] {
                continue;
            }
            // No iterator: each step of one is a call in a build that is not optimised.
            let mut at = 0;
            let end = counts.len();
            while at < end {
                if counts[at] != 0 {
                    let bit = 0x80u8 >> counts[at].leading_zeros();
                    is_new |= seen[at] & bit == 0;
                    seen[at] |= bit;
                }
                at += 1;
            }
        }
        is_new
    }
}
