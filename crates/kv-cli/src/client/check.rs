//! `netpipe kv check perf`: measures whether the cluster keeps up with a fixed rate of writes.
//!
//! The report is worded as in etcdctl. The keys go below a prefix that must be empty at the start,
//! because everything below it is deleted at the end, even after a Ctrl-C.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use futures_util::future::{join, join_all, try_join_all};

use super::defrag::defragment_endpoint;
use super::prelude::*;
use super::value_format::parse_duration;
use netpipe_base::command;
use netpipe_store::types::prefix_range_end;

/// The size of the test keys in bytes, without their prefix, as in etcdctl.
const KEY_BYTES: usize = 256;
/// The size of the test values in bytes, as in etcdctl.
const VALUE_BYTES: usize = 1024;
const MAX_PUT_LATENCY_SECS: f64 = 0.5;
const MAX_STDDEV_SECS: f64 = 0.1;
/// The check fails unless it exceeds this fraction of the requested rate.
const MIN_RATE_FRACTION: f64 = 0.9;
/// 2^64 divided by the golden ratio. Its multiples fill the range of `u64` evenly.
const GOLDEN_RATIO_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Check the performance of the cluster
#[derive(Debug, Subcommand)]
pub enum KvCheckSubcommand {
    /// Write at a fixed rate, and check that the cluster keeps up
    ///
    /// The load `s` has 50 clients and 150 writes per second, `m` has 200 and 1,000, `l` has 500
    /// and 8,000, and `xl` has 1,000 and 15,000. Keys are 256 bytes long, and values 1,024 bytes.
    /// The check passes if it reaches 90 % of the rate, no write takes more than 500 ms, and the
    /// standard deviation is below 100 ms. The test keys are deleted afterwards.
    #[command(after_long_help = "\
Example:
  netpipe kv check perf --load m --auto-compact")]
    Perf(CheckPerfArgs),
}

#[derive(Debug, Args)]
pub struct CheckPerfArgs {
    /// The size of the workload
    #[arg(long, value_name = "s|m|l|xl", default_value = "s")]
    load: PerfWorkloadSize,
    /// The prefix of the keys
    #[arg(long, value_name = "KEY", default_value = "/etcdctl-check-perf/")]
    prefix: String,
    /// The duration of the check
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    duration: Duration,
    /// Compact the history after the check
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the database after the check
    #[arg(long)]
    auto_defrag: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum PerfWorkloadSize {
    #[value(name = "s", alias = "small")]
    Small,
    #[value(name = "m", alias = "medium")]
    Medium,
    #[value(name = "l", alias = "large")]
    Large,
    #[value(name = "xl", aliases = ["xlarge", "xLarge"])]
    Xlarge,
}

impl PerfWorkloadSize {
    /// Returns the number of clients, and the number of puts per second.
    fn clients_and_rate(self) -> (usize, u32) {
        match self {
            Self::Small => (50, 150),
            Self::Medium => (200, 1_000),
            Self::Large => (500, 8_000),
            Self::Xlarge => (1_000, 15_000),
        }
    }
}

impl KvCheckSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let Self::Perf(perf) = self;
        perf.run(&remote, printer).await
    }
}

impl CheckPerfArgs {
    async fn run(self, remote: &KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        self.require_empty_prefix(remote).await?;
        let (client_count, rate) = self.load.clients_and_rate();
        let clients = try_join_all((0..client_count).map(|_| remote.open_new_connection())).await?;
        let results = PutResults::default();
        let limiter = RateLimiter::new(rate, self.duration);

        let interrupted =
            self.run_write_load_until_done_or_ctrl_c(&clients, &limiter, &results, printer).await;

        // Delete the test keys even after a Ctrl-C. The interruption is then reported in preference
        // to a failed cleanup.
        let cleanup = self.clean_up_test_keys(remote, printer).await;
        if interrupted {
            return Err(Error::interrupted(nix::libc::SIGINT));
        }
        cleanup?;
        results.print_report(rate, limiter.start.elapsed(), printer)
    }

    /// Runs the clients and the progress bar until the time is up. Returns `true` if the user
    /// pressed Ctrl-C first.
    async fn run_write_load_until_done_or_ctrl_c(
        &self,
        clients: &[KvServerConnection],
        limiter: &RateLimiter,
        results: &PutResults,
        printer: ResponsePrinter<'_>,
    ) -> bool {
        let duration = self.duration;
        let seconds = usize::try_from(duration.as_secs()).unwrap_or(usize::MAX);
        let bar = printer.out.progress_bar(seconds, "seconds");
        let client_tasks =
            clients.iter().map(|client| self.send_rate_limited_puts(client, limiter, results));
        let progress_task = async {
            let start = Instant::now();
            while start.elapsed() < duration {
                tokio::time::sleep(Duration::from_secs(1).min(duration)).await;
                bar.inc(1);
            }
        };

        let interrupted = tokio::select! {
            _ = join(join_all(client_tasks), progress_task) => false,
            _ = tokio::signal::ctrl_c() => true,
        };
        bar.finish_and_clear();
        interrupted
    }

    /// Returns the key of the put with this number: the prefix, 16 hexadecimal digits, and a
    /// filler.
    ///
    /// The digits are scrambled, so that successive puts land in different parts of the prefix's
    /// range.
    fn build_test_key(&self, number: u64) -> String {
        const HEX_DIGITS: usize = 16;
        let scattered = number.wrapping_mul(GOLDEN_RATIO_STEP);
        // The filler is the number `filler_len`, padded with zeros to `filler_len` characters.
        let filler_len = KEY_BYTES - HEX_DIGITS;
        format!("{}{scattered:016x}{:0>1$}", self.prefix, filler_len)
    }

    /// Fails if any key exists below the prefix, because the cleanup would delete it.
    async fn require_empty_prefix(&self, remote: &KvServerConnection) -> Result<()> {
        let keys =
            RangeRequest::for_range(self.prefix.clone(), prefix_range_end(self.prefix.as_bytes()));
        let request = pb::RangeRequest::from(keys.with_limit(1));
        let response = call_rpc!(remote.call_at_most_once(kv.range(request)))?;
        if response.kvs.is_empty() {
            return Ok(());
        }

        let prefix = netpipe_spec::escape_and_truncate(&self.prefix);
        Err(Error::conflict(format!("prefix `{prefix}` has keys")).with_hint(format!(
            "delete them: {}",
            command!("netpipe kv del --prefix").operand(&self.prefix)
        )))
    }

    async fn send_rate_limited_puts(
        &self,
        client: &KvServerConnection,
        limiter: &RateLimiter,
        results: &PutResults,
    ) {
        let value = vec![0; VALUE_BYTES];
        while let Some(number) = limiter.wait_for_next_slot().await {
            let request = pb::PutRequest {
                key: self.build_test_key(number).into(),
                value: value.clone(),
                ..pb::PutRequest::default()
            };
            let start = Instant::now();
            let outcome = call_rpc!(client.call_at_most_once(kv.put(request)));
            results.record_result(start.elapsed(), outcome.err());
        }
    }

    async fn clean_up_test_keys(
        &self,
        remote: &KvServerConnection,
        printer: ResponsePrinter<'_>,
    ) -> Result<()> {
        let request = pb::DeleteRangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_range_end(self.prefix.as_bytes()),
            prev_kv: false,
        };
        let deleted = call_rpc!(remote.call_at_most_once(kv.delete_range(request)))?;

        if self.auto_compact {
            let revision = header_revision(deleted.header);
            let request = pb::CompactionRequest {
                revision,
                // Wait until the old revisions have really been removed from the database.
                physical: true,
            };
            call_rpc!(remote.call_at_most_once(kv.compact(request)))?;
            let text = format!("Compacted with revision {revision}");
            printer.out.print_line(&text);
        }

        if self.auto_defrag {
            for endpoint in remote.connect_each_endpoint().await? {
                let text = format!("Defragmented {:?}", endpoint.name);
                defragment_endpoint(endpoint.remote).await?;
                printer.out.print_line(&text);
            }
        }
        Ok(())
    }
}

/// Limits the rate of requests, without bursts. The clients take turns to claim the next *slot*,
/// the time at which a request may be sent.
struct RateLimiter {
    start: Instant,
    end: Instant,
    interval: Duration,
    /// The earliest slot that no client has claimed yet.
    next_slot: Cell<Instant>,
    count: Cell<u64>,
}

impl RateLimiter {
    fn new(rate: u32, duration: Duration) -> Self {
        let start = Instant::now();
        Self {
            start,
            end: start + duration,
            interval: Duration::from_secs(1) / rate,
            next_slot: Cell::new(start),
            count: Cell::new(0),
        }
    }

    /// Waits until the next request is due, and returns its number. Returns `None` once the check
    /// is over.
    async fn wait_for_next_slot(&self) -> Option<u64> {
        // If the clients have fallen behind, the missed slots are dropped, so that they do not
        // catch up in a burst.
        let slot = self.next_slot.get().max(Instant::now());
        if slot >= self.end {
            return None;
        }
        // Claim the slot before sleeping, so that the next client gets the one after it.
        self.next_slot.set(slot + self.interval);
        let number = self.count.replace(self.count.get() + 1);
        tokio::time::sleep_until(slot.into()).await;
        Some(number)
    }
}

/// The latency in seconds of each successful put, and the number of times each error occurred.
#[derive(Default)]
struct PutResults {
    latencies: RefCell<Vec<f64>>,
    errors: RefCell<std::collections::BTreeMap<String, u64>>,
}

impl PutResults {
    fn record_result(&self, duration: Duration, error: Option<Error>) {
        match error {
            None => self.latencies.borrow_mut().push(duration.as_secs_f64()),
            Some(error) => {
                let mut errors = self.errors.borrow_mut();
                *errors.entry(error.to_string()).or_default() += 1;
            }
        }
    }

    /// Prints a PASS or FAIL line for each criterion, worded as in etcdctl, and sets the exit
    /// status to 1 on failure.
    fn print_report(
        self,
        rate: u32,
        duration: Duration,
        printer: ResponsePrinter<'_>,
    ) -> Result<()> {
        let latencies = self.latencies.into_inner();
        let errors = self.errors.into_inner();
        let actual_rate = latencies.len() as f64 / duration.as_secs_f64();
        let slowest = latencies.iter().copied().fold(0.0, f64::max);
        let deviation = standard_deviation(&latencies);

        let print = |text: String| printer.out.print_line(&text);
        if !errors.is_empty() {
            print("FAIL: too many errors".into());
            for (text, count) in &errors {
                print(format!("FAIL: ERROR({text}) -> {count}"));
            }
        }

        let is_rate_ok = print_throughput_verdict(actual_rate, rate, printer);
        let is_latency_ok = print_latency_verdict(slowest, printer);
        let is_stddev_ok = print_stddev_verdict(deviation, printer);

        let passed = errors.is_empty() && is_rate_ok && is_latency_ok && is_stddev_ok;
        print(if passed { "PASS" } else { "FAIL" }.into());
        let number = |value: f64| OrderedJson::Text(format!("{value:.6}"));
        printer.out.print_json(&json_object! {
                        "passed": passed,
                        "puts": latencies.len() as u64,
                        "errors": errors.values().sum::<u64>(),
                        "puts_per_second": number(actual_rate),
                        "slowest_seconds": number(slowest),
                        "stddev_seconds": number(deviation),
        });
        if !passed {
            printer.out.set_exit_status(1);
        }
        Ok(())
    }
}

/// Prints whether the puts per second come close enough to the requested rate, and returns that.
fn print_throughput_verdict(
    actual_rate: f64,
    requested_rate: u32,
    printer: ResponsePrinter<'_>,
) -> bool {
    let is_ok = actual_rate / f64::from(requested_rate) > MIN_RATE_FRACTION;
    let line = if is_ok {
        format!("PASS: Throughput is {actual_rate:.0} writes/s")
    } else {
        format!("FAIL: Throughput too low: {actual_rate:.0} writes/s")
    };
    printer.out.print_line(&line);
    is_ok
}

/// Prints whether the slowest put, in seconds, was fast enough, and returns that.
fn print_latency_verdict(slowest: f64, printer: ResponsePrinter<'_>) -> bool {
    let is_ok = slowest <= MAX_PUT_LATENCY_SECS;
    let line = if is_ok {
        format!("PASS: Slowest request took {slowest:.6}s")
    } else {
        format!("Slowest request took too long: {slowest:.6}s")
    };
    printer.out.print_line(&line);
    is_ok
}

/// Prints whether the latencies' standard deviation, in seconds, is low enough, and returns that.
fn print_stddev_verdict(deviation: f64, printer: ResponsePrinter<'_>) -> bool {
    let is_ok = deviation <= MAX_STDDEV_SECS;
    let line = if is_ok {
        format!("PASS: Stddev is {deviation:.6}s")
    } else {
        format!("Stddev too high: {deviation:.6}s")
    };
    printer.out.print_line(&line);
    is_ok
}

fn standard_deviation(values: &[f64]) -> f64 {
    // `max(1)` avoids a division by zero if no put has succeeded.
    let count = values.len().max(1) as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squared_deviations: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (squared_deviations / count).sqrt()
}
