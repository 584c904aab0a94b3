//! Atomicity: each operation is interrupted after each of its steps, by a failure, by Ctrl-C and by
//! SIGKILL, and the result is compared with the state before.

mod apply;
mod compose;
mod dhcp;
mod gre;
mod halfway;
mod kinds;
mod lan;
mod nics;
mod pipework;
mod plans;
mod replace;
mod shape;
mod tenants;
mod tunnels;
mod vlan;
mod vlan_group;

use crate::support::{Host, Snapshot};

/// The expected outcome of an operation that fails half-way.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failed {
    /// The operation is rolled back.
    Undone,
    /// The operation is a teardown, which repeating the command completes.
    Completed,
}

/// The expected outcome of `gc` after an operation was killed half-way.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Collected {
    /// The operation is either complete or fully undone.
    AllOrNone,
    /// The operation is complete.
    Completed,
    /// The operation is recorded fully or not at all, and a repair creates what is recorded.
    Recorded,
    /// Repeating the command completes the operation.
    Repeatable,
}

/// An operation to inject faults into.
struct Plan {
    /// Prepares the host.
    setup: fn(&Host),
    command: &'static str,
    /// Takes a host from after the operation back to before it.
    reset: fn(&Host),
    /// The minimum number of steps, so that a fault that never fires is noticed.
    least: u32,
    failed: Failed,
    collected: Collected,
    /// What `gc` may leave behind: a piece of a snapshot's lines.
    stays: Option<&'static str>,
}

/// A host on which faults are injected into a plan repeatedly.
struct Trial<'a> {
    plan: &'a Plan,
    host: Host,
    before: Snapshot,
    after: Snapshot,
}

impl Plan {
    fn trial(&self) -> Trial<'_> {
        let host = Host::new();
        (self.setup)(&host);
        let before = host.snapshot();
        host.netpipe(self.command).status(0);
        let after = host.snapshot();
        let trial = Trial { plan: self, host, before, after };
        trial.reset();
        trial
    }

    /// Injects every kind of fault, but only at `points`. For operations that are slow to run.
    fn survives_faults_at(&self, points: &[u32]) {
        let trial = self.trial();
        for nth in points.iter().copied() {
            trial.fails_at(nth);
            trial.was_broken();
            trial.interrupted(nth, u32::MAX);
            trial.killed_then_repeated(nth);
            trial.killed_then_collected(nth);
        }
    }

    /// Injects every kind of fault at every point.
    fn survives_every_fault(&self) {
        let trial = self.trial();
        let points = trial.fails();
        eprintln!("{}: {points} points", self.command);
        assert!(points >= self.least, "{}: only {points} points, not {}", self.command, self.least);
        for nth in 1..=points {
            trial.interrupted(nth, points);
            trial.killed_then_repeated(nth);
            trial.killed_then_collected(nth);
        }
    }
}

impl Trial<'_> {
    fn reset(&self) {
        (self.plan.reset)(&self.host);
        self.before.assert_same(&self.host.snapshot());
    }

    fn is_done(&self) {
        self.after.assert_same(&self.host.snapshot());
        self.reset();
    }

    /// Asserts that repeating the command completes the operation.
    fn repeat(&self) {
        self.host.netpipe(self.plan.command).status(0);
        self.is_done();
    }

    /// Injects a failure at each point in turn, and returns the number of points.
    fn fails(&self) -> u32 {
        for nth in 1.. {
            let call = self.host.command(self.plan.command);
            let run = call.inject_fault(&format!("fail:{nth}")).run();
            if run.code() == Some(0) {
                self.is_done();
                return nth - 1;
            }
            let told = run.out.contains("fault injected") || run.err.contains("fault injected");
            assert!(told, "{run:?}");
            run.status(1);
            self.was_broken();
        }
        0
    }

    fn fails_at(&self, nth: u32) {
        let call = self.host.command(self.plan.command);
        let run = call.inject_fault(&format!("fail:{nth}")).run();
        let told = run.err.contains("fault injected");
        assert!(told, "{run:?}");
        run.status(1);
    }

    fn was_broken(&self) {
        match self.plan.failed {
            Failed::Undone => self.before.assert_same(&self.host.snapshot()),
            Failed::Completed => self.repeat(),
        }
    }

    fn interrupted(&self, nth: u32, points: u32) {
        let call = self.host.command(self.plan.command);
        let run = call.inject_fault(&format!("int:{nth}")).run();
        // A signal after the last step finds the operation complete.
        if nth == points && run.code() == Some(0) {
            return self.is_done();
        }
        // The command itself finishes what `gc` would.
        if self.plan.collected == Collected::Completed {
            run.status(0);
            return self.is_done();
        }
        run.status(130);
        self.was_broken();
    }

    fn kill(&self, nth: u32) {
        let call = self.host.command(self.plan.command);
        call.inject_fault(&format!("kill:{nth}")).run().assert_killed();
    }

    fn killed_then_repeated(&self, nth: u32) {
        self.kill(nth);
        if self.plan.failed == Failed::Completed {
            // Once the record is gone, the repeated command has nothing to do, and `gc` cleans up.
            self.host.netpipe(self.plan.command).status(0);
            self.host.netpipe("gc").status(0);
            return self.is_done();
        }
        self.repeat();
    }

    fn killed_then_collected(&self, nth: u32) {
        self.kill(nth);
        self.host.netpipe("gc").status(0);
        if self.plan.collected == Collected::Repeatable {
            return self.repeat();
        }
        if self.plan.collected == Collected::Completed {
            return self.is_done();
        }
        if self.plan.collected == Collected::Recorded {
            self.host.netpipe("check --repair").status(0);
            if self.host.snapshot() == self.after {
                return self.is_done();
            }
            self.before.assert_same(&self.host.snapshot());
            return self.repeat();
        }
        let now = self.host.snapshot();
        if now == self.after {
            assert!(nth > 1, "a reservation alone was completed");
            return self.is_done();
        }
        match self.plan.stays {
            None => self.before.assert_same(&now),
            Some(piece) => {
                self.before
                    .without_lines_containing(piece)
                    .assert_same(&now.without_lines_containing(piece));
                self.repeat();
            }
        }
    }
}
